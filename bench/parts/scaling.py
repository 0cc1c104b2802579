"""The part that measures how throughput grows with the number of nodes.

The nodes share the machine's cores, so `slow_log.c` gives each a log device that is its bottleneck.
"""
import contextlib
import functools
import pathlib
import subprocess
import time

from bench.harness import go_load
from bench.harness.clusters import NODES, STRATA_PORT, fresh, say
from bench.harness.go_load import Row
from bench.harness.run import Run
from bench.parts.scheduling import Growing
from bench.report.markdown import table

SIZES = (3, 6, 9)
KINDS = ("uniform", "zipfian")
REGIONS = 72
# About 125 puts of 4 KiB per second, so that nine nodes do not saturate two cores.
LOG_BYTES_PER_SECOND = 512 << 10
# More clients would make a sync take so long that the nodes report a slow disk.
CLIENTS_PER_NODE = 3
# A cluster is balanced if no store has more than this multiple of the average number of replicas.
REPLICA_EXCESS_MAX = 1.1
# In the scheduler's tests, growing from three stores to nine takes at most five minutes.
BALANCE_SECONDS_MAX = 360
BALANCE_POLL_SECONDS = 5


def limited_cluster(library: pathlib.Path, size: int, folder: pathlib.Path) -> Growing:
    # Without splits by size, the number of regions is constant and replicas are balanced by number.
    cluster = Growing(folder, REGIONS, {
        "LD_PRELOAD": str(library), "STRATA_LOG_BANDWIDTH": str(LOG_BYTES_PER_SECOND),
        "STRATA_STORE_RAFT_SHARDS": "1", "STRATA_STORE_REGION_SPLIT_SIZE": "0B"})
    cluster.port = STRATA_PORT + SIZES.index(size) * max(SIZES)
    return cluster


def replicas(cluster: Growing) -> list[int]:
    return [store["regions"] or 0 for store in cluster.ask("store", "list")]


def is_balanced(cluster: Growing) -> bool:
    counts = replicas(cluster)
    return max(counts) <= REPLICA_EXCESS_MAX * sum(counts) / len(counts) and not cluster.operators()


def wait_until_balanced(clusters: list[Growing], seconds: int) -> None:
    """Returns after `seconds` at the latest. The table shows an imbalance that remains."""
    started = time.monotonic()
    while not all(map(is_balanced, clusters)) and time.monotonic() < started + seconds:
        time.sleep(BALANCE_POLL_SECONDS)
    say(f"  replicas after {time.monotonic() - started:.0f} s: {[replicas(one) for one in clusters]}")


def puts(cluster: Growing, kind: str, seconds: int) -> Row:
    clients = CLIENTS_PER_NODE * len(cluster.processes)
    row = go_load.measure(cluster, kind, clients, seconds, cluster.endpoints())
    use = [node["log bytes"] / row["seconds"] / LOG_BYTES_PER_SECOND for node in row["nodes"]]
    say(f"  use of the log devices: {min(use):.0%} to {max(use):.0%}")
    return row | {"replicas": replicas(cluster)}


def cells(row: Row, smallest: Row) -> list[object]:
    return [row["kind"], len(row["nodes"]), f"{row['ops_per_second']:,.0f}",
            f"{row['ops_per_second'] / smallest['ops_per_second']:.2f}", f"{row['p99_us'] / 1000:.0f}",
            f"{min(row['replicas'])} to {max(row['replicas'])}"]


def scale(run: Run) -> list[str]:
    go_load.program()
    balance_seconds = run.pick(BALANCE_SECONDS_MAX, 45)
    library = run.folder / "slow-log.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O2", "-o", library,
                    pathlib.Path(__file__).with_name("slow_log.c")], check=True)
    # The clusters exist side by side, so that they balance at the same time and their runs alternate.
    with contextlib.ExitStack() as stack:
        clusters = []
        for size in SIZES:
            cluster = stack.enter_context(
                fresh(run.folder, functools.partial(limited_cluster, library, size)))
            for node in range(NODES + 1, size + 1):
                cluster.start_until_ready(node)
            clusters.append(cluster)
        wait_until_balanced(clusters, balance_seconds)
        lines = []
        for kind in KINDS:
            rows = [puts(cluster, kind, run.seconds) for cluster in clusters]
            lines += [cells(row, rows[0]) for row in rows]
    return table(["keys", "nodes", "puts/s", "ratio", "p99 ms", "replicas per node"], lines)
