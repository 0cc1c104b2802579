"""Loads through client-go, most of which alternate between this build and the latest release."""
import contextlib
import functools
import itertools
import os
import pathlib
import re
import statistics
import subprocess
import time
from collections.abc import Callable
from typing import Self

from bench_clusters import (
    NODES,
    ONE_REGION,
    SMALL_CACHE,
    STRATA,
    TOP,
    Strata,
    fresh,
    http,
    say,
    wait_for,
)
from bench_load import Row, measure
from bench_parts import Run
from bench_plots import Panel, draw
from bench_table import RESULTS, table

RELEASE, RELEASE_COMMIT = "0.4.0", "9f56773b"
# The variant, the size of a value, and the gigabytes.
LOADS = [("random", 200, 1.5), ("random", 4096, 2), ("random", 256 << 10, 2),
         ("ascending", 4096, 1), ("compressible", 4096, 1), ("overwriting", 4096, 1),
         ("transactional", 4096, 1)]
# This limit only detects a hang.
FILL_SECONDS_MAX = 3600
ROUNDS = 3
# Space counts as settled once it has not changed for four rounds of reclamation.
SETTLED_SECONDS = 40
SETTLE_SECONDS_MAX = 600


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


def dataset(variant: str, value_bytes: int, size: int) -> tuple[str, ...]:
    return "-variant", variant, "-value-bytes", str(value_bytes), "-bytes", str(size)


def fill(run: Run, program: str, variant: str, value_bytes: int, size: int) -> list[str]:
    flags = dataset(variant, value_bytes, size)
    with run.strata(program=program) as cluster:
        puts = measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags)
        cluster.wait_until_quiet()
        written = [disk_written(cluster), tables_written(cluster, "raft"), tables_written(cluster, "kv")]
        gets = measure(cluster, "read", 32, run.seconds, cluster.endpoints(), *flags)
        scans = ""
        if variant != "transactional":
            scans = f"{measure(cluster, 'scan', 8, run.seconds, cluster.endpoints(), *flags)['ops_per_second']:,.0f}"
    # The release does not export the bytes of its tables.
    return [f"{size / 1e6 / puts['seconds']:.1f}", f"{puts['p99_us'] / 1000:,.0f}",
            f"{puts['max_us'] / 1000:,.0f}",
            *(f"{part / NODES / size:.1f}" if part else "" for part in written),
            f"{gets['ops_per_second']:,.0f}", scans]


def gigabytes(run: Run) -> list[str]:
    rows = []
    for variant, value_bytes, default in LOADS:
        size = run.gigabytes or run.pick(default, 0.05)
        for build, program in programs().items():
            rows.append([f"{size:g} GB, {variant}", f"{value_bytes:,}", build,
                         *fill(run, program, variant, value_bytes, int(size * 1e9))])
            say(" | ".join(rows[-1]))
    return table(["load", "value bytes", "build", "MB/s", "p99 ms", "longest ms", "times written",
                  "of these, in Raft SST files", "in data files", "gets/s afterwards", "scans/s"], rows)


class Single(Strata):
    """A cluster of one node."""

    def __enter__(self) -> Self:
        self.start(1)
        return self

    def endpoints(self) -> str:
        return self.endpoint(1)

    def words(self, node: int) -> list[str]:
        return [*super().words(node)[:-1], f"1={self.endpoint(1)}"]

    def run(self, kind: str, flags: tuple[str, ...]) -> Row:
        self.wait(1)
        return measure(self, kind, 16, FILL_SECONDS_MAX, self.endpoints(), *flags)

    def settled_bytes(self) -> int:
        """The size of the data engine's files once the node is idle."""
        sizes: list[int] = []
        for _ in range(SETTLE_SECONDS_MAX):
            with contextlib.suppress(FileNotFoundError):
                sizes.append(sum(file.stat().st_size for file in self.folder.glob("strata-1/kv/*")))
            recent = sizes[-SETTLED_SECONDS:]
            if len(recent) == SETTLED_SECONDS and max(recent) - min(recent) < 1e6:
                break
            time.sleep(1)
        return sizes[-1]


