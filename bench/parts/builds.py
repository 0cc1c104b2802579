"""Compares this build with the latest release and with others, to judge a profile-guided build.

`STRATA_OTHERS=NAME=FILE[,NAME=FILE]` names the other builds. All clusters have the same regions and
leaders, because on shared cores the placement also changes the CPU time.
"""
import operator
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

from bench.harness.clusters import ONE_REGION, Strata, http, wait_for
from bench.harness.go_load import Row, measure
from bench.harness.run import Run
from bench.parts.follow import cpu_time
from bench.parts.large_txn import PREFIX, VALUE_BYTES, place_leaders, spread
from bench.parts.release import (
    FILL_SECONDS_MAX,
    Turns,
    alternate,
    both_builds,
    dataset,
    fill_in_turns,
    in_turns,
    load_both,
    server_cpu_us,
    with_quartiles,
)
from bench.parts.snapshots import RECOVERY_KEYS_AGAIN, come_back, dead_follower
from bench.report.bounds import median_of
from bench.report.markdown import table

SETTINGS = ONE_REGION | {"STRATA_STORAGE_BLOCK_CACHE_SIZE": "128MiB"}
# The turns of work that needs a long preparation.
FEW_TURNS = 4
BACKUP_SECONDS_MAX = 600
# Small values that fit in the memtables, so that a restart must replay them.
REPLAYED = dataset("random", 200, 20_000_000)

Works = dict[str, Turns]


def timed(cluster: Strata, action: Callable[[], object]) -> Row:
    """Measures an action as one operation. The action may start nodes, but not stop any."""
    before, began = cpu_time(cluster.pids()), time.monotonic()
    action()
    return {"ops_per_second": 1 / (time.monotonic() - began),
            "counts": {"user CPU us": 1e6 * (cpu_time(cluster.pids()) - before)}}


def backup(cluster: Strata, _: int) -> Row:
    def create() -> None:
        words = [cluster.program, "--endpoints", cluster.endpoints(), "backup", "create", "-"]
        done = subprocess.run(words, check=False, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True,
                              timeout=BACKUP_SECONDS_MAX)
        if done.returncode:
            sys.exit(f"the backup failed: {done.stderr}")

    return timed(cluster, create)


def recovery(cluster: Strata, _: int) -> Row:
    """Kills all nodes after a load, and measures their restart."""
    def restart() -> None:
        for node in cluster.processes:
            cluster.start(node)
        wait_for("the restart", lambda: all(http(cluster.port + node - 1, "/readyz") for node in cluster.processes))

    place_leaders(cluster)
    measure(cluster, "fill", 16, FILL_SECONDS_MAX, cluster.endpoints(), *REPLAYED)
    for node in cluster.processes:
        cluster.kill(node)
    row = timed(cluster, restart)
    cluster.wait_until_quiet()
    return row


def catch_up(cluster: Strata, _: int) -> Row:
    place_leaders(cluster)
    place = dead_follower(cluster, RECOVERY_KEYS_AGAIN)
    row = timed(cluster, lambda: come_back(cluster, place))
    cluster.wait_until_quiet()
    return row


def raw_loads(run: Run, clusters: dict[str, Strata]) -> Works:
    for cluster in clusters.values():
        place_leaders(cluster)
    flags = load_both(clusters, 100_000, 256)
    large = dataset("random", 4096, run.seconds * run.pick(100_000_000, 10_000_000))
    return {"gets, 256 clients": alternate(run, clusters, "read", 256, *flags),
            "scans of 16 keys, 16 clients": alternate(run, clusters, "scan", 16, *flags),
            "puts, 1 client": alternate(run, clusters, "uniform", 1, *flags),
            "puts, 256 clients": alternate(run, clusters, "uniform", 256, *flags),
            "load of 4 KiB values, 16 clients": fill_in_turns(clusters, run.seconds, large)}


def transactional_loads(run: Run, clusters: dict[str, Strata], flags: tuple[str, ...]) -> Works:
    return {"transactional gets, 64 clients": alternate(run, clusters, "read", 64, *flags),
            "transactional scans, 16 clients": alternate(run, clusters, "scan", 16, *flags),
            "file creations, 8 clients": alternate(run, clusters, "create", 8),
            **{f"{kind} transfers, 64 clients": alternate(run, clusters, kind, 64, "-prefix", PREFIX)
               for kind in ("optimistic", "pessimistic")},
            "locked updates of one key, 16 clients": alternate(run, clusters, "contended", 16)}


def ratios(works: Works, own: dict[str, Callable[[Row], str]]) -> list[str]:
    """The figures of this build's median turn, and its ratios to the same turns of the others."""
    figures: dict[str, Callable[[Row], float]] = {"rate": operator.itemgetter("ops_per_second"), "CPU": server_cpu_us}
    others = [build for build in next(iter(works.values())) if build != "this"]
    columns = [(name, build) for build in others for name in figures]
    rows, found = [], []
    for work, turns in works.items():
        cells = [[figures[name](ours) / figures[name](theirs) for ours, theirs in zip(turns["this"], turns[build])]
                 for name, build in columns]
        found.append([statistics.median(cell) for cell in cells])
        median = median_of(turns["this"], figures["rate"])
        rows.append([work, *(show(median) for show in own.values()), *map(with_quartiles, cells)])
    means = (f"{statistics.geometric_mean(column):.2f}" for column in zip(*found))
    return table(["work", *own, *(f"{name} to {build}" for name, build in columns)],
                 [*rows, ["geometric mean", *("" for _ in own), *means]])


def compare(run: Run) -> list[str]:
    others = dict(word.split("=", 1) for word in os.environ.get("STRATA_OTHERS", "").split(",") if word)
    few = run.pick(FEW_TURNS, 1)
    with both_builds(run, SETTINGS, others) as clusters:
        loads = raw_loads(run, clusters)
    with both_builds(run, SETTINGS, others) as clusters:
        for cluster in clusters.values():
            spread(cluster)
        flags = dataset("transactional", VALUE_BYTES, VALUE_BYTES * run.pick(1_000_000, 50_000))
        loads["transactional load, 16 clients"] = fill_in_turns(clusters, run.seconds, flags)
        # The later loads write more keys in a faster build.
        rare = {"backup of the transactional keys": in_turns(clusters, few, backup)}
        loads |= transactional_loads(run, clusters, flags)
    with both_builds(run, SETTINGS | {"STRATA_SNAPSHOT_RATE_LIMIT": "0B"}, others) as clusters:
        rare["catch-up by a snapshot of 256 MiB"] = in_turns(clusters, few, catch_up)
        rare["restart of all nodes after `kill -9`"] = in_turns(clusters, few, recovery)
    return [*ratios(loads, {"per second": lambda row: f"{row['ops_per_second']:,.0f}",
                            "server CPU µs": lambda row: f"{server_cpu_us(row):,.0f}"}), "",
            *ratios(rare, {"seconds": lambda row: f"{1 / row['ops_per_second']:.1f}",
                           "server CPU s": lambda row: f"{server_cpu_us(row) / 1e6:.1f}"})]
