"""The parts of bench_data.py that add and replace nodes."""
import json
import statistics
import time
from contextlib import AbstractContextManager
from typing import Any

from bench_clusters import NODES, STRATA, Strata, fresh, http, strata, wait_for
from bench_parts import Run
from bench_table import section, table

NO_LOAD_SPLITS = {"STRATA_STORE_REGION_SPLIT_LOAD": "0"}
VALUE_BYTES = 4096
LARGE_REGIONS = 40
MOVE_SECONDS_MAX = 1200
PUT_CLIENTS = 64
PUT_KEYS = 1000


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

    def settled_puts(self, seconds: int) -> dict[str, Any]:
        """The median of three runs, after balancing and compactions have come to rest."""
        def is_settled() -> bool:
            self.wait_until_quiet()
            return not self.operators()

        wait_for("the cluster to settle", is_settled, MOVE_SECONDS_MAX)
        return self.bench_median("put", PUT_CLIENTS, seconds, keys=PUT_KEYS)


def growing(run: Run, regions: int) -> AbstractContextManager[Growing]:
    return fresh(run.folder, lambda folder: Growing(folder, regions, NO_LOAD_SPLITS))


def grow(run: Run) -> list[str]:
    def puts() -> dict[str, Any]:
        return cluster.bench("put", PUT_CLIENTS, run.seconds, keys=PUT_KEYS)

    with growing(run, LARGE_REGIONS) as cluster:
        cluster.load(run.key_count(VALUE_BYTES, 500_000, 50_000))
        before = cluster.settled_puts(run.seconds)
        for node in (4, 5):
            cluster.start_until_ready(node)
        wait_for("the first move", cluster.is_moving_replicas)
        started = time.monotonic()
        during = [puts()]
        while cluster.is_moving_replicas():
            if time.monotonic() > started + MOVE_SECONDS_MAX:
                raise RuntimeError("balancing does not come to rest")
            during.append(puts())
        seconds = time.monotonic() - started
        after = cluster.settled_puts(run.seconds)
    rate = statistics.mean(row["ops_per_second"] for row in during)
    return section("Two nodes join a cluster of three under load (`grow`)",
                   ["seconds", "puts/s before", "meanwhile", "five settled nodes", "ratio",
                    "failed puts"],
                   [[f"{seconds:.0f}", f"{before['ops_per_second']:,.0f}", f"{rate:,.0f}",
                     f"{after['ops_per_second']:,.0f}", f"{rate / after['ops_per_second']:.2f}",
                     sum(row["failures"] for row in during)]])


def replace_one(run: Run, regions: int, keys: int) -> list[str]:
    with growing(run, regions) as cluster:
        cluster.load(keys)
        cluster.kill(3)
        cluster.start_until_ready(4)
        started = time.monotonic()
        cluster.ask("store", "drain", "3")
        seconds, size = time.monotonic() - started, keys * VALUE_BYTES / (1 << 20)
    return [f"{regions:,}", f"{size:,.0f}", f"{seconds:.0f}", f"{size / seconds:.1f}"]


def replace(run: Run) -> list[str]:
    cases = run.pick(((LARGE_REGIONS, 500_000), (1000, 10_000)), ((LARGE_REGIONS, 50_000),))
    return table(["regions", "MiB", "seconds", "MiB/s"], [replace_one(run, *one) for one in cases])
