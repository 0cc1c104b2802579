"""The speed of snapshots, and the recovery of a follower whose region is written to all the time."""
import os
import re
import statistics
import subprocess
import time
from typing import Any

from bench.report.bounds import RECOVERY_MOST
from bench.harness.clusters import (
    NODES, ONE_REGION, end_bench, forget_peak, read_rows, resident_bytes, run_bench, say, start_bench,
    wait_for)

# Keys of a region with 1 GiB of values.
SNAPSHOT_KEYS = 1 << 18
SNAPSHOT_VALUE_BYTES = 4096
# The first part of the keys, one of so many, is rewritten before a further snapshot: that compacts the log
# that the dead follower lacks.
SNAPSHOT_KEYS_AGAIN = 4
# Snapshots of one run; the median counts.
SNAPSHOT_ROUNDS = 3
# Longest wait for a snapshot, in seconds.
SNAPSHOT_WAIT = 600
# Clients that put during a recovery.
SNAPSHOT_CLIENTS = 64
# A recovery: a region of 3 GB, which is written to from `RECOVERY_BEFORE` seconds before the
# follower starts until as long after the latest time at which it must have caught up.
RECOVERY_KEYS = 3_000_000_000 // SNAPSHOT_VALUE_BYTES
RECOVERY_BEFORE = 5
# A smaller region has proportionally less time, but enough for several compactions.
RECOVERY_SECONDS_MIN = 30
# The sustained rate is the lower quartile of intervals of this length.
INTERVAL_SECONDS = 5
# The offered share of the rate that three healthy replicas sustain.
RECOVERY_LOAD_SHARE = 0.7
# Keys that are rewritten while the follower is dead: 256 MiB, well above the limit of the log.
RECOVERY_KEYS_AGAIN = 1 << 16


