"""Transactions on millions of keys in many regions, beside the latest release."""
import subprocess

from bench.harness.clusters import NODES, ONE_REGION, Strata, wait_for
from bench.harness.go_load import measure
from bench.harness.run import Run
from bench.parts.release import FILL_SECONDS_MAX, alternate, both_builds, compared, dataset

REGIONS = 16
VALUE_BYTES = 200
# The keys of a dataset continue with a hash.
PREFIX = "d"


def spread(cluster: Strata) -> None:
    """Splits the dataset's range evenly, and gives each node its share of those leaders."""
    def strata(*words: object) -> None:
        subprocess.run([cluster.program, "--endpoints", cluster.endpoints(), *map(str, words)],
                       check=True, stdout=subprocess.DEVNULL)

    # The first write decides that API v1 is transactional.
    strata("txn", "put", "a", "")
    # The dataset lies in the first region.
    region, *others = cluster.regions()
    keys = (f"--key={PREFIX.encode().hex()}{part * 256 // REGIONS:02x}" for part in range(1, REGIONS))
    strata("region", "split", region["region_id"], "--txn", "--hex", *keys)
    wait_for("the split", lambda: len(cluster.regions()) == REGIONS + len(others))

    def place_leaders() -> bool:
        """Repeats the transfers, because the scheduler balances the new regions at the same time."""
        misplaced = [(region["region_id"], place % NODES + 1) for place, region in enumerate(cluster.regions())
                     if region["leader_store_id"] != place % NODES + 1]
        for region_id, node in misplaced:
            strata("region", "transfer-leader", region_id, "--to", node)
        return not misplaced

    wait_for("the leaders", place_leaders, pause=1)


def large_transactions(run: Run) -> list[str]:
    flags = dataset("transactional", VALUE_BYTES, VALUE_BYTES * run.key_count(VALUE_BYTES, 3_000_000, 100_000))
    with both_builds(run, ONE_REGION) as clusters:
        for cluster in clusters.values():
            spread(cluster)
        fills = {}
        for build, cluster in clusters.items():
            fills[build] = [measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *flags)]
            cluster.wait_until_quiet()
        loads = {"load in transactions of 64 keys, 16 clients": fills,
                 "gets, 64 clients": alternate(run, clusters, "read", 64, *flags),
                 "scans of 16 keys, 16 clients": alternate(run, clusters, "scan", 16, *flags)}
        for kind in ("optimistic", "pessimistic"):
            loads[f"{kind} transfers, 64 clients"] = alternate(run, clusters, kind, 64, "-prefix", PREFIX)
    return compared(loads, {})
