"""The parts of `make bench-data` that measure transactions."""
import os
import subprocess
import sys
import time
from typing import Any

from bench_clusters import STRATA, TARGET, Cluster, Etcd, Strata, fresh, resident_bytes
from bench_parts import Run
from bench_table import mib, table

# API v1 spans all regions of a new cluster, as the raw keys of the other benchmarks do.
SPREAD = ("--api", "v1")
ACCOUNTS = 10_000
SCANNED_KEYS = 1000
LIFE_TIME_SECONDS = 10

Table = list[str]


def rate(cluster: Cluster, kind: str, clients: int, seconds: int, *flags: str,
         **sizes: Any) -> float:
    """The median rate of three runs."""
    rows = [cluster.bench(kind, clients, seconds, *flags, **sizes) for _ in range(3)]
    for row in rows:
        if row["failures"]:
            sys.exit(f"{row['failures']} calls of {kind} failed: {row['first_error']}")
    return sorted(row["ops_per_second"] for row in rows)[1]


def rates(run: Run) -> Table:
    keys = run.pick(100_000, 10_000)
    with fresh(run.folder, lambda folder: Etcd(folder, run.etcd)) as cluster:
        leader = cluster.endpoint(cluster.leader())
        etcd_puts = rate(cluster, "put", 256, run.seconds, keys=keys, endpoints=leader)
        etcd_transfers = rate(cluster, "transfer", 64, run.seconds, keys=ACCOUNTS, endpoints=leader)
    with run.strata() as cluster:
        raw_gets = rate(cluster, "get", 256, run.seconds, keys=keys)
    with run.strata() as cluster:
        gets = rate(cluster, "txn-get", 256, run.seconds, *SPREAD, keys=keys)
    with run.strata() as cluster:
        timestamps = rate(cluster, "timestamp", 256, run.seconds)
        puts = rate(cluster, "txn-put", 256, run.seconds, *SPREAD, keys=keys)
        transfers = rate(cluster, "transfer", 64, run.seconds, *SPREAD, keys=ACCOUNTS)
    compared = (("get at a timestamp", gets, "raw gets", raw_gets),
                ("one-key transaction", puts, "etcd's puts", etcd_puts),
                ("transfer", transfers, "etcd's transfers", etcd_transfers))
    rows = [[name, f"{ours:,.0f}", other, f"{theirs:,.0f}", f"{ours / theirs:.2f}"]
            for name, ours, other, theirs in compared]
    rows.append(["timestamp", f"{timestamps:,.0f}", "", "", ""])
    return table(["workload", "per second", "compared with", "per second", "ratio"], rows)


def read_micros(cluster: Strata, prefix: str, keys: int, writes: int) -> int:
    """Writes each key `writes` times, and returns the median time of reading them all."""
    words = [f"{TARGET}/release/examples/versions", cluster.endpoint(1), prefix, str(keys),
             str(writes)]
    return int(subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout)


def versions(run: Run) -> Table:
    cases = (("scan", SCANNED_KEYS, run.pick((10, 1000), (10,))),
             ("get", 1, run.pick((100_000,), (100,))))
    rows = []
    for read, keys, counts in cases:
        with run.strata() as cluster:
            times = {old: read_micros(cluster, f"old-{old}", keys, old + 1) for old in (0, *counts)}
        rows += [[read, f"{keys:,}", f"{old:,}", f"{micros / 1000:.2f}", f"{micros / times[0]:.2f}"]
                 for old, micros in times.items()]
    return table(["read", "keys", "old versions per key", "ms", "ratio"], rows)


def large(run: Run) -> Table:
    keys = run.pick(100_000, 10_000)
    script = "".join(f"put large/{key:010} {os.urandom(32).hex()}\n" for key in range(keys))
    with run.strata() as cluster:
        started = time.monotonic()
        subprocess.run([STRATA, "--endpoints", cluster.endpoints(), "txn"], input=script,
                       check=True, stdout=subprocess.DEVNULL, text=True)
        seconds = time.monotonic() - started
        peak = max(resident_bytes(pid, "VmHWM") for pid in cluster.pids())
    return table(["keys", "seconds until all locks are released", "peak resident MiB"],
                 [[f"{keys:,}", f"{seconds:.1f}", mib(peak)]])


def table_bytes(cluster: Strata) -> int:
    """The size of node 1's SST files. A compaction may delete some meanwhile."""
    total = 0
    for file in cluster.folder.glob("strata-1/kv/*.sst"):
        try:
            total += file.stat().st_size
        except FileNotFoundError:
            continue
    return total


def overwrite(run: Run) -> Table:
    samples, interval, writes = run.pick((10, 60, 100), (2, 5, 5))
    rows, written = [], 0
    with run.strata(environment={"STRATA_GC_LIFE_TIME": f"{LIFE_TIME_SECONDS}s"}) as cluster:
        started = time.monotonic()
        for sample in range(1, samples + 1):
            times: list[int] = []
            peak = 0
            while not times or time.monotonic() < started + sample * interval:
                times.append(read_micros(cluster, "fixed", SCANNED_KEYS, writes))
                written += SCANNED_KEYS * writes
                peak = max(peak, table_bytes(cluster))
            rows.append([f"{time.monotonic() - started:.0f}", f"{written:,}", mib(peak),
                         f"{sorted(times)[len(times) // 2] / 1000:.2f}"])
    return table(["seconds", "versions written", "peak SST MiB per node", "scan ms"], rows)
