"""The key figures of `make bench`, with their targets and the check for regressions.

A machine's speed varies too much to compare rates or times between runs. Only ratios within one
part, memory and counts are compared with the recorded results. A missed target is never a failure.
"""
import collections
import statistics

MIB = 1 << 20
# Clients of the rows that are compared for CPU time and with the no-op server.
MOST_CLIENTS = 256
# Longest time until a follower without its log has caught up, in seconds.
RECOVERY_MOST = 120.0
# A figure has regressed if it is worse than the recorded one by more than this factor.
TOLERANCE = 1.5
# The same for ratios of single runs, which vary more than medians.
SINGLE_RUN_TOLERANCE = 2.0
# The loads of the Go clients: name, kind, clients, and the target for the ratio to etcd.
SMALL_TRANSACTIONS = (("file creation, 1 client", "create", 1, 2.0),
                      ("file creation, 8 clients", "create", 8, 2.5),
                      ("optimistic transfer", "optimistic", 64, 1.6),
                      ("pessimistic transfer", "pessimistic", 64, 1.2))

# A figure with a tolerance of None is not compared with the recorded one.
Figure = collections.namedtuple("Figure", "name value target lower_is_better tolerance",
                                defaults=(None, False, TOLERANCE))

HTTP_LOADS = {"get": "gets", "put": "puts", "cas": "conditional puts"}
# The key of each result, its name, the target for its ratio to etcd, and whether lower is better.
COORDINATION = (("watch_ms", "from a put to a watcher on another node, median in ms", 2, True),
                ("quiet_watch_ms", "from a put to a watcher after 3 s of quiet, median in ms", 2, True),
                ("logins", "puts of keys that expire, per second", 2, False),
                ("transfers", "transfers by `add`, per second", 2, False),
                ("adds", "16 clients of one counter, per second", 1, False),
                ("lock_wait_ms", "nine contenders for a lock, longest wait in ms", 2, True),
                ("acquisitions", "nine contenders for a lock, acquisitions per second", 1, False))


def rows_of(part, target, kind, clients):
    return [row for row in part["rows"]
            if (row["target"], row["kind"], row["clients"]) == (target, kind, clients)]


def fastest(part, target, kind, clients):
    """The fastest of these rows, or None. etcd is measured in two ways."""
    rows = rows_of(part, target, kind, clients)
    return max(rows, key=lambda row: row["ops_per_second"], default=None)


def speed_ratio(part, kind, clients, other):
    """StrataKV's operations a second over those of etcd or the no-op server."""
    return (fastest(part, "strata", kind, clients)["ops_per_second"]
            / fastest(part, other, kind, clients)["ops_per_second"])


def cpu_us(part, target, kind):
    """Least CPU time of the servers for an operation."""
    return min(row["servers"]["cpu_us_per_op"] for row in rows_of(part, target, kind, MOST_CLIENTS))


def layouts(part):
    """Operations a second of each kind and number of regions: the fastest of the turns."""
    found = {"put": {}, "get": {}}
    for row in part["rows"]:
        speeds = found[row["kind"]]
        speeds[row["layout"]] = max(speeds.get(row["layout"], 0), row["ops_per_second"])
    return found


def gaps(rounds):
    """The longest gap of each round, in seconds."""
    return [one["longest_gap_us"] / 1e6 for one in rounds]


def snapshot_seconds(one):
    """Making, sending and installing."""
    return one["generate_seconds"] + one["send_seconds"] + one["install_seconds"]


def snapshot_speed(one):
    """The speed of a snapshot as a share of the copy's."""
    return one["copy_seconds"] / snapshot_seconds(one)


