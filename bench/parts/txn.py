"""The parts of `make bench` that measure transactions."""
from typing import TYPE_CHECKING, Any

from bench.harness import go_load
from bench.harness.clusters import wait_for
from bench.report.bounds import median_of

if TYPE_CHECKING:
    from bench.harness.run import Run

# API v1 spans all regions of a new cluster, as the raw keys of the other benchmarks do.
SPREAD = ("--api", "v1")
ACCOUNTS = 10_000
# The loads of the Go clients, with their numbers of clients. etcd has no pessimistic transactions.
GO_LOADS = (("create", 1), ("create", 8), ("optimistic", 64), ("pessimistic", 64))
GO_TURNS = 3


def rates(run: "Run") -> dict[str, Any]:
    keys, seconds = run.pick(100_000, 10_000), run.seconds
    with run.etcd_cluster() as cluster:
        leader = cluster.endpoint(cluster.leader())
        rows = [cluster.bench_median("put", 256, seconds, keys=keys, endpoints=leader),
                cluster.bench_median("transfer", 64, seconds, keys=ACCOUNTS, endpoints=leader)]
    with run.strata() as cluster:
        rows += [cluster.bench_median("get", 256, seconds, keys=keys)]
    with run.strata() as cluster:
        rows += [cluster.bench_median("txn-get", 256, seconds, *SPREAD, keys=keys)]
    with run.strata() as cluster:
        rows += [cluster.bench_median("timestamp", 256, seconds),
                 cluster.bench_median("txn-put", 256, seconds, *SPREAD, keys=keys),
                 cluster.bench_median("transfer", 64, seconds, *SPREAD, keys=ACCOUNTS)]
    return {"rows": rows}


def go_turn(run: "Run", seconds: int) -> list[go_load.Row]:
    """Each load once on a new cluster of each system. Requests to etcd go to its leader."""
    with run.strata() as cluster:
        rows = [go_load.measure(cluster, kind, clients, seconds, cluster.endpoints())
                for kind, clients in GO_LOADS]
    with run.etcd_cluster() as cluster:
        leader = cluster.endpoint(wait_for("a leader", cluster.leader))
        return rows + [go_load.measure(cluster, kind, clients, seconds, leader)
                       for kind, clients in GO_LOADS if kind != "pessimistic"]


def small_transactions(run: "Run") -> dict[str, Any]:
    """File creations and transfers through the Go clients. Each row is that of its median turn."""
    go_load.program()
    number, seconds = run.pick((GO_TURNS, max(1, run.seconds // 3)), (1, run.seconds))
    turns = [go_turn(run, seconds) for _ in range(number)]
    return {"rows": [median_of(rows, lambda row: row["ops_per_second"]) for rows in zip(*turns)],
            "turns": [[row["ops_per_second"] for row in rows] for rows in turns]}
