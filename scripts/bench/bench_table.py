#!/usr/bin/env python3
"""Makes the tables of docs/benchmarks.md, and the plots, from docs/benchmarks/comparison.json.

    scripts/bench/bench_table.py [FILE]

It replaces the text between the markers in docs/benchmarks.md.
"""
import json
import pathlib
import statistics
import sys

import bench_plots
import bench_profile
import bench_counts
from bench_bounds import (
    MIB, aims, bounds, gaps, layouts, median_of, puts_kept, snapshot_speed)

TOP = pathlib.Path(__file__).resolve().parents[2]
PAGE = TOP / "docs" / "benchmarks.md"
RESULTS = TOP / "docs" / "benchmarks" / "comparison.json"
BEGIN = "<!-- made by scripts/bench/bench_table.py: begin -->"
END = "<!-- made by scripts/bench/bench_table.py: end -->"
NAMES = {"strata": "StrataKV", "etcd": "etcd", "noop": "no-op server", "rocksdb": "RocksDB iterator"}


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


LOAD_HEAD = ["p50 ms", "p99 ms", "p99.9 ms", "server CPU us/op", "resident MiB", "errors"]


def load_columns(row):
    """The figures that each row of a load has: its speed, and what `LOAD_HEAD` names."""
    servers = row.get("servers") or {}
    return [f"{row['ops_per_second']:,.0f}", f"{row['p50_us'] / 1000:.2f}",
            f"{row['p99_us'] / 1000:.2f}", f"{row['p999_us'] / 1000:.2f}",
            f"{servers['cpu_us_per_op']:.0f}" if servers else "",
            mib(max(servers["resident_bytes"])) if servers else "",
            row["errors"] + row["wrong_answers"]]


def throughput_table(part):
    def work(row):
        return row["kind"].replace("noop-", "")
    order = ["put", "get", "strata", "etcd", "noop"]
    rows = sorted(part["rows"], key=lambda row: (
        order.index(work(row)), row["clients"], row["single_region"], order.index(row["target"]),
        row["asked"], row["connections"]))
    lines = []
    for row in rows:
        name = NAMES[row["target"]]
        if row["asked"] == "leader":
            name += ", leader only"
        if row["target"] == "noop" and row["connections"] > 1:
            name += f", {row['connections']} connections"
        lines.append([work(row) + (", one region" if row["single_region"] else ""), row["clients"], name,
                      *load_columns(row)])
    title = f"One key per request. Each row is {runs_of(part)}"
    return [*section(title, ["workload", "clients", "server", "ops/s", *LOAD_HEAD], lines),
            "", "![Operations per second by number of clients](benchmarks/throughput.svg)",
            "", "![Latency percentiles](benchmarks/latency.svg)"]


def runs_of(part):
    """How long each row of a part was measured, and how often."""
    turns, seconds = len(part["turns"]), part["rows"][0]["seconds"]
    return f"the median of {turns} runs of {seconds:.0f} s" if turns > 1 else f"one run of {seconds:.0f} s"


def counts_table(rows, names):
    """The counters of `bench_counts` for these rows, a column each; empty without counters."""
    if not any(row.get("counts") for row in rows):
        return []
    lines = [[what, *(f"{row['counts'][name]:.2f}" if row.get("counts") else "" for row in rows)]
             for name, what in bench_counts.COUNTED.items()]
    return ["", *section("Work per put on all nodes together, including background work such as "
                         "heartbeats", ["counter", *names], lines)]


def engines_table(part):
    found = {}
    for row in part["rows"]:
        found.setdefault(row["clients"], {})[row["raft_engine"]] = row
    figures = (lambda row: row["ops_per_second"], lambda row: row["p99_us"],
               lambda row: row["p999_us"], lambda row: row["servers"]["cpu_us_per_op"],
               lambda row: max(row["servers"]["resident_bytes"]))
    return section("Puts with the `log` [Raft engine](raft-engines.md), as ratios to the default `rocksdb`",
                   ["clients", "puts/s", "p99", "p99.9", "server CPU", "memory"],
                   [[clients, *(f"{of(rows['log']) / of(rows['rocksdb']):.2f}" for of in figures)]
                    for clients, rows in found.items()])


