"""The bounds and aims that the project sets itself, judged from the results of `scripts/bench/bench.py`.

Ratios compare figures of one part of one run, so a machine's good or bad day is on both sides.
A part that was not measured is not judged.
"""
import collections
import statistics

MIB = 1 << 20
# Clients of the rows that are judged for CPU time, memory and the no-op server.
MOST_CLIENTS = 256
# Speeds of puts and gets in times of etcd's: kind, clients, bound, aim.
AGAINST_ETCD = (("put", 256, 2.0, 3.5), ("get", 256, 2.0, 3.0), ("put", 64, 2.0, None),
                ("get", 64, 2.0, None), ("put", 1, 1.5, None))
# Longest time until a follower without its log has caught up, in seconds.
RECOVERY_MOST = 120.0

# One line of the page: what is required, and whether it holds. An aim may be missed.
Line = collections.namedtuple("Line", "text holds is_aim", defaults=(False,))


def aim(text, holds):
    return Line(text, holds, True)


def judged(results, is_aim):
    return [line for name, judge in JUDGES.items() if name in results["parts"]
            for line in judge(results["parts"][name]) if line.is_aim == is_aim]


def bounds(results):
    """What must hold, a `Line` each."""
    return judged(results, False) + [failures(results)]


def aims(results):
    """What is wanted beyond the bounds, a `Line` each."""
    return judged(results, True)


def rows_of(part, target, kind, clients):
    """The rows of such a load over all regions."""
    return [row for row in part["rows"] if not row["single_region"]
            and (row["target"], row["kind"], row["clients"]) == (target, kind, clients)]


def fastest(part, target, kind, clients):
    """The fastest of these rows, or None. etcd is measured in two ways, the no-op server with two numbers
    of connections."""
    rows = rows_of(part, target, kind, clients)
    return max(rows, key=lambda row: row["ops_per_second"], default=None)


def speed_ratio(part, kind, clients, other):
    """StrataKV's operations a second over those of etcd or the no-op server."""
    other_kind = f"noop-{kind}" if other == "noop" else kind
    return (fastest(part, "strata", kind, clients)["ops_per_second"]
            / fastest(part, other, other_kind, clients)["ops_per_second"])


def p99_ratios(part):
    """The p99 of each row of StrataKV in times of etcd's, of whose two measurements the better counts."""
    ratios = {}
    for row in part["rows"]:
        if row["target"] == "strata":
            etcd = rows_of(part, "etcd", row["kind"], row["clients"])
            least = min(other["p99_us"] for other in etcd)
            one_region = ", one region" if row["single_region"] else ""
            ratios[f"{row['kind']}s, {row['clients']}{one_region}"] = row["p99_us"] / least
    return ratios


def cpu_us(part, target, kind):
    """Least CPU time of the servers for an operation."""
    return min(row["servers"]["cpu_us_per_op"] for row in rows_of(part, target, kind, MOST_CLIENTS))


def judge_throughput(part):
    for kind, clients, least, wanted in AGAINST_ETCD:
        ratio = speed_ratio(part, kind, clients, "etcd")
        name = "one client" if clients == 1 else f"{clients} clients"
        yield Line(f"{kind}s, {name}, all regions: at least {least:g} times etcd's "
                   f"({ratio:.2f} times)", ratio >= least)
        if wanted is not None:
            yield aim(f"{kind}s, {name}: {wanted:g} times etcd's ({ratio:.2f} times)",
                      ratio >= wanted)
    for kind, wanted in (("put", 0.60), ("get", 0.85)):
        ratio = speed_ratio(part, kind, MOST_CLIENTS, "noop")
        yield aim(f"{kind}s, {MOST_CLIENTS} clients: {wanted:.0%} of the no-op server's "
                  f"({ratio:.0%})", ratio >= wanted)
    ratios = p99_ratios(part)
    worst = max(ratios.values())
    missed = [f"{name}: {ratio:.2f}" for name, ratio in ratios.items() if ratio >= 1]
    shown = "; ".join(missed) or f"{worst:.2f} times at most"
    yield Line(f"p99 below etcd's in every row ({shown})", not missed)
    wanted = 0.5
    yield aim(f"p99 at most {wanted:g} times etcd's in every row ({worst:.2f} times at most)",
              worst <= wanted)
    for kind in ("put", "get"):
        ratio = cpu_us(part, "strata", kind) / cpu_us(part, "etcd", kind)
        for line, most in ((Line, 0.5), (aim, 0.25)):
            yield line(f"{kind}s, {MOST_CLIENTS} clients: CPU time of the servers for each operation "
                       f"at most {most:g} times etcd's ({ratio:.2f} times)", ratio <= most)
    resident = max(max(row["servers"]["resident_bytes"]) for row in part["rows"]
                   if row["target"] == "strata" and row["clients"] == MOST_CLIENTS)
    most = 150_000_000
    yield Line(f"resident memory of each node with {MOST_CLIENTS} clients under {most / 1e6:g} MB "
               f"({resident / 1e6:.0f} MB)", resident < most)