def large(run: Run) -> list[str]:
    size = int((run.gigabytes or run.pick(20, 0.2)) * 1e9)
    with fresh(run.folder, Single) as node:
        puts = node.run("fill", dataset("random", 4096, size))
        written = disk_written(node)
        node.kill(1)
        killed = time.monotonic()
        node.start(1)
        wait_for("the restart", lambda: http(node.port, "/readyz"))
        restart = time.monotonic() - killed
    rates = [size / 1e7 / (end - start) for start, end in itertools.pairwise([0, *puts["tenths_seconds"]])]
    lines = table(["GB", "MB/s, first tenth", "last tenth", "longest put, ms", "times written",
                   "restart after `kill -9`, s"],
                  [[f"{size / 1e9:g}", f"{rates[0]:.0f}", f"{rates[-1]:.0f}", f"{puts['max_us'] / 1000:,.0f}",
                    f"{written / size:.1f}", f"{restart:.1f}"]])
    if not run.updates_page:
        return lines
    labels = [f"{size * tenth / 1e10:g}" for tenth in range(1, 11)]
    panel = Panel("one node, 4 KiB values", "GB stored", "MB per second", labels, {"StrataKV": rates}, False)
    (RESULTS.parent / "large.svg").write_text(draw([[panel]]), encoding="utf-8")
    return [*lines, "", "![Load rate by stored data](benchmarks/large.svg)"]


def space(run: Run) -> list[str]:
    live = int((run.gigabytes or run.pick(0.5, 0.05)) * 1e9)
    rows = []
    for value_bytes in (1024, 256 << 10):
        flags = dataset("overwriting", value_bytes, 4 * live)
        with fresh(run.folder, Single) as node:
            node.run("fill", flags)
            overwritten = node.settled_bytes() / live
            node.run("halve", flags)
            rows.append([f"{value_bytes:,}", f"{overwritten:.2f}", f"{2 * node.settled_bytes() / live:.2f}"])
    return table(["value bytes", "space per live byte after three overwrites", "after deleting half"], rows)


def cached_gets(run: Run) -> list[str]:
    return gets(run, 100_000, 256, {})


def uncached_gets(run: Run) -> list[str]:
    return gets(run, run.pick(3_000_000, 100_000), 64, ONE_REGION | SMALL_CACHE)


def gets(run: Run, keys: int, value_bytes: int, environment: dict[str, str]) -> list[str]:
    flags = dataset("random", value_bytes, value_bytes * keys)
    runs: dict[str, list[Row]] = {build: [] for build in programs()}
    for _ in range(ROUNDS):
        for build, program in programs().items():
            with run.strata(program=program, environment=environment) as cluster:
                measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags)
                cluster.wait_until_quiet()
                runs[build].append(measure(cluster, "read", 256, run.seconds, cluster.endpoints(), *flags))
    return medians(runs, {
        "gets/s": lambda row: row["ops_per_second"],
        "server CPU per get, us": lambda row: row["counts"]["user CPU us"] + row["counts"]["kernel CPU us"],
        "thread switches per 100 gets": lambda row: 100 * row["counts"]["context switches"]})


def contended(run: Run) -> list[str]:
    runs: dict[str, list[Row]] = {build: [] for build in programs()}
    for _ in range(ROUNDS):
        for build, program in programs().items():
            with run.strata(program=program) as cluster:
                runs[build].append(measure(cluster, "contended", 16, run.seconds, cluster.endpoints()))
    return medians(runs, {
        "commits/s": lambda row: row["ops_per_second"],
        "p99 ms": lambda row: row["p99_us"] / 1000,
        "attempts to lock per commit": lambda row: 1 + row["counts"]["conflicts"]})


def medians(runs: dict[str, list[Row]], columns: dict[str, Callable[[Row], float]]) -> list[str]:
    return table(["build", *columns],
                 [[build, *(f"{statistics.median(map(figure, rows)):.1f}" for figure in columns.values())]
                  for build, rows in runs.items()])