def ycsb_table(part):
    """Both systems beside each other."""
    def cells(row):
        return [f"{row['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.2f}"]
    found = {}
    for row in part["rows"]:
        found.setdefault(row["workload"], {})[row["target"]] = row
    lines = []
    for workload, rows in found.items():
        compared = ["not comparable", "", ""]
        if "etcd" in rows:
            ratio = rows["strata"]["ops_per_second"] / rows["etcd"]["ops_per_second"]
            compared = [*cells(rows["etcd"]), f"{ratio:.1f}"]
        lines.append([workload if workload == "load" else workload.upper(),
                      *cells(rows["strata"]), *compared])
    return section("go-ycsb with the official Go clients and 64 threads",
                   ["workload", "StrataKV ops/s", "p99 ms", "etcd ops/s", "p99 ms", "ratio"], lines)


def batch_table(part):
    rows = {row["kind"]: row for row in part["rows"]}
    lines = []
    for kind in ("put", "get"):
        row = rows[f"batch-{kind}"]
        lines.append([row["kind"], row["keys_per_call"], *load_columns(row),
                      f"{row['ops_per_second'] / rows[kind]['ops_per_second']:.1f}"])
    return section(f"The ratio compares keys per second with single-key requests from "
                   f"{rows['put']['clients']} clients",
                   ["workload", "keys per request", "keys/s", *LOAD_HEAD, "ratio"], lines)


def scan_table(part):
    lines = []
    for row in part["rows"]:
        cells = load_columns(row) if "p99_us" in row else [
            f"{row['ops_per_second']:,.0f}", *[""] * 5, row["wrong_answers"]]
        lines.append([NAMES[row["target"]], row.get("clients", "one thread"), *cells])
    return section(f"Reads of {part['rows'][0]['keys_per_call']:,} consecutive keys",
                   ["source", "clients", "keys/s", *LOAD_HEAD], lines)


def regions_table(part):
    found = layouts(part)
    names = [counted(count, "region") for count in sorted(found["put"])]
    lines = [[kind, *(f"{speeds[count] / speeds[1]:.2f}" for count in sorted(speeds))]
             for kind, speeds in found.items()]
    return section("Throughput of 256 clients, as a ratio to one region", ["workload", *names], lines)


def written_table(part):
    lines = []
    for row in part["rows"]:
        user = row["written_user_bytes"] * part["nodes"]
        written = (row.get("device_written_bytes"), row["servers"]["written_bytes"])
        lines.append([NAMES[row["target"]], *("not available" if size is None else f"{size / max(user, 1):.1f}"
                                              for size in written)])
    first = part["rows"][0]
    return section(f"Bytes written per replica for each byte of keys and values, while "
                   f"{first['clients']} clients put for {first['seconds']:.0f} s",
                   ["server", "counted at the device", "counted for the processes"], lines)


def idle_table(part):
    return [f"An idle node with {part['regions']:,} regions uses up to "
            f"{max(part['cpu_cores']) * 100:.1f} % of a core and {mib(max(part['resident_bytes']))} MiB."]


def restart_table(part):
    lines = [[one["killed"], *(f"{one[name]:.2f}" for name in (
        "healthy_seconds", "answered_seconds", "all_led_seconds"))] for one in part["rounds"]]
    return section(f"Seconds from a restart after `kill -9`, with {part['value_bytes'] / (1 << 30):g} GiB "
                   f"of values in {part['regions']:,} regions",
                   ["killed", "healthy", "serving gets", "every region has a leader"], lines)


def kills_table(part):
    lines = []
    for name, rounds in part["rounds"].items():
        found = gaps(rounds)
        lines.append([NAMES[name], len(found),
                      *(f"{find(found):.2f}" for find in (statistics.median, min, max))])
    return section("The longest time without an acknowledged write when the leader of 16 writers' region "
                   "is killed with `kill -9`",
                   ["server", "kills", "median s", "minimum s", "maximum s"], lines)


# Steps of a snapshot: what a table calls them, and their figure.
SNAPSHOT_STEPS = (("generate, s", "generate_seconds"), ("send, s", "send_seconds"),
                  ("install, s", "install_seconds"),
                  ("from the follower's start until it has caught up, s", "whole_seconds"))


