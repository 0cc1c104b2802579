#!/usr/bin/env python3
"""Measures large data sets, slow disks, queues, expiring values, limits, scheduling, transactions and backups.

    make bench-data [ONLY=sizes,queues] [QUICK=1]

Each part replaces its table in docs/benchmarks-data.md, which describes the method. A quick run
uses little data and only prints. Exit code 1: a call failed or returned a wrong value.
"""
import argparse
import datetime
import os
import pathlib
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import bench_backup
import bench_limits
import bench_plots
import bench_scheduling
import bench_txn
from bench import commit
from bench_clusters import (
    ONE_REGION,
    TARGET,
    TOP,
    Cluster,
    Etcd,
    Strata,
    end_bench,
    fresh,
    http,
    resident_bytes,
    start_bench,
    strata,
    wait_for,
)
from bench_parts import Run, prepared
from bench_table import mib, table

PAGE = TOP / "docs" / "benchmarks-data.md"
SMALL_VALUE_BYTES = 64
SMALL_CACHE = {"STRATA_STORAGE_BLOCK_CACHE_SIZE": "64MiB"}
VOLUME_BYTES = 300 << 20
EXPIRING_VALUE_BYTES = 1_000_000
TTL_SECONDS = 5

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


def load(cluster: Cluster, keys: int) -> None:
    cluster.bench("get", 1, 1, keys=keys, value_bytes=SMALL_VALUE_BYTES)
    cluster.wait_until_quiet()


def gets(run: Run, cluster: Cluster, keys: int, endpoints: str | None = None) -> Row:
    """The median of three runs over loaded keys."""
    rows = [checked(cluster.bench("get", 256, run.seconds, "--loaded", endpoints=endpoints,
                                  keys=keys, value_bytes=SMALL_VALUE_BYTES)) for _ in range(3)]
    return sorted(rows, key=lambda row: row["ops_per_second"])[1]


def sizes(run: Run) -> Table:
    counts = run.pick((100_000, 3_000_000, 30_000_000), (100_000, 1_000_000))
    rows, rates = [], []
    for keys in counts:
        with run.strata(environment=ONE_REGION | SMALL_CACHE) as cluster:
            load(cluster, keys)
            row = gets(run, cluster, keys)
            on_disk = sum(file.stat().st_size for file in cluster.folder.glob("strata-1/kv/*.sst"))
        rates.append(row["ops_per_second"])
        rows.append([f"{keys:,}", mib(on_disk), *rate_and_p99(row), f"{rates[-1] / rates[0]:.2f}",
                     mib(max(row["servers"]["resident_bytes"]))])
    if not run.quick:
        panel = bench_plots.Panel("gets over data size", "keys", "gets per second",
                                  [row[0] for row in rows], {"StrataKV": rates}, False)
        (TOP / "docs/benchmarks/data-size.svg").write_text(bench_plots.draw([[panel]]))
    return table(["keys", "SST MiB per node", "gets/s", "p99 ms", "ratio", "resident MiB"], rows)


def etcd(run: Run) -> Table:
    keys = run.pick(3_000_000, 100_000)
    with fresh(run.folder, lambda folder: Etcd(folder, run.etcd)) as cluster:
        load(cluster, keys)
        theirs = gets(run, cluster, keys, cluster.endpoint(cluster.leader()))
    with run.strata() as cluster:
        load(cluster, keys)
        ours = gets(run, cluster, keys)
    rows = [[name, *rate_and_p99(row), f"{row['ops_per_second'] / theirs['ops_per_second']:.2f}",
             mib(max(row["servers"]["resident_bytes"]))]
            for name, row in (("etcd", theirs), ("StrataKV", ours))]
    return table(["server", "gets/s", "p99 ms", "ratio", "resident MiB"], rows)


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


