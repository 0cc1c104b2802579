"""Formats the results of the parts as Markdown."""
import statistics

from bench.harness import counters
from bench.report.bounds import (
    HTTP_LOADS, MIB, compared, coordination_rows, fastest, gaps, is_worse, layouts, median_of, rates,
    recovery_slowdown, small_transaction_rows, snapshot_speed, transaction_rates, watch_and_lock_figures)

NAMES = {"strata": "StrataKV", "etcd": "etcd"}


def table(head, rows):
    """A table of cells that are text already."""
    return [f"| {' | '.join(head)} |", "|" + "---|" * len(head),
            *(f"| {' | '.join(map(str, row))} |" for row in rows)]


def section(title, head, rows):
    """A table after the sentence that introduces it."""
    return [f"{title}:", "", *table(head, rows)]


def mib(size):
    return f"{size / MIB:.0f}"


def counted(number, noun):
    return f"{number:,} {noun}{'s' if number > 1 else ''}"


LOAD_HEAD = ["p99 ms", "server CPU us/op", "memory MiB"]


def load_columns(row):
    """The figures that each row of a load has: its speed, and what `LOAD_HEAD` names."""
    return [f"{row['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}",
            f"{row['servers']['cpu_us_per_op']:.0f}", mib(max(row["servers"]["resident_bytes"]))]


def throughput_table(part):
    """etcd is shown with the faster of its two ways."""
    lines = []
    for kind, clients in dict.fromkeys((row["kind"], row["clients"]) for row in part["rows"]):
        ours, theirs = (fastest(part, target, kind, clients) for target in ("strata", "etcd"))
        lines.append([f"{kind}, {counted(clients, 'client')}", *load_columns(ours)[:2], *load_columns(theirs)[:2],
                      f"{ours['ops_per_second'] / theirs['ops_per_second']:.2f}"])
    return table(["workload", "StrataKV ops/s", "p99 ms", "etcd ops/s", "p99 ms", "ratio"], lines)


def transactions_table(part):
    lines = [[name, f"{ours:,.0f}", other, f"{theirs:,.0f}", f"{ours / theirs:.2f}"]
             for name, ours, other, theirs in transaction_rates(part)]
    return table(["workload", "per second", "compared with", "per second", "ratio"],
                 [*lines, ["timestamp", f"{rates(part)['strata', 'timestamp']:,.0f}", "", "", ""]])


def small_transactions_table(part):
    def cells(row):
        return [f"{row['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}"]
    return table(["workload", "StrataKV per second", "p99 ms", "etcd per second", "p99 ms", "ratio"],
                 [[name, *cells(ours), *cells(theirs),
                   f"{ours['ops_per_second'] / theirs['ops_per_second']:.2f}"]
                  for name, ours, theirs, _ in small_transaction_rows(part)])


def transaction_counts_table(part):
    """A cell is empty if the server has no such counter."""
    rows = part["rows"]
    names = dict.fromkeys(name for row in rows for name in row["counts"])
    lines = [[name, *(f"{row['counts'][name]:,.2f}" if name in row["counts"] else "" for row in rows)]
             for name in names]
    return ["", *section("Work per transaction on all nodes together, by server, load and clients",
                         ["counter", *(f"{NAMES[row['target']]} {row['kind']} {row['clients']}"
                                       for row in rows)], lines)]


def http_table(part):
    rate = rates(part)
    loads = [[name, *(f"{rate[target, kind]:,.0f}" for target in ("kv", "txn", "etcd"))]
             for kind, name in HTTP_LOADS.items()]
    others = [[figure.name, f"{figure.value:.2f}"] for figure in watch_and_lock_figures(part)]
    both = [[row[1], f"{ours:,.1f}", f"{theirs:,.1f}"] for row, ours, theirs in coordination_rows(part)]
    return [*table(["per second", "raw", "transactional", "etcd"], loads), "",
            *([*table(["measure", "StrataKV", "etcd"], both), ""] if both else []),
            *table(["measure", "result"], others)]


def large_gets_table(part):
    return table(["server", "gets/s", *LOAD_HEAD],
                 [[NAMES[row["target"]], *load_columns(row)] for row in part["rows"]])


def counts_table(rows, names):
    """The counters of `counters.py` for these rows, a column each; empty without counters."""
    if not any(row.get("counts") for row in rows):
        return []
    lines = [[what, *(f"{row['counts'][name]:.2f}" if row.get("counts") else "" for row in rows)]
             for name, what in counters.COUNTED.items()]
    return ["", *section("Work per put on all nodes together, including background work such as "
                         "heartbeats", ["counter", *names], lines)]


def engines_table(part):
    found = {}
    for row in part["rows"]:
        found.setdefault(row["clients"], {})[row["raft_engine"]] = row
    figures = (lambda row: row["ops_per_second"], lambda row: row["p99_us"],
               lambda row: row["p999_us"], lambda row: row["servers"]["cpu_us_per_op"],
               lambda row: max(row["servers"]["resident_bytes"]))
    return table(["clients", "puts/s", "p99", "p99.9", "server CPU", "memory"],
                 [[clients, *(f"{of(rows['log']) / of(rows['rocksdb']):.2f}" for of in figures)]
                  for clients, rows in found.items()])