def judge_batch(part):
    speeds = {row["kind"]: row["ops_per_second"] for row in part["rows"]}
    least = 3.0
    for kind in ("put", "get"):
        ratio = speeds[f"batch-{kind}"] / speeds[kind]
        yield Line(f"batch {kind}s: at least {least:g} times the keys of single {kind}s at "
                   f"{MOST_CLIENTS} clients ({ratio:.2f} times)", ratio >= least)


def judge_scan(part):
    speeds = {row["kind"]: row["ops_per_second"] for row in part["rows"]}
    ratio, most = speeds["iterator"] / speeds["scan"], 3.0
    yield Line(f"scans: no slower for each key than {most:g} times the engine's iterator in "
               f"one thread ({ratio:.2f} times)", ratio <= most)


def layouts(part):
    """Operations a second of each kind and number of regions: the fastest of the turns."""
    found = {"put": {}, "get": {}}
    for row in part["rows"]:
        speeds = found[row["kind"]]
        speeds[row["layout"]] = max(speeds.get(row["layout"], 0), row["ops_per_second"])
    return found


def judge_regions(part):
    most = 0.10
    for kind, speeds in layouts(part).items():
        worst = min(speeds, key=speeds.get)
        behind = 1 - speeds[worst] / max(speeds.values())
        yield Line(f"{kind}s in {', '.join(map(str, sorted(speeds)))} regions: within {most:.0%} of "
                   f"the best ({behind:.0%} behind with {worst})", behind <= most)


def judge_idle(part):
    cores = max(part["cpu_cores"])
    node = f"an idle node with {part['regions']:,} regions"
    most, wanted = 0.10, 0.02
    yield Line(f"{node} uses under {most:.0%} of a core ({cores:.1%})", cores < most)
    yield aim(f"{node} under {wanted:.0%} of a core ({cores:.1%})", cores < wanted)


def judge_restart(part):
    most = 5.0
    for one in part["rounds"]:
        seconds = max(one["healthy_seconds"], one["answered_seconds"])
        yield Line(f"{one['killed']} killed with {part['value_bytes'] / (1 << 30):g} GiB in "
                   f"{part['regions']:,} regions: healthy and answering gets in under "
                   f"{most:g} s ({seconds:.1f} s)", seconds < most)


def judge_written(part):
    """By the disk's counter; where there is none, by the kernel's for the processes."""
    times = {}
    for row in part["rows"]:
        written = row.get("device_written_bytes") or row["servers"]["written_bytes"]
        if written is not None:
            times[row["target"]] = written / max(row["written_user_bytes"] * part["nodes"], 1)
    if len(times) == 2:
        yield aim(f"bytes written for each byte of user data and replica below etcd's "
                  f"({times['strata']:.1f} and {times['etcd']:.1f})", times["strata"] < times["etcd"])


def gaps(rounds):
    """The longest gap of each round, in seconds."""
    return [one["longest_gap_us"] / 1e6 for one in rounds]


def judge_kills(part):
    found = gaps(part["rounds"]["strata"])
    median, worst = statistics.median(found), max(found)
    median_most, worst_most, wanted = 1.5, 3.0, 1.0
    yield Line(f"longest gap when a leader is killed, {len(found)} times: median under "
               f"{median_most:g} s ({median:.2f} s)", median < median_most)
    yield Line(f"the worst of them under {worst_most:g} s ({worst:.2f} s)", worst < worst_most)
    yield aim(f"the worst gap when a leader is killed under {wanted:g} s ({worst:.2f} s)",
              worst < wanted)


def snapshot_seconds(one):
    """Making, sending and installing."""
    return one["generate_seconds"] + one["send_seconds"] + one["install_seconds"]


def snapshot_speed(one):
    """The speed of a snapshot as a share of the copy's."""
    return one["copy_seconds"] / snapshot_seconds(one)


def puts_kept(one):
    """Speed of puts during a snapshot, as a share of the mean before and afterwards."""
    alone = (one["before"]["ops_per_second"] + one["after"]["ops_per_second"]) / 2
    return one["during"]["ops_per_second"] / alone


