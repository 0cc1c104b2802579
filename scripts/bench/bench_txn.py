"""The part of `make bench` that measures transactions."""
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from bench_parts import Run

# API v1 spans all regions of a new cluster, as the raw keys of the other benchmarks do.
SPREAD = ("--api", "v1")
ACCOUNTS = 10_000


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
