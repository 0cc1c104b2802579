"""The part of `make bench-data` that measures backups and restores."""
import json
import os
import pathlib
import subprocess
import sys
import time
from typing import Any

from bench_clusters import ONE_REGION, STRATA, TARGET, Strata, strata
from bench_parts import Run
from bench_table import mib, table

VALUE_BYTES = 1024
RATE_LIMIT = "20MiB"
BATCH_PUT_SECONDS = 20

Table = list[str]


def backup_words(cluster: Strata, *words: str) -> list[str]:
    return [STRATA, "--endpoints", cluster.endpoints(), "--format", "json", "backup", *words]


def command(cluster: Strata, *words: str) -> dict[str, Any]:
    """The output of `strata backup`, with its duration and peak memory."""
    started = time.monotonic()
    with subprocess.Popen(backup_words(cluster, *words), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"strata backup {words[0]} failed")
    measured = {"seconds": time.monotonic() - started, "peak_bytes": usage.ru_maxrss << 10}
    return json.loads(printed) | measured


def row(name: str, ours: float, other: str, theirs: float, peak: str = "") -> list[str]:
    return [name, f"{ours:,.0f}", other, f"{theirs:,.0f}", f"{ours / theirs:.2f}", peak]


def create(cluster: Strata, name: str, file: pathlib.Path, scans: float) -> list[str]:
    done = command(cluster, "create", str(file))
    return row(name, done["keys"] / done["seconds"], "scan", scans, mib(done["peak_bytes"]))


def transactional_scan(cluster: Strata) -> float:
    words = [f"{TARGET}/release/examples/count", cluster.endpoint(1)]
    # The first scan fills the caches, from which the backup then benefits too.
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
    started = time.monotonic()
    printed = subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout
    return int(printed.split()[0]) / (time.monotonic() - started)


def restore(run: Run, name: str, file: pathlib.Path, puts: float) -> list[str]:
    with run.strata() as cluster:
        done = command(cluster, "restore", str(file))
    keys_per_second = done["keys"] / done["write_seconds"]
    return row(name, keys_per_second, "batch puts", puts, mib(done["peak_bytes"]))


def puts_beside_backup(run: Run, cluster: Strata) -> list[str]:
    def puts() -> float:
        cluster.wait_until_quiet()
        return cluster.bench_median("put", 64, run.seconds)["ops_per_second"]

    before = puts()
    cluster.wait_until_quiet()
    words = backup_words(cluster, "create", os.devnull, "--rate-limit", RATE_LIMIT)
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        beside = cluster.bench_median("put", 64, run.seconds)["ops_per_second"]
        if process.poll() is not None:
            sys.exit("the backup ended before the puts")
        process.terminate()
    return row(f"puts beside a backup at {RATE_LIMIT}/s", beside, "puts", (before + puts()) / 2)


def backup(run: Run) -> Table:
    sizes: dict[str, Any] = {"keys": run.pick(2_000_000, 300_000), "value_bytes": VALUE_BYTES}
    file = run.folder / "backup.strata"
    with run.strata() as cluster:
        seconds = run.pick(BATCH_PUT_SECONDS, run.seconds)
        puts = cluster.bench("batch-put", 16, seconds, "--batch", "256", **sizes)["ops_per_second"]
    with run.strata(environment=ONE_REGION) as cluster:
        cluster.bench("scan", 1, 1, **sizes)
        strata("--endpoints", cluster.endpoints(), "cluster", "set", "api-v1", "raw")
        cluster.wait_until_quiet()
        scans = cluster.bench_median("scan", 1, run.seconds, "--loaded", "--limit", "1000",
                                     **sizes)["ops_per_second"]
        rows = [create(cluster, "backup, raw", file, scans), puts_beside_backup(run, cluster)]
    rows.append(restore(run, "restore, raw", file, puts))
    with run.strata() as cluster:
        cluster.bench("txn-get", 1, 1, "--api", "v2", **sizes)
        cluster.wait_until_quiet()
        scans = transactional_scan(cluster)
        rows.append(create(cluster, "backup, transactional", file, scans))
    rows.append(restore(run, "restore, transactional", file, puts))
    return table(["workload", "keys/s", "compared with", "keys/s", "ratio", "peak resident MiB"],
                 rows)