def ycsb_table(part):
    """Both systems beside each other."""
    def cells(row):
        return [f"{row['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}"]
    found = {}
    for row in part["rows"]:
        found.setdefault(row["workload"], {})[row["target"]] = row
    lines = []
    for workload, rows in found.items():
        theirs = ["not comparable", "", ""]
        if "etcd" in rows:
            ratio = rows["strata"]["ops_per_second"] / rows["etcd"]["ops_per_second"]
            theirs = [*cells(rows["etcd"]), f"{ratio:.2f}"]
        lines.append([workload if workload == "load" else workload.upper(),
                      *cells(rows["strata"]), *theirs])
    return table(["workload", "StrataKV ops/s", "p99 ms", "etcd ops/s", "p99 ms", "ratio"], lines)


def batch_table(part):
    rows = {row["kind"]: row for row in part["rows"]}
    lines = []
    for kind in ("put", "get"):
        row = rows[f"batch-{kind}"]
        lines.append([row["kind"], *load_columns(row),
                      f"{row['ops_per_second'] / rows[kind]['ops_per_second']:.1f}"])
    return table(["workload", "keys/s", *LOAD_HEAD, "ratio"], lines)


def scan_table(part):
    scans, iterator = part["rows"]
    return [f"Scans return {scans['ops_per_second']:,.0f} keys per second with a p99 of "
            f"{scans['p99_us'] / 1000:.1f} ms. The iterator reads {iterator['ops_per_second']:,.0f}."]


def regions_table(part):
    found = layouts(part)
    names = [counted(count, "region") for count in sorted(found["put"])]
    lines = [[kind, *(f"{speeds[count] / speeds[1]:.2f}" for count in sorted(speeds))]
             for kind, speeds in found.items()]
    return table(["workload", *names], lines)


def kills_table(part):
    lines = []
    for name, rounds in part["rounds"].items():
        found = gaps(rounds)
        lines.append([NAMES[name], len(found),
                      *(f"{find(found):.2f}" for find in (statistics.median, min, max))])
    return table(["server", "kills", "median s", "minimum s", "maximum s"], lines)


def snapshot_steps(one):
    """Omits a step that the nodes did not log."""
    steps = ("generate", "send", "install")
    return ", ".join(f"{step} {one[f'{step}_seconds']:.1f} s" for step in steps
                     if one[f"{step}_seconds"] is not None)


def snapshot_table(part):
    one = median_of(part["unlimited"], snapshot_speed)
    return [f"The follower catches up in {one['whole_seconds']:.1f} s ({snapshot_steps(one)}).",
            f"The sender's memory grows by {mib(one['grew_bytes']['sender'])} MiB and the receiver's by "
            f"{mib(one['grew_bytes']['receiver'])} MiB. The copy takes {one['copy_seconds']:.1f} s."]


def recovery_table(part):
    row = part["rows"][0]
    control = []
    if slowdown := recovery_slowdown(part):
        other = part["rows"][1]
        control = [f"The p99 is {slowdown:.1f} times the {other['p99_us'] / 1000:,.0f} ms of the control run, "
                   f"in which {other['ops_per_second']:,.0f} puts complete per second."]
    return [f"The follower catches up in {part['whole_seconds']:.0f} s with "
            f"{counted(part['snapshots'], 'snapshot')} ({snapshot_steps(part)}).",
            f"The leader's log peaks at {mib(part['log_bytes'])} MiB. Of {row['rate']:,} puts offered per "
            f"second, {row['ops_per_second']:,.0f} complete, with a p99 of {row['p99_us'] / 1000:,.0f} ms.",
            *control,
            f"The longest time without a completed put is {row['longest_gap_us'] / 1e6:.1f} s."]


def startup_table(part):
    return [f"`strata up` bootstraps three nodes in {part['ready_ms']} ms. An idle node then uses "
            f"{part['idle_cpu_cores'] * 100:.1f} % of a core and {mib(part['idle_resident_bytes'])} MiB."]


def figure_cells(figure, recorded):
    target = "" if figure.target is None else (
        f"{figure.target:.2f}, {'missed' if is_worse(figure, figure.target) else 'met'}")
    return [figure.name, f"{figure.value:.2f}", "" if recorded is None else f"{recorded:.2f}", target]


def diagnostics(results, recorded):
    """What a run prints for developers after the tables: counters and key figures."""
    parts = results["parts"]
    lines = []
    if "throughput" in parts:
        puts = [row for row in parts["throughput"]["rows"] if row.get("counts")]
        lines += counts_table(puts, [counted(row["clients"], "client") for row in puts])
    if "small-txn" in parts:
        lines += transaction_counts_table(parts["small-txn"])
    if "regions" in parts:
        # The faster turn of each number of regions.
        rows = sorted(parts["regions"]["rows"], key=lambda row: row["ops_per_second"])
        puts = sorted({row["layout"]: row for row in rows if row["kind"] == "put"}.items())
        lines += counts_table([row for _, row in puts], [counted(count, "region") for count, _ in puts])
    figures = [figure_cells(*pair) for pair in compared(results, recorded)]
    if figures:
        lines += ["", *section("Key figures", ["figure", "now", "recorded", "target"], figures)]
    return "\n".join(lines)