def median_of(rounds, value):
    """The round whose value is the median; of an even number the higher one."""
    return sorted(rounds, key=value)[len(rounds) // 2]


def rates(part):
    """Operations per second by server and kind, for a part with one row of each."""
    return {(row["target"], row["kind"]): row["ops_per_second"] for row in part["rows"]}


def transaction_rates(part):
    """Each transactional workload with its rate, what it is compared with, and that rate."""
    rate = rates(part)
    return [("get at a timestamp", rate["strata", "txn-get"], "raw gets", rate["strata", "get"]),
            ("one-key transaction", rate["strata", "txn-put"], "etcd's puts", rate["etcd", "put"]),
            ("transfer", rate["strata", "transfer"], "etcd's transfers", rate["etcd", "transfer"])]


def small_transaction_rows(part):
    """Each load of the Go clients: its name, StrataKV's row, etcd's row and the target ratio."""
    for name, kind, clients, target in SMALL_TRANSACTIONS:
        theirs = "optimistic" if kind == "pessimistic" else kind
        yield name, fastest(part, "strata", kind, clients), fastest(part, "etcd", theirs, clients), target


def recovery_slowdown(part):
    """The p99 during a recovery as a multiple of the control run's; None for results without one."""
    return part["rows"][0]["p99_us"] / part["rows"][1]["p99_us"] if len(part["rows"]) > 1 else None


def throughput_figures(part):
    for kind in ("put", "get"):
        for clients, target in ((1, 1.5), (MOST_CLIENTS, 3.0)):
            yield Figure(f"{kind}s/s at concurrency {clients}, ratio to etcd",
                         speed_ratio(part, kind, clients, "etcd"), target)
        ours, theirs = (fastest(part, target, kind, MOST_CLIENTS) for target in ("strata", "etcd"))
        yield Figure(f"p99 of {kind}s, ratio to etcd", ours["p99_us"] / theirs["p99_us"], 0.5,
                     lower_is_better=True, tolerance=SINGLE_RUN_TOLERANCE)
        yield Figure(f"server CPU per {kind}, ratio to etcd",
                     cpu_us(part, "strata", kind) / cpu_us(part, "etcd", kind), 0.25,
                     lower_is_better=True)


def transaction_figures(part):
    for name, ours, other, theirs in transaction_rates(part):
        yield Figure(f"{name}, ratio to {other}", ours / theirs, 1.6 if name == "transfer" else None)


def small_transaction_figures(part):
    for name, ours, theirs, target in small_transaction_rows(part):
        yield Figure(f"{name}, ratio to etcd", ours["ops_per_second"] / theirs["ops_per_second"], target)


def http_figures(part):
    rate = rates(part)
    for api, target in (("kv", 1.5), ("txn", 1.0)):
        for kind, name in HTTP_LOADS.items():
            yield Figure(f"/api/{api} {name}, ratio to etcd", rate[api, kind] / rate["etcd", kind], target)
    yield from watch_and_lock_figures(part)
    for (_, name, target, lower_is_better), ours, theirs in coordination_rows(part):
        yield Figure(f"{name}, ratio to etcd", ours / theirs, target, lower_is_better, tolerance=None)


def coordination_rows(part):
    """Each measure with the results of StrataKV and etcd. Earlier results lack some."""
    found = part.get("coordination")
    return [(row, found["strata"][row[0]], found["etcd"][row[0]]) for row in COORDINATION
            if found and row[0] in found["strata"]]


def watch_and_lock_figures(part):
    for name, value, target in (
            ("1,000 watchers of one prefix, p99 delay in ms", part["watch"]["p99_us"] / 1000, 300),
            ("1,000 watchers of one prefix, additional MiB per node", part["watch"]["grew_bytes"] / MIB, 100),
            ("1,000 idle watchers of distinct keys, cores", part["idle"]["cores"], 0.25),
            ("takeover of a killed holder's lock, seconds beyond its TTL", part["takeover_seconds"], 4)):
        yield Figure(name, value, target, lower_is_better=True, tolerance=None)


def large_get_figures(part):
    rate = rates(part)
    yield Figure("gets/s over many keys, ratio to etcd", rate["strata", "get"] / rate["etcd", "get"])


def batch_figures(part):
    rate = rates(part)
    for kind in ("put", "get"):
        yield Figure(f"keys/s of batch {kind}s, ratio to single {kind}s",
                     rate["strata", f"batch-{kind}"] / rate["strata", kind], 3.0,
                     tolerance=SINGLE_RUN_TOLERANCE)


def scan_figures(part):
    rate = rates(part)
    yield Figure("keys/s of scans, ratio to RocksDB's iterator",
                 rate["strata", "scan"] / rate["rocksdb", "iterator"], 1 / 3,
                 tolerance=SINGLE_RUN_TOLERANCE)


def region_figures(part):
    for kind, speeds in layouts(part).items():
        most = max(speeds)
        yield Figure(f"{kind}s/s over {most} regions, ratio to one", speeds[most] / speeds[1], 0.75)


def startup_figures(part):
    yield Figure("MiB of an idle node", part["idle_resident_bytes"] / MIB, lower_is_better=True)


def failover_figures(part):
    """Timeouts determine this time, so it hardly depends on the machine's speed."""
    yield Figure("median seconds of a failover", statistics.median(gaps(part["rounds"]["strata"])),
                 1.0, lower_is_better=True)


def snapshot_figures(part):
    yield Figure("speed of a snapshot, ratio to a file copy",
                 snapshot_speed(median_of(part["unlimited"], snapshot_speed)), 0.5,
                 tolerance=SINGLE_RUN_TOLERANCE)


def recovery_figures(part):
    yield Figure("snapshots until a region has recovered", part["most_snapshots"], 1,
                 lower_is_better=True)
    yield Figure("seconds until a region has recovered", part["whole_seconds"], RECOVERY_MOST,
                 lower_is_better=True, tolerance=None)
    if slowdown := recovery_slowdown(part):
        yield Figure("p99 during a recovery, ratio to the control run", slowdown, 3.0,
                     lower_is_better=True, tolerance=None)


FIGURES = {
    "startup": startup_figures,
    "throughput": throughput_figures,
    "txn-rates": transaction_figures,
    "small-txn": small_transaction_figures,
    "http": http_figures,
    "etcd": large_get_figures,
    "batch": batch_figures,
    "scan": scan_figures,
    "regions": region_figures,
    "kills": failover_figures,
    "snapshot": snapshot_figures,
    "recovery": recovery_figures,
}


def is_worse(figure, other, factor=1.0):
    if figure.lower_is_better:
        return figure.value > other * factor
    return figure.value < other / factor


def is_comparable(results, other):
    """Ratios depend on the processor, the number of cores and etcd's version."""
    return all(results["conditions"][name] == other["conditions"][name] for name in ("cpu", "cores", "etcd"))


def compared(results, recorded):
    """Yields each figure with its recorded value, or with None if there is no comparable one."""
    for name, part in results["parts"].items():
        if name in FIGURES:
            old = recorded["parts"].get(name)
            before = FIGURES[name](old) if old and is_comparable(results, recorded) else ()
            values = {figure.name: figure.value for figure in before}
            yield from ((figure, values.get(figure.name)) for figure in FIGURES[name](part))


def regressions(results, recorded):
    return [f"{figure.name}: {figure.value:.2f}, recorded {old:.2f}"
            for figure, old in compared(results, recorded)
            if old is not None and figure.tolerance and is_worse(figure, old, figure.tolerance)]


def failures(part):
    """The number of errors and incorrect responses in a part."""
    rows = part.get("rows", []) + [one for rounds in part.get("rounds", {}).values() for one in rounds]
    return sum(row.get("errors", 0) + row.get("wrong_answers", 0) for row in rows)