def median_of(rounds, value):
    """The round whose value is the median; of an even number the higher one."""
    return sorted(rounds, key=value)[len(rounds) // 2]


def judge_snapshot(part):
    speed = snapshot_speed(median_of(part["unlimited"], snapshot_speed))
    least, wanted = 0.30, 0.50
    yield Line(f"a snapshot of {part['value_bytes'] / (1 << 30):g} GiB without a rate limit is made, "
               f"sent and installed at {least:.0%} or more of the speed of a copy ({speed:.0%})",
               speed >= least)
    yield aim(f"a snapshot without a rate limit at {wanted:.0%} of the speed of a copy ({speed:.0%})",
              speed >= wanted)
    grew = max(most for one in part["unlimited"] for most in one["grew_bytes"].values())
    most = 64_000_000
    yield Line(f"memory of neither node grows by more than {most / 1e6:g} MB by it "
               f"({grew / 1e6:.0f} MB)", grew <= most)
    kept = puts_kept(median_of(part["limited"], puts_kept))
    least = 0.70
    # A run that mostly had no snapshot beside it proves nothing.
    share = min(one["share_of_run"] for one in part["limited"])
    yield Line(f"beside one with the default rate limit puts keep {least:.0%} of their speed "
               f"({kept:.0%}; it travelled in {share:.0%} of each run)",
               kept >= least and share >= 0.80)


def judge_recovery(part):
    row = part["rows"][0]
    rate = row["written_user_bytes"] / row["seconds"] / 1e6
    # Of one region: the scheduler's own may have needed one, too.
    snapshots = part.get("most_snapshots", part["snapshots"])
    yield Line(f"a follower without its log has caught up with a region of "
               f"{part['value_bytes'] / 1e9:.0f} GB after one snapshot and within {RECOVERY_MOST:g} s, "
               f"beside {rate:.0f} MB/s of puts ({snapshots}, {part['whole_seconds']:.0f} s)",
               snapshots == 1 and part["whole_seconds"] <= RECOVERY_MOST and rate >= 9.5)


def judge_splits(part):
    worst, quiet = (max(one[kind]["max_us"] for one in part["gaps"]) / 1e6
                    for kind in ("split", "quiet"))
    most = 0.05
    yield Line(f"a writer waits no longer than {most * 1000:g} ms while its region is split "
               f"({worst * 1000:.0f} ms; {quiet * 1000:.0f} ms without a split)", worst <= most)
    one, many = (row["ops_per_second"] for row in part["rows"])
    least = 0.9
    yield Line(f"puts into 64 regions that came from splits reach {least:.0%} of those into "
               f"one ({many / one:.0%})", many / one >= least)
    growth = part["growth"]
    if growth:
        largest, most = growth["largest_bytes"] / MIB, 400
        yield Line(f"no region is above {most} MiB after a load of {growth['bytes'] / 1e9:.1f} GB "
                   f"({largest:.0f} MiB)", largest <= most)
        kept = growth["speeds"][-1] / growth["speeds"][0]
        yield Line(f"the last tenth of that load has {least:.0%} of the first one's speed "
                   f"({kept:.0%})", kept >= least)
    back = part["recovery"]
    yield Line(f"a follower without its log is whole after one snapshot for each region and within "
               f"{RECOVERY_MOST:g} s where the region of {back['value_bytes'] / 1e9:.0f} GB was split "
               f"({back['most_snapshots']}, {back['whole_seconds']:.0f} s)",
               back["most_snapshots"] <= 1 and back["whole_seconds"] <= RECOVERY_MOST)


def failures(results):
    """Errors and wrong answers of all parts."""
    count = 0
    for part in results["parts"].values():
        rows = list(part.get("rows", []))
        rows += [one[when] for one in part.get("limited", []) for when in ("before", "during", "after")]
        rows += [row for one in part.get("gaps", []) for row in one.values()]
        # Rounds of restarts are a list, without counts of errors.
        if isinstance(part.get("rounds"), dict):
            rows += [one for rounds in part["rounds"].values() for one in rounds]
        count += sum(row.get("errors", 0) + row.get("wrong_answers", 0) for row in rows)
    return Line(f"no error and no wrong answer in any row ({count})", count == 0)


JUDGES = {
    "throughput": judge_throughput,
    "batch": judge_batch,
    "scan": judge_scan,
    "regions": judge_regions,
    "idle": judge_idle,
    "restart": judge_restart,
    "written": judge_written,
    "kills": judge_kills,
    "snapshot": judge_snapshot,
    "recovery": judge_recovery,
    "splits": judge_splits,
}
