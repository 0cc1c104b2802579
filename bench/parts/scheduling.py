"""The parts that add and replace nodes."""
import json
import re
import statistics
import time
from contextlib import AbstractContextManager
from typing import Any

from bench.harness.clusters import (
    NODES,
    STRATA,
    Strata,
    fresh,
    http,
    say,
    strata,
    wait_for,
)
from bench.harness.run import Run
from bench.report.bounds import median_of
from bench.report.markdown import section, table

NO_LOAD_SPLITS = {"STRATA_STORE_REGION_SPLIT_LOAD": "0"}
VALUE_BYTES = 4096
LARGE_REGIONS = 40
MOVE_SECONDS_MAX = 1200
PUT_CLIENTS = 64
PUT_KEYS = 1000
SETTLED_RUNS = 5
# Balancing pauses for ten seconds after a store's disk was slow, so a shorter gap is not its end.
BALANCED_SECONDS = 20
# The space of moved regions is reclaimed at most this much later.
RECLAIM_SECONDS = 25


def metric(cluster: Strata, name: str) -> float:
    """The sum of a metric over all nodes and labels."""
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    pattern = re.compile(rf"^{name}(?:{{.*}})? (\S+)$", re.MULTILINE)
    return sum(float(value) for page in pages for value in pattern.findall(page))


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


def drain(run: Run) -> list[str]:
    keys = run.pick(128_000, 50_000)
    with growing(run, LARGE_REGIONS) as cluster:
        cluster.load(keys)
        cluster.kill(3)
        cluster.start_until_ready(4)
        started = time.monotonic()
        cluster.ask("store", "drain", "3")
        seconds, size = time.monotonic() - started, keys * VALUE_BYTES / (1 << 20)
    return table(["regions", "MiB", "seconds", "MiB/s"],
                 [[LARGE_REGIONS, f"{size:,.0f}", f"{seconds:.0f}", f"{size / seconds:.1f}"]])
