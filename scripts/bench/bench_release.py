"""Loads through client-go that alternate between this build and the latest release."""
import functools
import os
import pathlib
import re
import statistics
import subprocess
from collections.abc import Callable

from bench_clusters import NODES, STRATA, TOP, Strata, http, say
from bench_load import Row, measure
from bench_parts import Run
from bench_table import table

RELEASE, RELEASE_COMMIT = "0.4.0", "9f56773b"
# The variant, the size of a value, and the gigabytes.
LOADS = [("random", 200, 1.5), ("random", 4096, 2), ("random", 256 << 10, 2),
         ("ascending", 4096, 1), ("compressible", 4096, 1), ("overwriting", 4096, 1),
         ("transactional", 4096, 1)]
# This limit only detects a hang.
FILL_SECONDS_MAX = 3600
ROUNDS = 3


@functools.cache
def programs() -> dict[str, str]:
    released = os.environ.get("STRATA_RELEASED") or subprocess.check_output(
        [TOP / "scripts/released.sh", RELEASE_COMMIT, "optimized"], text=True).strip()
    return {RELEASE: released, "this": STRATA}


def disk_written(cluster: Strata) -> int:
    pages = (pathlib.Path(f"/proc/{pid}/io").read_text() for pid in cluster.pids())
    return sum(int(re.findall(r"^write_bytes: (\d+)", page, re.MULTILINE)[0]) for page in pages)


def tables_written(cluster: Strata, engine: str) -> float:
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    pattern = re.compile(rf'^strata_engine_written_bytes_total{{engine="{engine}"\S+ (\S+)$', re.MULTILINE)
    return sum(float(value) for page in pages for value in pattern.findall(page))


def fill(run: Run, program: str, variant: str, value_bytes: int, size: int) -> list[str]:
    flags = ("-variant", variant, "-value-bytes", str(value_bytes), "-bytes", str(size))
    with run.strata(program=program) as cluster:
        puts = measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags)
        cluster.wait_until_quiet()
        written = [disk_written(cluster), tables_written(cluster, "raft"), tables_written(cluster, "kv")]
        gets = measure(cluster, "read", 32, run.seconds, cluster.endpoints(), *flags)
    # The release does not export the bytes of its tables.
    return [f"{size / 1e6 / puts['seconds']:.1f}", f"{puts['p99_us'] / 1000:,.0f}",
            f"{puts['max_us'] / 1000:,.0f}",
            *(f"{part / NODES / size:.1f}" if part else "" for part in written),
            f"{gets['ops_per_second']:,.0f}"]


def gigabytes(run: Run) -> list[str]:
    rows = []
    for variant, value_bytes, default in LOADS:
        size = run.gigabytes or run.pick(default, 0.05)
        for build, program in programs().items():
            rows.append([f"{size:g} GB, {variant}", f"{value_bytes:,}", build,
                         *fill(run, program, variant, value_bytes, int(size * 1e9))])
            say(" | ".join(rows[-1]))
    return table(["load", "value bytes", "build", "MB/s", "p99 ms", "longest ms", "times written",
                  "of these, in Raft SST files", "in data SST files", "gets/s afterwards"], rows)


def contended(run: Run) -> list[str]:
    runs: dict[str, list[Row]] = {build: [] for build in programs()}
    for _ in range(ROUNDS):
        for build, program in programs().items():
            with run.strata(program=program) as cluster:
                runs[build].append(measure(cluster, "contended", 16, run.seconds, cluster.endpoints()))
    columns: dict[str, Callable[[Row], float]] = {
        "commits/s": lambda row: row["ops_per_second"],
        "p99 ms": lambda row: row["p99_us"] / 1000,
        "attempts to lock per commit": lambda row: 1 + row["counts"]["conflicts"]}
    return table(["build", *columns],
                 [[build, *(f"{statistics.median(map(figure, rows)):.1f}" for figure in columns.values())]
                  for build, rows in runs.items()])