def snapshot_table(part):
    unlimited = median_of(part["unlimited"], snapshot_speed)
    limited = median_of(part["limited"], puts_kept)
    ways = (unlimited, limited)
    lines = [[what, *(f"{one[name]:.1f}" for one in ways)] for what, name in SNAPSHOT_STEPS]
    lines += [[f"memory growth of the {name}, MiB", *(mib(one["grew_bytes"][name]) for one in ways)]
              for name in ("sender", "receiver")]
    kept = ", ".join(f"{puts_kept(one) * 100:.0f} %" for one in part["limited"])
    return [*section(f"A follower recovers a region of {part['value_bytes'] / (1 << 30):g} GiB from a "
                     "snapshot", ["step", "no rate limit, idle", "default limit, during puts"], lines), "",
            f"Copying as many bytes with `cp` and `sync` takes {unlimited['copy_seconds']:.1f} s. During the "
            f"rate-limited snapshots, {limited['before']['clients']} writers kept {kept} of their throughput."]


def recovery_table(part):
    row = part["rows"][0]
    lines = [[what, f"{part[name]:.1f}"] for what, name in SNAPSHOT_STEPS if part[name] is not None]
    return section(f"A follower recovers a region of {part['value_bytes'] / 1e9:.0f} GB while "
                   f"{row['clients']} clients offer it {row['rate']:,} puts of 4 KiB per second",
                   ["step", "result"],
                   [*lines, ["snapshots needed", part["snapshots"]],
                    ["peak log size on the leader, MiB", mib(part["log_bytes"])],
                    ["puts completed per second", f"{row['ops_per_second']:,.0f}"],
                    ["longest time without a completed put, s", f"{row['longest_gap_us'] / 1e6:.1f}"],
                    ["p99 of the puts from their scheduled time, s", f"{row['p99_us'] / 1e6:.1f}"]])


def splits_table(part):
    waits = [[what, *(f"{find([one[kind]['max_us'] for one in part['gaps']]) / 1000:.0f}"
                      for find in (statistics.median, max))]
             for what, kind in (("with a split", "split"), ("without", "quiet"))]
    one, many = part["rows"]
    back, growth = part["recovery"], part["growth"]
    lines = [*section(f"The slowest write of 16 writers in each of {len(part['gaps'])} rounds of three seconds",
                      ["round", "median ms", "maximum ms"], waits), "",
             f"- After one region is split into 64, {one['clients']} writers reach "
             f"{many['ops_per_second'] / one['ops_per_second']:.2f} times their earlier throughput."]
    if growth:
        lines += [f"- While go-ycsb loads {growth['bytes'] / 1e9:.1f} GB, {growth['regions_before']} regions "
                  f"become {growth['regions']}, of up to {mib(growth['largest_bytes'])} MiB. The last tenth "
                  f"loads at {growth['speeds'][-1] / growth['speeds'][0]:.2f} times the rate of the first."]
    return lines + [f"- If the region of {back['value_bytes'] / 1e9:.0f} GB may split, the follower catches up "
                    f"in {back['whole_seconds']:.0f} s, with {back['snapshots']} snapshots for "
                    f"{back['regions']} regions."]


def profile_table(part):
    """Shares of the nodes' samples; empty where nothing was sampled."""
    if not part["rows"]:
        return []

    def name(row):
        if row["kind"] == "idle":
            return f"idle, {row['regions']:,} regions"
        if row["kind"] == "snapshot":
            return "snapshot, both nodes"
        words = [row["kind"], counted(row["clients"], "client")]
        if row["regions"]:
            words.append("one region" if row["regions"] == 1 else f"{row['regions']} regions")
        if row.get("value_bytes", 0) >= 1e6:
            words.append(f"values of {row['value_bytes'] / 1e6:.0f} MB")
        return ", ".join(words)

    def lines(figure, names):
        found = [(one, [row[figure].get(one, 0) for row in part["rows"]]) for one in names]
        return [[one, *(f"{share:.0%}" for share in cells)] for one, cells in found
                if max(cells) >= 0.005]
    threads = [*dict.fromkeys(bench_profile.THREADS.values()), "other threads"]
    columns = [name(row) for row in part["rows"]]
    return [*section("CPU time of the nodes, sampled under load", ["area", *columns], lines("areas", bench_profile.AREAS)),
            "", *table(["threads", *columns], lines("threads", threads))]


