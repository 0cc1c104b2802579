#!/usr/bin/env python3
"""Runs the long scenarios: large data, slow disks, limits, restarts, growth, backups and regions.

    make bench-data [ONLY=sizes,queues] [QUICK=1]
    make bench-data ONLY=missing UPDATE=1 [REGIONS=100000]
    STRATA_BIN=FILE scripts/bench/bench_data.py --only recovery --gigabytes 1 [--rate 1000]

Each part prints a table, and docs/benchmarks.md describes the methods. A quick run uses little data.
Exit code 1: a call returned a wrong value, or failed in a part that does not count failed calls, or
a part was skipped.
"""
import argparse
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import bench_backup
import bench_follow
import bench_limits
import bench_regions
import bench_release
import bench_scaling
import bench_scheduling
import bench_snapshots
from bench import commit, machine
from bench_bounds import failures
from bench_clusters import (
    ONE_REGION,
    SMALL_CACHE,
    TARGET,
    TOP,
    Strata,
    end_bench,
    http,
    resident_bytes,
    start_bench,
)
from bench_parts import Run, prepared, restart
from bench_table import PAGE, RESULTS, mib, recovery_table, restart_table, table

# The latest table of each part, with its commit, settings and machine.
RECORDS = RESULTS.with_name("scenarios.json")
# The place of a part's results on the page.
BLOCK = re.compile(r"<!--data:([a-z-]+)-->\n.*?<!--data:end-->", re.DOTALL)

Row = dict[str, Any]
Table = list[str]


def counter(cluster: Strata, name: str) -> int:
    """The sum of a store counter over all nodes."""
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    pattern = re.compile(rf"^strata_store_{name} (\d+)$", re.MULTILINE)
    return sum(int(pattern.findall(page)[0]) for page in pages)


def checked(row: Row) -> Row:
    if row["failures"]:
        sys.exit(f"{row['failures']} calls failed: {row['first_error']}")
    return row


def rate_and_p99(row: Row) -> list[str]:
    return [f"{checked(row)['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}"]


def sizes(run: Run) -> Table:
    counts = run.pick((100_000, 3_000_000, 30_000_000), (100_000, 1_000_000))
    rows, rates = [], []
    for keys in counts:
        with run.strata(environment=ONE_REGION | SMALL_CACHE) as cluster:
            cluster.load_small_values(keys)
            row = cluster.get_small_values(keys, run.seconds)
            on_disk = sum(file.stat().st_size for file in cluster.folder.glob("strata-1/kv/*.sst"))
        rates.append(row["ops_per_second"])
        rows.append([f"{keys:,}", mib(on_disk), *rate_and_p99(row), f"{rates[-1] / rates[0]:.2f}",
                     mib(max(row["servers"]["resident_bytes"]))])
    return table(["keys", "SST MiB per node", "gets/s", "p99 ms", "ratio", "resident MiB"], rows)


def writer_beside_readers(run: Run, cluster: Strata, keys: int, *flags: str) -> list[object]:
    elections = counter(cluster, "elections_won")
    readers = start_bench(
        cluster.bench_words("get", 256, run.seconds + 3, "--loaded", *flags, keys=keys))
    # Its first progress line: the reads have begun.
    readers.stderr.readline()
    writer = cluster.bench("put", 1, run.seconds)
    return [*rate_and_p99(end_bench(readers)[-1]), *rate_and_p99(writer),
            counter(cluster, "elections_won") - elections]


def slow_disk(run: Run) -> Table:
    library, delay = run.folder / "read-shim.so", run.folder / "read-delay"
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library, TOP / "tests/src/read_shim.c"],
                   check=True)
    shim = {"LD_PRELOAD": str(library), "STRATA_READ_DELAY": str(delay)}
    keys = run.pick(3_000_000, 1_000_000)
    with run.strata(environment=ONE_REGION | SMALL_CACHE | shim) as cluster:
        cluster.bench("get", 1, 1, keys=keys)
        cluster.wait_until_quiet()
        rows = [["none", "unlimited", *writer_beside_readers(run, cluster, keys)]]
        delay.touch()
        rows.append(["1 ms", "unlimited", *writer_beside_readers(run, cluster, keys)])
        rows.append(["1 ms", "5,000", *writer_beside_readers(run, cluster, keys, "--rate", "5000")])
        delay.unlink()
    return table(["delay", "gets/s offered", "gets/s", "get p99 ms", "puts/s", "put p99 ms",
                  "elections"], rows)


def queue(run: Run, mode: str, jobs: int) -> list[object]:
    with run.strata(environment=ONE_REGION) as cluster:
        cluster.bench("get", 1, 1, keys=1000)
        elections = counter(cluster, "elections_won")
        words = [f"{TARGET}/release/examples/queue", cluster.endpoint(1), mode, str(jobs)]
        reads = []
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as consumer:
            while consumer.poll() is None:
                reads.append(checked(
                    cluster.bench("get", 16, 2, "--loaded", "--rate", "1000", keys=1000)))
            rates = [int(rate) for rate in consumer.communicate()[0].split()]
        if consumer.returncode != 0:
            sys.exit("the queue's consumer failed")
        return [mode, f"{jobs:,}", f"{rates[0]:,}", f"{rates[-1]:,}",
                f"{max(row['p99_us'] for row in reads) / 1000:.1f}",
                mib(max(resident_bytes(pid, "VmHWM") for pid in cluster.pids())),
                counter(cluster, "elections_won") - elections]


def queues(run: Run) -> Table:
    runs = run.pick((("trim", 200_000), ("pop", 1_000_000)),
                    (("trim", 20_000), ("pop", 20_000)))
    return table(["pattern", "jobs", "jobs/s, first tenth", "last tenth", "get p99 ms",
                  "peak resident MiB", "elections"], [queue(run, *one) for one in runs])


