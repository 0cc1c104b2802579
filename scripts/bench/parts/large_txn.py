"""Transactions on millions of keys in many regions, beside the latest release."""
import statistics
import subprocess

from bench.harness.clusters import NODES, ONE_REGION, SMALL_CACHE, Strata, wait_for
from bench.harness.go_load import measure
from bench.harness.run import Run
from bench.parts.release import (
    FILL_SECONDS_MAX,
    Turns,
    alternate,
    both_builds,
    compared,
    dataset,
    restart,
)
from bench.report.markdown import table

REGIONS = 16
VALUE_BYTES = 100
# The builds load their keys in turns.
LOAD_TURNS = 12
STEADY_SECONDS = 300
# The keys of a dataset continue with a hash.
PREFIX = "d"


def strata(cluster: Strata, *words: object) -> None:
    subprocess.run([cluster.program, "--endpoints", cluster.endpoints(), *map(str, words)],
                   check=True, stdout=subprocess.DEVNULL)


def spread(cluster: Strata) -> None:
    """Splits the dataset's range evenly, and gives each node its share of those leaders."""
    # The first write decides that API v1 is transactional.
    strata(cluster, "txn", "put", "a", "")
    # The dataset lies in the first region.
    region, *others = cluster.regions()
    keys = (f"--key={PREFIX.encode().hex()}{part * 256 // REGIONS:02x}" for part in range(1, REGIONS))
    strata(cluster, "region", "split", region["region_id"], "--txn", "--hex", *keys)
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


def large_transactions(run: Run) -> list[str]:
    flags = dataset("transactional", VALUE_BYTES, VALUE_BYTES * run.key_count(VALUE_BYTES, 3_000_000, 100_000))
    with both_builds(run, ONE_REGION) as clusters:
        for cluster in clusters.values():
            spread(cluster)
        fills: Turns = {build: [] for build in clusters}
        for turn in range(LOAD_TURNS):
            for build in sorted(clusters, reverse=turn % 2 == 1):
                cluster, part = clusters[build], ("-parts", str(LOAD_TURNS), "-part", str(turn))
                fills[build].append(measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags, *part))
        for cluster in clusters.values():
            cluster.wait_until_quiet()
        loads = {"load in transactions of 64 keys, 16 clients": fills,
                 "gets, 64 clients": alternate(run, clusters, "read", 64, *flags),
                 "scans of 16 keys, 16 clients": alternate(run, clusters, "scan", 16, *flags)}
        for kind in ("optimistic", "pessimistic"):
            loads[f"{kind} transfers, 64 clients"] = alternate(run, clusters, kind, 64, "-prefix", PREFIX)
        steady = steady_transfers(run, clusters["this"])
        for cluster in clusters.values():
            restart(cluster, SMALL_CACHE)
            place_leaders(cluster)
        loads["gets with a small block cache, 64 clients"] = alternate(run, clusters, "read", 64, *flags)
    return [*compared(loads, {}), "", *steady]
