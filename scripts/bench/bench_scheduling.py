"""The parts that add and replace nodes, and measure the scheduler's leader."""
import ctypes
import json
import pathlib
import statistics
import time
from contextlib import AbstractContextManager
from typing import Any

from bench_bounds import median_of
from bench_clusters import (
    LIBC,
    NODES,
    STRATA,
    Strata,
    end_bench,
    fresh,
    http,
    say,
    start_bench,
    strata,
    wait_for,
)
from bench_limits import metric
from bench_parts import Run
from bench_table import section, table

NO_LOAD_SPLITS = {"STRATA_STORE_REGION_SPLIT_LOAD": "0"}
VALUE_BYTES = 4096
LARGE_REGIONS = 40
# The regions and keys of each cluster in which a node is replaced.
REPLACED = ((LARGE_REGIONS, 500_000), (1000, 10_000))
MOVE_SECONDS_MAX = 1200
PUT_CLIENTS = 64
PUT_KEYS = 1000
SETTLED_RUNS = 5
# Balancing pauses for ten seconds after a store's disk was slow, so a shorter gap is not its end.
BALANCED_SECONDS = 20
# The space of moved regions is reclaimed at most this much later.
RECLAIM_SECONDS = 25

# Processes and their clients. A process has one request in flight, for all of its waiting clients.
TIMESTAMP_LOADS = (("timestamp, one stream", 1, 1), ("timestamp, eight streams", 8, 1),
                   ("timestamp, batched for 256 clients", 1, 256))
TIMESTAMP_SECONDS = 3
# By default, an idle store reports once a second.
FREQUENT_REPORTS_PER_SECOND = 10
REPORTED_REGIONS = 2000
# Regions sleep after five seconds without requests.
FALL_ASLEEP_SECONDS = 6
SAMPLES = 5
SAMPLE_SECONDS = 2


class Growing(Strata):
    """Nodes beyond the first three join the cluster."""

    def words(self, node: int) -> list[str]:
        if node <= NODES:
            return super().words(node)
        return [STRATA, "node", "--id", str(node), "--addr", self.endpoint(node),
                "--data-dir", str(self.folder / f"strata-{node}"), "--join", self.endpoints()]

    def ask(self, *words: str) -> Any:
        return json.loads(strata("--endpoints", self.endpoint(1), "--format", "json", *words))

    def start_until_ready(self, node: int) -> None:
        self.start(node)
        wait_for(f"node {node}", lambda: http(self.port + node - 1, "/readyz"))

    def load(self, keys: int) -> None:
        self.bench("get", 1, 1, keys=keys, value_bytes=VALUE_BYTES)
        self.wait_until_quiet()

    def operators(self) -> list[dict[str, Any]]:
        return self.ask("operator", "list")["operators"]

    def is_moving_replicas(self) -> bool:
        return any(operator["reason"] == "balance-replicas" for operator in self.operators())

    def compacted_bytes(self) -> float:
        name = 'strata_engine_written_bytes_total{engine="kv",reason="(?:compaction|reclamation)"}'
        return metric(self, name)

    def table_bytes(self, node: int) -> int:
        files = (self.folder / f"strata-{node}/kv").iterdir()
        return sum(file.stat().st_size for file in files if file.suffix in (".sst", ".blob"))

    def puts(self, seconds: int) -> tuple[dict[str, Any], bool]:
        """One run of puts, and whether replicas moved during it."""
        before = metric(self, "strata_snapshots_sent_total")
        row = self.bench("put", PUT_CLIENTS, seconds, keys=PUT_KEYS)
        if row["failures"]:
            say(f"  first error: {row['first_error']}")
        return row, self.is_moving_replicas() or metric(self, "strata_snapshots_sent_total") > before

    def settled_puts(self, seconds: int) -> dict[str, Any]:
        """The median of the runs during which no replica moved. The load itself can cause moves."""
        rows: list[dict[str, Any]] = []

        def has_enough_runs() -> bool:
            self.wait_until_quiet()
            row, has_moved = self.puts(seconds)
            if row["failures"]:
                raise RuntimeError("puts have failed")
            if has_moved or self.operators():
                say("  not counted: the scheduler was active")
            else:
                rows.append(row)
            return len(rows) == SETTLED_RUNS

        wait_for("the cluster to settle", has_enough_runs, MOVE_SECONDS_MAX)
        return median_of(rows, lambda row: row["ops_per_second"])


def growing(run: Run, regions: int) -> AbstractContextManager[Growing]:
    return fresh(run.folder, lambda folder: Growing(folder, regions, NO_LOAD_SPLITS))


def grow(run: Run) -> list[str]:
    with growing(run, LARGE_REGIONS) as cluster:
        cluster.load(run.key_count(VALUE_BYTES, 500_000, 50_000))
        before = cluster.settled_puts(run.seconds)
        compacted = cluster.compacted_bytes()
        for node in (4, 5):
            cluster.start_until_ready(node)
        wait_for("the first move", cluster.is_moving_replicas)
        started = moved = time.monotonic()
        during: list[dict[str, Any]] = []
        failures = 0
        while time.monotonic() < moved + BALANCED_SECONDS:
            if moved > started + MOVE_SECONDS_MAX:
                raise RuntimeError("balancing does not come to rest")
            row, has_moved = cluster.puts(run.seconds)
            failures += row["failures"]
            if has_moved or not during:
                during.append(row)
                moved = time.monotonic()
        time.sleep(RECLAIM_SECONDS)
        after = cluster.settled_puts(run.seconds)
        rewritten = (cluster.compacted_bytes() - compacted) / sum(map(cluster.table_bytes, (4, 5)))
        say(f"  megabytes per node: {[cluster.table_bytes(node) // 10**6 for node in cluster.processes]}")
    rate = statistics.mean(row["ops_per_second"] for row in during)
    return section("Two nodes join a cluster of three under load (`grow`)",
                   ["seconds of moves", "puts/s before", "during", "after", "during / after",
                    "failed puts", "compacted / moved bytes"],
                   [[f"{moved - started:.0f}", f"{before['ops_per_second']:,.0f}", f"{rate:,.0f}",
                     f"{after['ops_per_second']:,.0f}", f"{rate / after['ops_per_second']:.2f}",
                     failures, f"{rewritten:.1f}"]])