def recovery(run: Run) -> Table:
    """The part of `make bench`, without etcd, for comparing builds."""
    part = bench_snapshots.recovery(run)
    if failures(part):
        sys.exit(f"{failures(part)} errors and incorrect responses")
    return recovery_table(part)


PARTS: dict[str, Callable[[Run], Table]] = {
    "sizes": sizes, "ycsb": bench_limits.ycsb, "slow-disk": slow_disk, "queues": queues,
    "memory": bench_limits.memory, "sustained": bench_limits.sustained,
    "restart": lambda run: restart_table(restart(run)), "recovery": recovery,
    "grow": bench_scheduling.grow, "replace": bench_scheduling.replace, "scale": bench_scaling.scale,
    "scheduler": bench_scheduling.scheduler,
    "gigabytes": bench_release.gigabytes, "contended": bench_release.contended,
    "large": bench_release.large, "space": bench_release.space, "gets": bench_release.cached_gets,
    "uncached-gets": bench_release.uncached_gets,
    "backup": bench_backup.backup, "sleep": bench_regions.sleeping, "merges": bench_regions.merges,
    **bench_follow.PARTS}
# A selection that takes half an hour.
PUBLISHED = ("sleep", "scale", "grow", "large")
# The parts that depend on --regions.
USES_REGIONS = ("sleep", "merges", "follow-idle")


def conditions(name: str, measured: str, options: argparse.Namespace) -> Row:
    """What a part's record must match to count as done. Its machine may differ."""
    regions = {"regions": options.regions} if name in USES_REGIONS else {}
    return {"commit": measured, "seconds": options.seconds, **regions}


def describe(host: Row) -> str:
    return (f"{host['cores']} cores ({host['cpu'] or host['architecture']}) with "
            f"{host['memory_bytes'] / (1 << 30):.0f} GiB of memory")


def filled(page: str, records: dict[str, Row]) -> str:
    """The page with the recorded results. Their origin is stated wherever it changes."""
    stated = ""

    def block(match: re.Match[str]) -> str:
        nonlocal stated
        lines = ["This part has no record."]
        if record := records.get(match[1]):
            origin = (f"The results from here on are of commit `{record['commit']}` with `SECONDS={record['seconds']}`,\n"
                      f"on {describe(record['machine'])}.")
            lines = record["table"] if origin == stated else [origin, "", *record["table"]]
            stated = origin
        return "\n".join([f"<!--data:{match[1]}-->", *lines, "", "<!--data:end-->"])
    return BLOCK.sub(block, page)


def save(records: dict[str, Row]) -> None:
    """Replaces the file atomically, so that an interruption keeps the earlier records."""
    temporary = RECORDS.with_suffix(".tmp")
    try:
        with temporary.open("w", encoding="utf-8") as file:
            print(json.dumps(records, indent=1, sort_keys=True), file=file, flush=True)
            os.fsync(file)
        temporary.replace(RECORDS)
    finally:
        temporary.unlink(missing_ok=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=int, default=10, help="length of each run")
    parser.add_argument("--quick", action="store_true", help="little data and short runs")
    parser.add_argument("--only", default=",".join(PARTS),
                        help="parts, `published` for a short selection, or `missing` for those without "
                             "a record of this commit and these settings (default: %(default)s)")
    parser.add_argument("--regions", type=int, default=Run.regions, help="maximum region count")
    parser.add_argument("--gigabytes", type=float, help="data size of recovery, grow, gigabytes, large, space and follow-memory")
    parser.add_argument("--rate", type=int, help="puts/s in recovery (default: measured first)")
    parser.add_argument("--update", action="store_true", help="record each part, and write it to the page")
    options = parser.parse_args()
    if options.regions < bench_regions.FEWEST_REGIONS:
        parser.error(f"--regions must be at least {bench_regions.FEWEST_REGIONS}")
    if options.update and (options.quick or options.gigabytes or options.rate):
        parser.error("--update publishes only full runs")
    measured = commit()
    records = json.loads(RECORDS.read_text(encoding="utf-8")) if RECORDS.exists() else {}
    current = [name for name, record in records.items()
               if conditions(name, measured, options).items() <= record.items()
               and not measured.endswith("-dirty")]
    groups = {"published": list(PUBLISHED), "missing": [name for name in PARTS if name not in current]}
    names = groups.get(options.only, options.only.split(","))
    if not set(names) <= set(PARTS):
        parser.error(f"--only takes `published`, `missing` or these parts: {', '.join(PARTS)}")
    print(f"commit {measured}")
    if options.only == "missing":
        for name in current:
            print(f"{name}: already measured on {describe(records[name]['machine'])}")
    skipped = []
    with prepared(2 if options.quick else options.seconds, options.quick, needs_etcd=False) as run:
        run.regions, run.updates_page = options.regions, options.update
        run.gigabytes, run.rate = options.gigabytes, options.rate
        host = machine(run.folder)
        print(f"running on {describe(host)}", flush=True)
        for name in names:
            lines = PARTS[name](run)
            print("", f"{name}:", *lines, sep="\n", flush=True)
            if lines[0].startswith("skipped"):
                skipped.append(name)
            elif options.update:
                records[name] = conditions(name, measured, options) | {"machine": host, "table": lines}
                # Write the page first, because a recorded part is not repeated.
                PAGE.write_text(filled(PAGE.read_text(encoding="utf-8"), records), encoding="utf-8")
                save(records)
    if skipped:
        sys.exit(f"skipped: {', '.join(skipped)}")


if __name__ == "__main__":
    main()
