"""Regions that split: what a split costs writers, and whether speed lasts as data and regions grow."""
import json
import time

from bench_clusters import (
    KEYS, ONE_REGION, end_bench, run_bench, say, start_bench, strata, wait_for)
from bench_ycsb import load_rows, program_and_folder

# Writers while a region is split, seconds until the split, seconds of a round.
WRITERS = 16
SPLIT_AFTER = 1
SPLIT_ROUND = 3
# Keys that they write.
SPLIT_KEYS = 1000
# Regions into which one is split, and clients that write into them.
PARTS = 64
MANY_CLIENTS = 256
# Most keys of one split.
KEYS_AT_ONCE = 16
# Rows of 1,000 bytes that go-ycsb loads, in runs of equal size; a region is split at 256 MiB.
GROWTH_ROWS = 1_500_000
GROWTH_RUNS = 10


def key(number):
    """Key number `number` of a run with `--single-region`, in hexadecimal digits."""
    return f"\0strata-bench-{number:020}".encode().hex()


def wait_until_regions_split(cluster):
    """Regions can split once all nodes have reported that they support it."""
    wait_for("regions that can be split", lambda: json.loads(strata(
        "--endpoints", cluster.endpoints(), "--format", "json", "status"))["level"] >= 2)


def split(cluster, numbers):
    """Splits the region that holds these keys at each of them."""
    first = key(numbers[0])
    region = next(one for one in cluster.regions()
                  if one["start_key_hex"] < first
                  and (one["end_key_hex"] == "" or first < one["end_key_hex"]))
    words = [word for number in numbers for word in ("--key", key(number))]
    strata("--endpoints", cluster.endpoints(), "region", "split", str(region["region_id"]), "--hex",
           *words)


def gap(cluster, number=None):
    """The longest wait of a steady writer, with a split at a key or without."""
    load = start_bench(cluster.bench_words("put", WRITERS, SPLIT_ROUND, "--single-region",
                                           keys=SPLIT_KEYS))
    time.sleep(SPLIT_AFTER)
    if number is not None:
        split(cluster, [number])
    row = end_bench(load)[-1]
    return {name: row[name] for name in ("max_us", "errors", "failures", "wrong_answers",
                                         "operations", "command")}


def growth(run):
    """go-ycsb loads rows into a cluster whose regions split; None without Go."""
    made = program_and_folder()
    if made is None:
        return None
    rows = run.pick(GROWTH_ROWS, GROWTH_ROWS // 20) // GROWTH_RUNS
    with run.strata() as cluster:
        before = len(cluster.regions())
        speeds = [load_rows(*made, cluster, number * rows, rows) for number in range(GROWTH_RUNS)]

        def largest():
            return max(cluster.page(region["leader_store_id"], region["region_id"])["size_bytes"]
                       for region in cluster.regions())
        cluster.wait_until_quiet()
        found = {"bytes": rows * GROWTH_RUNS * 1000, "speeds": speeds, "regions_before": before,
                 "regions": len(cluster.regions()), "largest_bytes": largest()}
    say(f"  growth: {found}")
    return found


def many(run):
    """Puts into one region, the waits of writers in rounds with and without a split, and puts into the
    same keys in 64 regions."""
    with run.strata(environment=ONE_REGION) as cluster:
        wait_until_regions_split(cluster)
        words = ("put", MANY_CLIENTS, run.seconds, "--single-region")
        rows = [cluster.bench(*words)]
        rounds = run.pick(12, 3)
        gaps = []
        for number in range(rounds):
            gaps.append({"quiet": gap(cluster),
                         "split": gap(cluster, (number + 1) * SPLIT_KEYS // (rounds + 1))})
        say(f"  longest waits, ms: {[one['split']['max_us'] // 1000 for one in gaps]}, without a "
            f"split {[one['quiet']['max_us'] // 1000 for one in gaps]}")
    with run.strata(environment=ONE_REGION) as cluster:
        wait_until_regions_split(cluster)
        run_bench(cluster.bench_words("put", MANY_CLIENTS, 1, "--single-region"))
        cuts = [number * KEYS // PARTS for number in range(1, PARTS)]
        while cuts:
            # The part behind the last key is split next.
            split(cluster, cuts[:KEYS_AT_ONCE])
            cuts = cuts[KEYS_AT_ONCE:]
        wait_for("all regions to be led", lambda: cluster.serves(1))
        rows.append(cluster.bench(*words))
    return {"rows": rows, "gaps": gaps}