def startup_table(part):
    return [f"`strata up` bootstraps three nodes in {part['ready_ms']} ms. An idle node then uses "
            f"{part['idle_cpu_cores'] * 100:.1f} % of a core and {mib(part['idle_resident_bytes'])} MiB."]


# The parts on the page: heading and text.
TABLES = {
    "throughput": ("Puts and gets", throughput_table),
    "engines": ("Raft engines", engines_table),
    "ycsb": ("YCSB", ycsb_table),
    "batch": ("Batches", batch_table),
    "scan": ("Scans", scan_table),
    "regions": ("Many regions", regions_table),
    "written": ("Write amplification", written_table),
    "startup": ("Startup", startup_table),
    "idle": ("Idle regions", idle_table),
    "restart": ("Restart", restart_table),
    "kills": ("Failover", kills_table),
    "snapshot": ("Snapshots", snapshot_table),
    "recovery": ("Recovery under load", recovery_table),
    "splits": ("Splits", splits_table),
}


def measured(part):
    return f"Measured on {part['date']} at commit `{part['commit']}`"


def tables(results):
    """The text between the markers. A part names its date and commit only if they differ from the first."""
    parts = results["parts"]
    first = next(iter(parts.values()))
    machine = first["machine"]
    lines = [
        f"{measured(first)} with `SECONDS={first['seconds']}`, against "
        f"{first['versions']['etcd'].lower().replace(' version:', '')}, on {machine['cores']} cores "
        f"({machine['cpu'] or machine['architecture']}) with {machine['memory_bytes'] / (1 << 30):.0f} GiB "
        f"of memory, Linux {machine['kernel'].split('-')[0]} and {machine['filesystem']}."]
    for name, (heading, make) in TABLES.items():
        if name in parts:
            lines += ["", f"### {heading} (`{name}`)", "", *make(parts[name])]
            if measured(parts[name]) != measured(first):
                lines += ["", f"{measured(parts[name])}."]
    return "\n".join(lines)


def diagnostics(results):
    """What a run prints for developers after the tables: counters, profiles, bounds and aims."""
    parts = results["parts"]
    lines = []
    if "throughput" in parts:
        puts = [row for row in parts["throughput"]["rows"] if row.get("counts")]
        lines += counts_table(puts, [counted(row["clients"], "client") for row in puts])
    if "regions" in parts:
        # The faster turn of each number of regions.
        rows = sorted(parts["regions"]["rows"], key=lambda row: row["ops_per_second"])
        puts = sorted({row["layout"]: row for row in rows if row["kind"] == "put"}.items())
        lines += counts_table([row for _, row in puts], [counted(count, "region") for count, _ in puts])
    if "profile" in parts:
        lines += ["", *profile_table(parts["profile"])]
    lines += ["", *section("Bounds, each within one run", ["bound", "holds"],
                           [[line.text, "yes" if line.holds else "**no**"] for line in bounds(results)])]
    wanted = aims(results)
    if wanted:
        lines += ["", *section("Further aims", ["aim", "reached"],
                               [[line.text, "yes" if line.holds else "no"] for line in wanted])]
    return "\n".join(lines)


def write(results):
    """Replaces the text between the markers, and draws the plots."""
    page = PAGE.read_text(encoding="utf-8")
    if page.count(BEGIN) != 1 or page.count(END) != 1 or page.index(BEGIN) > page.index(END):
        sys.exit(f"{PAGE}: the markers {BEGIN} and {END} must stand there once each, in order")
    head, rest = page.split(BEGIN)
    tail = rest.split(END)[1]
    PAGE.write_text(f"{head}{BEGIN}\n{tables(results)}\n{END}{tail}", encoding="utf-8")
    if "throughput" in results["parts"]:
        for name, text in bench_plots.plots(results["parts"]["throughput"]).items():
            (RESULTS.parent / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    FILE = pathlib.Path(sys.argv[1]) if len(sys.argv) > 1 else RESULTS
    write(json.loads(FILE.read_text(encoding="utf-8")))
