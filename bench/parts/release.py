"""Loads through client-go, most of which alternate between this build and the latest release."""
import contextlib
import functools
import itertools
import operator
import os
import pathlib
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Self

from bench.harness.clusters import (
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
from bench.harness.go_load import Row, measure
from bench.harness.run import Run
from bench.report.markdown import table

RELEASE, RELEASE_COMMIT = "0.8.0", "0c8ece24"
# The variant, the size of a value, and the gigabytes.
LOADS = [("random", 200, 1.5), ("random", 4096, 2), ("random", 256 << 10, 2),
         ("ascending", 4096, 1), ("compressible", 4096, 1), ("overwriting", 4096, 1),
         ("transactional", 4096, 1)]
# This limit only detects a hang.
FILL_SECONDS_MAX = 3600
TURN_SECONDS = 2
# A node is killed after each of these loads, so that its memtables are filled to different levels.
KILLED_AFTER_GIGABYTES = (0.15, 0.25, 0.35)
SWITCHES: dict[str, Callable[[Row], float]] = {
    "thread switches per 100": lambda row: 100 * row["counts"]["context switches"]}

# The measurements of each build, in order.
Turns = dict[str, list[Row]]


@functools.cache
def programs() -> dict[str, str]:
    released = os.environ.get("STRATA_RELEASED") or subprocess.check_output(
        [TOP / "scripts/build-old-release.sh", RELEASE_COMMIT, "optimized"], text=True).strip()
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
    return [f"{size / 1e6 / puts['seconds']:.1f}", f"{puts['p99_us'] / 1000:,.0f}",
            f"{puts['max_us'] / 1000:,.0f}",
            *(f"{part / NODES / size:.1f}" for part in written),
            f"{gets['ops_per_second']:,.0f}", scans]


def gigabytes(run: Run) -> list[str]:
    rows = []
    for variant, value_bytes, default in LOADS:
        size = run.gigabytes or run.pick(default, 0.05)
        for build, program in programs().items():
            rows.append([f"{size:g} GB, {variant}", f"{value_bytes:,}", build,
                         *fill(run, program, variant, value_bytes, int(size * 1e9))])
            say(" | ".join(rows[-1]))
    loads = table(["load", "value bytes", "build", "MB/s", "p99 ms", "longest ms", "times written",
                   "of these, in Raft SST files", "in data files", "gets/s afterwards", "scans/s"], rows)
    restarts = [[f"{value_bytes:,}", *(longest_restart(run, program, value_bytes) for program in programs().values())]
                for value_bytes in (200, 256 << 10)]
    return [*loads, "", *table(["value bytes", f"longest restart of {RELEASE}, s", "of this build"], restarts)]


def longest_restart(run: Run, program: str, value_bytes: int) -> str:
    seconds = []
    with fresh(run.folder, lambda folder: Single(folder, program=program)) as node:
        for size in run.pick(KILLED_AFTER_GIGABYTES, (0.02,)):
            node.run("fill", dataset("random", value_bytes, int(size * 1e9)))
            seconds.append(node.restart_seconds())
    return f"{max(seconds):.1f}"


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

    def restart_seconds(self) -> float:
        """The time from `kill -9` until the node is ready again."""
        self.kill(1)
        killed = time.monotonic()
        self.start(1)
        wait_for("the restart", lambda: http(self.port, "/readyz"))
        return time.monotonic() - killed


def large(run: Run, full: int = 20) -> list[str]:
    size = int((run.gigabytes or run.pick(full, 0.2)) * 1e9)
    with fresh(run.folder, Single) as node:
        puts = node.run("fill", dataset("random", 4096, size))
        written = disk_written(node)
        restart = node.restart_seconds()
    rates = [size / 1e7 / (end - start) for start, end in itertools.pairwise([0, *puts["tenths_seconds"]])]
    return table(["GB", "MB/s, first tenth", "last tenth", "longest put, ms", "times written",
                  "restart after `kill -9`, s"],
                 [[f"{size / 1e9:g}", f"{rates[0]:.0f}", f"{rates[-1]:.0f}", f"{puts['max_us'] / 1000:,.0f}",
                   f"{written / size:.1f}", f"{restart:.1f}"]])


@contextlib.contextmanager
def both_builds(run: Run, environment: dict[str, str],
                others: dict[str, str] | None = None) -> Iterator[dict[str, Strata]]:
    """A running cluster of the latest release, of this build, and of the `others`."""
    def create(folder: pathlib.Path, program: str, offset: int) -> Strata:
        cluster = Strata(folder, environment=environment, program=program)
        cluster.port += offset
        return cluster

    with contextlib.ExitStack() as stack:
        yield {build: stack.enter_context(
                   fresh(run.folder, functools.partial(create, program=program, offset=NODES * at)))
               for at, (build, program) in enumerate((programs() | (others or {})).items())}


def warm_page_cache(cluster: Strata) -> None:
    """Some virtual machines evict the pages that were idle during another build's turn."""
    for path in cluster.folder.glob("*/kv/0*"):
        with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            while file.read(1 << 20):
                pass


def in_turns(clusters: dict[str, Strata], count: int, work: Callable[[Strata, int], Row]) -> Turns:
    """Measures the builds in short turns, because the machine's speed changes within a minute."""
    turns: Turns = {build: [] for build in clusters}
    builds = list(clusters)
    for turn in range(count):
        first = turn % len(builds)
        for build in builds[first:] + builds[:first]:
            turns[build].append(work(clusters[build], turn))
    return turns


def alternate(run: Run, clusters: dict[str, Strata], kind: str, clients: int, *flags: str) -> Turns:
    def load(cluster: Strata, _: int) -> Row:
        if kind in ("read", "scan"):
            warm_page_cache(cluster)
        return measure(cluster, kind, clients, TURN_SECONDS, cluster.endpoints(), *flags)

    return in_turns(clusters, run.seconds, load)


def fill_in_turns(clusters: dict[str, Strata], count: int, flags: tuple[str, ...]) -> Turns:
    """Writes a part of a dataset in each turn."""
    def load(cluster: Strata, turn: int) -> Row:
        part = ("-parts", str(count), "-part", str(turn))
        row = measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags, *part)
        # Otherwise, this build's compactions would slow down the turn of the next.
        cluster.wait_until_quiet()
        return row

    return in_turns(clusters, count, load)


