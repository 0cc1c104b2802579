"""Transactions on millions of keys in many regions, alone or beside the latest release."""
import statistics
import subprocess

from bench.harness.clusters import NODES, ONE_REGION, SMALL_CACHE, Strata, wait_for
from bench.harness.go_load import measure
from bench.harness.run import Run
from bench.parts.release import (
    FILL_SECONDS_MAX,
    alternate,
    both_builds,
    compared,
    dataset,
    fill_in_turns,
    restart,
    server_cpu_us,
)
from bench.report.markdown import table

REGIONS = 16
VALUE_BYTES = 100
# The builds load their keys in turns.
LOAD_TURNS = 12
STEADY_SECONDS = 300
# The keys of a dataset continue with a hash.
PREFIX = "d"
LOAD = "load in transactions of 64 keys, 16 clients"


def strata(cluster: Strata, *words: object) -> None:
    subprocess.run([cluster.program, "--endpoints", cluster.endpoints(), *map(str, words)],
                   check=True, stdout=subprocess.DEVNULL)


def spread(cluster: Strata) -> None:
    """Splits the dataset's range evenly, and gives each node its share of those leaders."""
    # The first write decides that API v1 is transactional.
    strata(cluster, "txn", "put", "a", "")
    # The dataset lies in the first region.
    region, *others = cluster.regions()
    bounds = (f"--key={PREFIX.encode().hex()}{part * 256 // REGIONS:02x}" for part in range(1, REGIONS))
    strata(cluster, "region", "split", region["region_id"], "--txn", "--hex", *bounds)
    wait_for("the split", lambda: len(cluster.regions()) == REGIONS + len(others))
    place_leaders(cluster)


def place_leaders(cluster: Strata, shift: int = 0) -> None:
    def transfer() -> bool:
        """Repeats the transfers, because the scheduler balances the new regions at the same time."""
        misplaced = [(region["region_id"], place % NODES + 1) for place, region in enumerate(cluster.regions(), shift)
                     if region["leader_store_id"] != place % NODES + 1]
        for region_id, node in misplaced:
            strata(cluster, "region", "transfer-leader", region_id, "--to", node)
        return not misplaced

    wait_for("the leaders", transfer, pause=1)


def steady_transfers(run: Run, cluster: Strata) -> list[str]:
    # New leaders make garbage collection read all regions.
    place_leaders(cluster, shift=1)
    seconds = run.pick(STEADY_SECONDS, 10)
    row = measure(cluster, "optimistic", 64, seconds, cluster.endpoints(), "-prefix", PREFIX)
    shares = sorted(count / statistics.median(row["windows"]) for count in row["windows"])
    return table(["seconds of transfers", "per second", "slowest 5 s, as shares of the median"],
                 [[seconds, f"{row['ops_per_second']:,.0f}", ", ".join(f"{share:.2f}" for share in shares[:3])]])


def keys(run: Run) -> tuple[str, ...]:
    return dataset("transactional", VALUE_BYTES, VALUE_BYTES * run.key_count(VALUE_BYTES, 3_000_000, 100_000))


def later_loads(run: Run) -> dict[str, tuple[str, int, tuple[str, ...]]]:
    """The kind, the clients and the flags of each load that needs the keys."""
    return {"gets, 64 clients": ("read", 64, keys(run)),
            "scans of 16 keys, 16 clients": ("scan", 16, keys(run)),
            **{f"{kind} transfers, 64 clients": (kind, 64, ("-prefix", PREFIX))
               for kind in ("optimistic", "pessimistic")}}


def across_regions(run: Run) -> list[str]:
    """The page's version of `large_transactions`, with this build alone."""
    with run.strata(environment=ONE_REGION) as cluster:
        spread(cluster)
        rows = {LOAD: measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *keys(run))}
        cluster.wait_until_quiet()
        for name, (kind, clients, flags) in later_loads(run).items():
            rows[name] = measure(cluster, kind, clients, run.seconds, cluster.endpoints(), *flags)
    return table(["workload", "per second", "p99 ms", "server CPU µs"],
                 [[name, f"{row['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}", f"{server_cpu_us(row):,.0f}"]
                  for name, row in rows.items()])


def large_transactions(run: Run) -> list[str]:
    flags = keys(run)
    with both_builds(run, ONE_REGION) as clusters:
        for cluster in clusters.values():
            spread(cluster)
        loads = {LOAD: fill_in_turns(clusters, LOAD_TURNS, flags)}
        for name, (kind, clients, more) in later_loads(run).items():
            loads[name] = alternate(run, clusters, kind, clients, *more)
        steady = steady_transfers(run, clusters["this"])
        for cluster in clusters.values():
            restart(cluster, SMALL_CACHE)
            place_leaders(cluster)
        loads["gets with a small block cache, 64 clients"] = alternate(run, clusters, "read", 64, *flags)
    return [*compared(loads, {}), "", *steady]