class OnSmallVolumes(Strata):
    """Each node has a tmpfs in its own mount namespace, which ends with it."""

    def directory(self, node: int) -> pathlib.Path:
        return self.folder / f"strata-{node}"

    def words(self, node: int) -> list[str]:
        self.directory(node).mkdir(exist_ok=True)
        script = f'mount -t tmpfs -o size={VOLUME_BYTES} tmpfs "$0" && exec "$@"'
        return ["unshare", "-rm", "sh", "-c", script, str(self.directory(node)),
                *super().words(node)]

    def volumes(self) -> list[pathlib.Path]:
        return [pathlib.Path(f"/proc/{process.pid}/root{self.directory(node)}")
                for node, process in self.processes.items()]


def expiry(run: Run) -> Table:
    value = run.folder / "value"
    value.write_bytes(os.urandom(EXPIRING_VALUE_BYTES))
    count = run.pick(5, 1) * VOLUME_BYTES // EXPIRING_VALUE_BYTES
    pause = TTL_SECONDS * EXPIRING_VALUE_BYTES / (VOLUME_BYTES / 10)
    with fresh(run.folder, OnSmallVolumes) as cluster:
        started, peak = time.monotonic(), 0
        for number in range(count):
            time.sleep(max(0, started + number * pause - time.monotonic()))
            strata("--endpoints", cluster.endpoints(), "kv", "put", f"event/{number:08}",
                   "--file", str(value), "--ttl", str(TTL_SECONDS))
            peak = max(peak, *(shutil.disk_usage(volume).used for volume in cluster.volumes()))
        expired = time.monotonic() + TTL_SECONDS
        wait_for("the space to return", lambda: all(
            sum(file.stat().st_size for file in volume.glob("kv/*.sst")) < EXPIRING_VALUE_BYTES
            for volume in cluster.volumes()), seconds=600)
        row = [mib(count * EXPIRING_VALUE_BYTES), mib(peak), counter(cluster, "requests_disk_full"),
               f"{time.monotonic() - expired:.0f}"]
    return table(["MiB written", "peak MiB used", "refused writes",
                  "seconds from the last expiry to empty tables"], [row])


PARTS: dict[str, Callable[[Run], Table]] = {
    "sizes": sizes, "etcd": etcd, "slow-disk": slow_disk, "queues": queues, "expiry": expiry,
    "memory": bench_limits.memory, "sustained": bench_limits.sustained, "ycsb": bench_limits.ycsb,
    "grow": bench_scheduling.grow, "replace": bench_scheduling.replace,
    "restart": bench_scheduling.restart, "policies": bench_scheduling.policies,
    "txn-rates": bench_txn.rates, "txn-versions": bench_txn.versions, "txn-large": bench_txn.large,
    "txn-overwrite": bench_txn.overwrite, "backup": bench_backup.backup}


def write(name: str, lines: Table, measured_commit: str) -> None:
    begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
    head, rest = PAGE.read_text(encoding="utf-8").split(begin)
    today = datetime.datetime.now(datetime.UTC).date()
    stamp = f"Measured on {today} at commit `{measured_commit}`, on {os.cpu_count()} cores."
    PAGE.write_text("\n".join([head + begin, *lines, "", stamp, end + rest.split(end)[1]]),
                    encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=int, default=10, help="length of each run")
    parser.add_argument("--quick", action="store_true", help="little data; nothing is written")
    parser.add_argument("--only", default=",".join(PARTS), help="parts (default: %(default)s)")
    options = parser.parse_args()
    names = options.only.split(",")
    if not set(names) <= set(PARTS):
        parser.error(f"--only takes these parts: {', '.join(PARTS)}")
    measured_commit = commit()
    needs_etcd = "etcd" in names or "txn-rates" in names
    with prepared(2 if options.quick else options.seconds, options.quick, needs_etcd) as run:
        for name in names:
            lines = PARTS[name](run)
            print(name, *lines, sep="\n", flush=True)
            if not options.quick:
                write(name, lines, measured_commit)


if __name__ == "__main__":
    main()