def server_cpu_us(row: Row) -> float:
    return sum(row["counts"].get(f"{mode} CPU us", 0) for mode in ("user", "kernel"))


def with_quartiles(ratios: list[float]) -> str:
    ratios, quarter = sorted(ratios), len(ratios) // 4
    return f"{statistics.median(ratios):.2f} ({ratios[quarter]:.2f} to {ratios[-1 - quarter]:.2f})"


def compared(loads: dict[str, Turns], more: dict[str, Callable[[Row], float]]) -> list[str]:
    """Medians of both builds, and the quartiles of the ratios between neighbouring turns."""
    columns: dict[str, Callable[[Row], float]] = {
        "p99 ms": lambda row: row["p99_us"] / 1000,
        "server CPU us/op": server_cpu_us,
        **more}

    def medians(turns: Turns, figure: Callable[[Row], float], digits: int) -> str:
        return "; ".join(f"{statistics.median(map(figure, rows)):,.{digits}f}" for rows in turns.values())

    rate, lines = operator.itemgetter("ops_per_second"), []
    for name, turns in loads.items():
        ratios = [rate(new) / rate(old) for old, new in zip(turns[RELEASE], turns["this"])]
        lines.append([name, medians(turns, rate, 0), with_quartiles(ratios),
                      *(medians(turns, figure, 1) for figure in columns.values())])
    return table(["workload", "per second", "ratio", *columns], lines)


def load_both(clusters: dict[str, Strata], keys: int, value_bytes: int) -> tuple[str, ...]:
    flags = dataset("random", value_bytes, value_bytes * keys)
    for cluster in clusters.values():
        measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags)
    for cluster in clusters.values():
        cluster.wait_until_quiet()
    return flags


def cached_gets(run: Run) -> list[str]:
    with both_builds(run, {}) as clusters:
        flags = load_both(clusters, 100_000, 256)
        return compared({"gets, 256 clients": alternate(run, clusters, "read", 256, *flags),
                         "scans of 16 keys, 16 clients": alternate(run, clusters, "scan", 16, *flags),
                         "puts, 256 clients": alternate(run, clusters, "uniform", 256, *flags)}, SWITCHES)


def read_shim(run: Run) -> tuple[dict[str, str], pathlib.Path]:
    """An environment in which each read takes 1 ms more, while the returned file exists."""
    library, delay = run.folder / "read-shim.so", run.folder / "read-delay"
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library, TOP / "tests/src/read_shim.c"], check=True)
    return {"LD_PRELOAD": str(library), "STRATA_READ_DELAY": str(delay)}, delay


def restart(cluster: Strata, environment: dict[str, str]) -> None:
    """Restarts all nodes with further settings. That also flushes their memtables."""
    cluster.__exit__()
    cluster.environment |= environment
    cluster.__enter__()
    cluster.wait_until_quiet()


def uncached_gets(run: Run) -> list[str]:
    loads, (shim, delay) = {}, read_shim(run)
    for value_bytes in (200, 4096):
        with both_builds(run, ONE_REGION) as clusters:
            flags = load_both(clusters, run.pick(400_000_000, 20_000_000) // value_bytes, value_bytes)
            for cluster in clusters.values():
                restart(cluster, SMALL_CACHE)
            name = f"gets of {value_bytes:,} bytes"
            for clients in (32, 256):
                loads[f"{name}, {clients} clients"] = alternate(run, clusters, "read", clients, *flags)
            for cluster in clusters.values():
                restart(cluster, shim)
            delay.touch()
            loads[f"{name} from a cold disk, 32 clients"] = alternate(run, clusters, "read", 32, *flags)
            delay.unlink()
    return compared(loads, SWITCHES)


def contended(run: Run) -> list[str]:
    with both_builds(run, {}) as clusters:
        loads = {"one key, 16 clients": alternate(run, clusters, "contended", 16),
                 "one key, 1 client": alternate(run, clusters, "contended", 1),
                 "pessimistic transfers, 64 clients": alternate(run, clusters, "pessimistic", 64),
                 "file creations, 8 clients": alternate(run, clusters, "create", 8)}
    return compared(loads, {"attempts per commit": lambda row: 1 + row["counts"]["conflicts"]})