def replace_one(run: Run, regions: int, keys: int) -> list[str]:
    with growing(run, regions) as cluster:
        cluster.load(keys)
        cluster.kill(3)
        cluster.start_until_ready(4)
        started = time.monotonic()
        cluster.ask("store", "drain", "3")
        seconds, size = time.monotonic() - started, keys * VALUE_BYTES / (1 << 20)
    return [f"{regions:,}", f"{size:,.0f}", f"{seconds:.0f}", f"{size / seconds:.1f}"]


def replace(run: Run, full: tuple[tuple[int, int], ...] = REPLACED) -> list[str]:
    cases = run.pick(full, ((LARGE_REGIONS, 50_000),))
    return table(["regions", "MiB", "seconds", "MiB/s"], [replace_one(run, *one) for one in cases])


def scheduler_node(cluster: Strata) -> int:
    return wait_for("region 1's leader", lambda: cluster.page(1, 1)["leader"])["store_id"]


def cpu_us(cluster: Strata, node: int) -> float:
    """A node's CPU time. The ticks in /proc are too coarse for a node that is almost idle."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(cluster.processes[node].pid, ctypes.byref(clock)):
        raise OSError(error, f"node {node} has no CPU clock")
    return time.clock_gettime(clock.value) * 1e6


def timestamp_cost(cluster: Strata, processes: int, clients: int) -> list[str]:
    node = scheduler_node(cluster)
    before = cpu_us(cluster, node)
    loads = [start_bench(cluster.bench_words("timestamp", clients, TIMESTAMP_SECONDS))
             for _ in range(processes)]
    rows = [end_bench(load)[-1] for load in loads]
    used = cpu_us(cluster, node) - before
    if any(row["failures"] for row in rows) or scheduler_node(cluster) != node:
        raise RuntimeError("a timestamp request failed, or region 1's leader has changed")
    return [f"{used / sum(row['operations'] for row in rows):.2f}",
            f"{sum(row['ops_per_second'] for row in rows):,.0f} per second"]


def store_report_cost(run: Run, default: Strata) -> list[str]:
    """Compares the leaders of two idle clusters that differ only in how often stores report. They
    run at the same time, because the machine's speed varies by more than the difference."""
    def create(directory: pathlib.Path) -> Strata:
        interval = f"{1000 // FREQUENT_REPORTS_PER_SECOND}ms"
        cluster = Strata(directory, environment={"STRATA_SCHEDULER_REPORT_INTERVAL": interval})
        cluster.port += NODES
        return cluster

    with fresh(run.folder, create) as frequent:
        time.sleep(FALL_ASLEEP_SECONDS)
        leaders = [(cluster, scheduler_node(cluster)) for cluster in (frequent, default)]
        samples = []
        for _ in range(SAMPLES):
            before = cpu_us(*leaders[0]) - cpu_us(*leaders[1])
            time.sleep(SAMPLE_SECONDS)
            samples.append(cpu_us(*leaders[0]) - cpu_us(*leaders[1]) - before)
    return cost_cells(samples, NODES * (FREQUENT_REPORTS_PER_SECOND - 1) * SAMPLE_SECONDS)


def region_report_cost(cluster: Strata) -> list[str]:
    """Moves the leadership of region 1, after which all regions report. The result is an upper
    bound: the new leader also loads the directory, and its store creates a third of the reports."""
    def reports() -> float:
        return metric(cluster, "strata_store_region_heartbeats_total")

    time.sleep(FALL_ASLEEP_SECONDS)
    samples = []
    for _ in range(SAMPLES):
        node, reported = scheduler_node(cluster) % NODES + 1, reports()
        before = cpu_us(cluster, node)
        strata("--endpoints", cluster.endpoints(), "region", "transfer-leader", "1",
               "--to", str(node))
        time.sleep(1)
        after = cpu_us(cluster, node)
        time.sleep(1)
        idle = cpu_us(cluster, node) - after
        samples.append(after - before - idle)
        if (count := reports() - reported) < REPORTED_REGIONS:
            raise RuntimeError(f"only {count:.0f} of {REPORTED_REGIONS} regions have reported")
    return cost_cells(samples, REPORTED_REGIONS)


def cost_cells(samples: list[float], reports: int) -> list[str]:
    return [f"{statistics.median(samples) / reports:.1f}",
            f"samples from {min(samples) / reports:.1f} to {max(samples) / reports:.1f}"]


def scheduler(run: Run) -> list[str]:
    with run.strata() as cluster:
        rows = [["store report", *store_report_cost(run, cluster)]]
        rows += [[name, *timestamp_cost(cluster, processes, clients)]
                 for name, processes, clients in TIMESTAMP_LOADS]
    with run.strata(regions=REPORTED_REGIONS) as cluster:
        rows.append(["region report, at most", *region_report_cost(cluster)])
    return table(["work", "CPU us of region 1's leader", ""], rows)