def snapshot(run):
    """Snapshots of a region without a rate limit, compared with a copy of as many bytes on the same disk."""
    keys = run.pick(SNAPSHOT_KEYS, SNAPSHOT_KEYS // 2)
    rounds = run.pick(SNAPSHOT_ROUNDS, 1)
    with run.strata(environment=ONE_REGION | {"STRATA_SNAPSHOT_RATE_LIMIT": "0B"}) as cluster:
        unlimited = [beside_copy(cluster, run.folder, keys, first=number == 0)
                     for number in range(rounds)]
    return {"value_bytes": keys * SNAPSHOT_VALUE_BYTES, "unlimited": unlimited}


def beside_copy(cluster, folder, keys, first):
    """One snapshot of the first region, then a copy of as many bytes. The first snapshot fills the region,
    later ones rewrite a part of it."""
    found = dead_follower(cluster, keys if first else keys // SNAPSHOT_KEYS_AGAIN)
    found |= come_back(cluster, found)
    cluster.wait_until_quiet()
    found["copy_seconds"] = copy_seconds(folder, keys * SNAPSHOT_VALUE_BYTES)
    say(f"  unlimited: {found}")
    return found


def fill_region(cluster, keys):
    """Writes the first keys of the first region, in batches."""
    run_bench(cluster.bench_words("get", 64, 1, "--single-region", keys=keys,
                                  value_bytes=SNAPSHOT_VALUE_BYTES))


def dead_follower(cluster, keys):
    """Kills a follower of the first region and writes until the entries that it lacks are compacted."""
    region = cluster.regions()[0]
    region_id, leader = region["region_id"], region["leader_store_id"]
    follower = leader % NODES + 1
    applied = cluster.page(follower, region_id)["applied_index"]
    idle_bytes = resident_bytes(cluster.processes[follower].pid)
    cluster.kill(follower)
    fill_region(cluster, keys)
    leader = wait_for("a leader", cluster.leader)
    wait_for("the log to be compacted",
             lambda: cluster.page(leader, region_id)["truncated_index"] > applied, SNAPSHOT_WAIT)
    cluster.wait_until_quiet()
    # A store whose disk was slow during the fill has handed over its leaders.
    leader = wait_for("a leader", cluster.leader)
    return {"region_id": region_id, "leader": leader, "follower": follower,
            "idle_resident_bytes": idle_bytes}


def come_back(cluster, place):
    """Starts the dead follower, which gets a snapshot. Returns the seconds of each step and how much
    memory grew: the sender's since the follower's start, the receiver's since it was killed."""
    region_id, leader, follower = place["region_id"], place["leader"], place["follower"]
    sender = cluster.processes[leader].pid
    before = {"sender": resident_bytes(sender), "receiver": place["idle_resident_bytes"]}
    forget_peak(sender)
    wanted = cluster.page(leader, region_id)["applied_index"]
    began = time.monotonic()
    cluster.start(follower)
    pids = {"sender": sender, "receiver": cluster.processes[follower].pid}

    def caught_up():
        page = cluster.page(follower, region_id)
        return page["applied_index"] >= wanted and page["snapshots_received"] > 0
    wait_for("the snapshot to be installed", caught_up, SNAPSHOT_WAIT)
    seconds = time.monotonic() - began
    wait_for("the nodes to log the snapshot",
             lambda: None not in snapshot_steps(cluster, place).values())
    return snapshot_steps(cluster, place) | {
        "whole_seconds": seconds,
        "grew_bytes": {name: max(0, resident_bytes(pid, "VmHWM") - before[name])
                       for name, pid in pids.items()},
    }


def snapshot_steps(cluster, place):
    """Seconds of each step of the last snapshot as the nodes log them; None for one that is not logged."""
    return {"generate_seconds": cluster.logged_seconds(place["leader"], "generated a snapshot"),
            "send_seconds": cluster.logged_seconds(place["leader"], "sent a snapshot"),
            "install_seconds": cluster.logged_seconds(place["follower"], "installed a snapshot")}


def sustained_rate(progress: str) -> float:
    """The rate that a load reaches in three quarters of its intervals, from the line that it prints each
    second. The average alone would count the bursts between compactions. The result never exceeds the
    average, which a few long stalls can push below the quartile."""
    rates = [int(rate) for rate in re.findall(r"(\d+) ops/s", progress)]
    intervals = [statistics.mean(rates[end - INTERVAL_SECONDS:end])
                 for end in range(INTERVAL_SECONDS, len(rates) + 1, INTERVAL_SECONDS)]
    return min(statistics.quantiles(intervals, n=4, method="inclusive")[0], statistics.mean(rates))


def rate_to_offer(words: list[str]) -> tuple[int, list[dict[str, Any]]]:
    """Runs a saturating load. Returns the share of its sustained rate to offer, and its rows."""
    load = start_bench(words)
    printed, progress = load.communicate()
    rows = read_rows(words, load.returncode, printed, progress)
    return int(sustained_rate(progress) * RECOVERY_LOAD_SHARE), rows


def recovery(run):
    """A follower whose log is compacted comes back to a large region that is written to all the time:
    snapshots and seconds until it has caught up. The rows are the puts during the recovery, those of a
    control run at the same rate without one, and those that find the sustained rate."""
    keys = run.key_count(SNAPSHOT_VALUE_BYTES, RECOVERY_KEYS, RECOVERY_KEYS // 20)
    seconds = max(round(RECOVERY_MOST * keys / RECOVERY_KEYS) + 2 * RECOVERY_BEFORE, RECOVERY_SECONDS_MIN)
    with run.strata(environment=ONE_REGION) as cluster:
        def puts(duration: int, *more: str) -> list[str]:
            return cluster.bench_words("put", SNAPSHOT_CLIENTS, duration, "--single-region", *more,
                                       keys=keys, value_bytes=SNAPSHOT_VALUE_BYTES)
        fill_region(cluster, keys)
        cluster.wait_until_quiet()
        rate, saturating = (run.rate, []) if run.rate else rate_to_offer(puts(seconds))
        offered = puts(seconds, "--rate", str(rate))
        cluster.wait_until_quiet()
        control = run_bench(offered)
        place = dead_follower(cluster, min(keys, RECOVERY_KEYS_AGAIN))
        follower = place["follower"]
        load = start_bench(offered)
        time.sleep(RECOVERY_BEFORE)
        began = time.monotonic()
        cluster.start(follower)
        found = {"value_bytes": keys * SNAPSHOT_VALUE_BYTES, "log_bytes": 0}
        applied = {}

        def caught_up():
            """True if it has applied in each region what the leader had at the previous call."""
            nonlocal applied
            before, applied = applied, {}
            behind = False
            for region in cluster.regions():
                number = region["region_id"]
                try:
                    leader = cluster.page(region["leader_store_id"], number)
                    applied[number] = leader["applied_index"]
                    found["log_bytes"] = max(found["log_bytes"], leader["log_bytes"])
                    own = cluster.page(follower, number)["applied_index"]
                except (OSError, TypeError, ValueError):
                    # The region has no leader, or the follower has no replica of it yet.
                    own = -1
                behind = behind or own < before.get(number, float("inf"))
            return not behind
        wait_for("the follower to catch up", caught_up, SNAPSHOT_WAIT, pause=0.5)
        found["whole_seconds"] = time.monotonic() - began
        counts = [cluster.page(follower, region["region_id"])["snapshots_received"]
                  for region in cluster.regions()]
        found |= {"regions": len(counts), "snapshots": sum(counts), "most_snapshots": max(counts)}
        found |= snapshot_steps(cluster, place)
        say(f"  recovery: {found}")
        return found | {"rows": end_bench(load) + control + saturating}


def copy_seconds(folder, size):
    """Seconds that `cp` and `sync` take for a file of random bytes, which is in the page cache."""
    source, copy = folder / "copy-source", folder / "copy"
    with open(source, "wb") as file:
        for _ in range(size >> 20):
            file.write(os.urandom(1 << 20))
        file.flush()
        os.fsync(file.fileno())
    began = time.monotonic()
    subprocess.run(["cp", str(source), str(copy)], check=True)
    subprocess.run(["sync", str(copy)], check=True)
    seconds = time.monotonic() - began
    copy.unlink()
    source.unlink()
    return seconds
