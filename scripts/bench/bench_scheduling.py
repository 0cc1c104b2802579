"""The parts of bench_data.py that add, replace and restart nodes."""
import json
import re
import statistics
import subprocess
import time
from contextlib import AbstractContextManager
from typing import Any

from bench_clusters import NODES, STRATA, Strata, fresh, http, strata, wait_for
from bench_parts import Run
from bench_table import table

NO_LOAD_SPLITS = {"STRATA_STORE_REGION_SPLIT_LOAD": "0"}
VALUE_BYTES = 4096
LARGE_REGIONS = 40
MOVE_SECONDS_MAX = 1200
# Balancing moves a region at most once in ten minutes.
REST_SECONDS = 620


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

    def sized_regions(self) -> list[dict[str, Any]]:
        return json.loads(http(self.port, "/pd/api/v1/regions"))["regions"]

    def store_mib(self, node: int) -> int:
        return sum(region["approximate_size"] for region in self.sized_regions()
                   if any(peer["store_id"] == node for peer in region["peers"]))

    def moved_mib(self) -> int:
        """Counts cancelled moves in full."""
        sizes = {region["id"]: region["approximate_size"] for region in self.sized_regions()}
        logs = "".join(log.read_text(errors="replace") for log in self.folder.glob("*.out"))
        moved = re.findall(r"reason: balance-replicas, region: (\d+)", logs)
        return sum(sizes[int(region)] for region in moved)

    def is_moving_replicas(self) -> bool:
        operators = self.ask("operator", "list")["operators"]
        return any(operator["reason"] == "balance-replicas" for operator in operators)


def growing(run: Run, regions: int, **settings: str) -> AbstractContextManager[Growing]:
    return fresh(run.folder, lambda folder: Growing(folder, regions, NO_LOAD_SPLITS | settings))


def grow_one(run: Run, rate_mib: int, waits_for_rest: bool) -> list[str]:
    def puts() -> dict[str, Any]:
        return cluster.bench("put", 64, run.seconds, keys=1000)

    with growing(run, LARGE_REGIONS, STRATA_SNAPSHOT_RATE_LIMIT=f"{rate_mib}MiB") as cluster:
        cluster.load(run.pick(500_000, 50_000))
        before = puts()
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
        after = puts()
        rate = statistics.mean(row["ops_per_second"] for row in during)
        row = [str(rate_mib), f"{seconds:.0f}", f"{before['ops_per_second']:,.0f}", f"{rate:,.0f}",
               f"{after['ops_per_second']:,.0f}", str(sum(row["failures"] for row in during))]
        if not waits_for_rest:
            return [*row, "", ""]
        time.sleep(REST_SECONDS)
        wait_for("the last move", lambda: not cluster.is_moving_replicas(), seconds=MOVE_SECONDS_MAX)
        sizes = [cluster.store_mib(node) for node in cluster.processes]
        return [*row, f"{min(sizes):,} to {max(sizes):,}",
                f"{cluster.moved_mib() / (sum(sizes) * 2 / 5):.2f}"]


def grow(run: Run) -> list[str]:
    rows = [grow_one(run, 8, False), grow_one(run, 100, run.pick(True, False))]
    return table(["rate limit, MiB/s", "seconds", "puts/s before", "meanwhile", "after",
                  "failed puts", "final MiB per store", "moved / necessary"], rows)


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


def restart(run: Run) -> list[str]:
    with growing(run, run.pick(1000, 100)) as cluster:
        def leaders() -> str:
            return " / ".join(str(store["leaders"]) for store in cluster.ask("store", "list"))
        cluster.wait_until_quiet()
        cluster.processes[3].terminate()
        cluster.processes[3].wait()
        cluster.start_until_ready(3)
        row = [leaders()]
        time.sleep(30)
        row.append(leaders())
    return table(["leaders when the node is ready", "30 s later"], [row])


def policies(_: Run) -> list[str]:
    words = ["cargo", "test", "--locked", "--workspace", "--lib", "-q", "schedule::tests::scale",
             "--", "--nocapture", "--test-threads", "1"]
    printed = subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout
    rows = [row.split(" | ") for row in re.findall(r"layout \| (.*)", printed)]
    [milliseconds] = re.findall(r"round \| (\d+)", printed)
    columns = ["starting layout", "replicas moved", "largest size gap, %", "largest leader gap, %"]
    return [*table(columns, rows), "", f"One scheduling round takes {milliseconds} ms."]
