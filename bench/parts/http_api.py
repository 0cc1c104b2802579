"""The part of `make bench` that measures the HTTP API, its watches and locks."""
import json
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Any

from bench.harness.clusters import (
    STRATA,
    Cluster,
    Etcd,
    cpu_seconds,
    forget_peak,
    http,
    resident_bytes,
    say,
    strata,
    wait_for,
)
from bench.harness.go_load import Row, program
from bench.report.bounds import HTTP_LOADS, median_of

if TYPE_CHECKING:
    from bench.harness.run import Run

CONNECTIONS = 64
WATCHERS = 1000
TURNS = 3
LOCK_TTL = 3
# Covers two rounds of each idle watch.
IDLE_SECONDS = 60
QUIET_SECONDS = 3
COUNTER_CLIENTS = 16
CONTENDERS = 9


def enable(cluster: Cluster) -> None:
    words = ("--endpoints", cluster.endpoints(), "cluster", "set", "http-api", "on")
    wait_for("the setting", lambda: strata(*words) is not None)
    wait_for("the HTTP API", lambda: all(http(cluster.port + node - 1, "/api/txn?keyspace=DEFAULT")
                                         for node in cluster.processes))


def measure(cluster: Cluster, target: str, kind: str, clients: int, seconds: int, *flags: str) -> Row:
    """Runs one load. Requests go to all nodes of StrataKV, but only to the leader of etcd.

    The first watcher is on another node than the writer, which uses the last endpoint.
    """
    endpoints = cluster.endpoints()
    if isinstance(cluster, Etcd):
        leader = wait_for("a leader", cluster.leader)
        nodes = [leader % len(cluster.processes) + 1, leader] if kind == "watch" else [leader]
        endpoints = ",".join(map(cluster.endpoint, nodes))
    words = [program("http"), "-target", target, "-kind", kind, "-endpoints", endpoints,
             "-clients", str(clients), "-time", f"{seconds}s", *flags]
    memory = {pid: resident_bytes(pid) for pid in cluster.pids()}
    for pid in memory:
        forget_peak(pid)
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:
        assert load.stdout
        load.stdout.readline()
        began = time.monotonic()
        before = sum(map(cpu_seconds, memory))
        printed = load.stdout.readline()
        cores = (sum(map(cpu_seconds, memory)) - before) / (time.monotonic() - began)
    if load.returncode != 0:
        sys.exit(f"the load failed: {' '.join(words)}")
    grown = max(resident_bytes(pid, "VmHWM") - earlier for pid, earlier in memory.items())
    row = json.loads(printed) | {"cores": cores, "grew_bytes": grown}
    say(f"  {target} {kind} {clients} clients: {row['ops_per_second']:,.0f} a second, {cores:.2f} cores")
    return row


def rates(run: "Run", cluster: Cluster, target: str) -> list[Row]:
    turns, seconds = run.pick((TURNS, max(1, run.seconds // 3)), (1, run.seconds))
    return [median_of([measure(cluster, target, kind, CONNECTIONS, seconds) for _ in range(turns)],
                      lambda row: row["ops_per_second"]) for kind in HTTP_LOADS]


def coordination(run: "Run", cluster: Cluster, target: str) -> dict[str, float]:
    """The delay of one watcher, and the results for counters, one lock and keys that expire."""
    quiet_seconds = QUIET_SECONDS * run.pick(5, 1)
    watch = measure(cluster, target, "watch", 1, run.seconds)
    quiet = measure(cluster, target, "watch", 1, quiet_seconds, "-interval", f"{QUIET_SECONDS}s")
    counter = measure(cluster, target, "add", COUNTER_CLIENTS, run.seconds)
    lock = measure(cluster, target, "lock", CONTENDERS, run.seconds)
    transfers = measure(cluster, target, "transfer", CONNECTIONS, run.seconds)
    logins = measure(cluster, target, "login", CONNECTIONS, run.seconds)
    return {"watch_ms": watch["p50_us"] / 1000, "quiet_watch_ms": quiet["p50_us"] / 1000,
            "adds": counter["ops_per_second"], "lock_wait_ms": lock["max_us"] / 1000,
            "acquisitions": lock["ops_per_second"], "transfers": transfers["ops_per_second"],
            "logins": logins["ops_per_second"]}


def takeover_seconds(cluster: Cluster) -> float:
    """How much longer than its TTL a lock is unavailable, if its holder is killed at once."""
    words = ["--endpoints", cluster.endpoints(), "lock", "--keyspace", "DEFAULT", "lock",
             "--ttl", str(LOCK_TTL), "--wait", "60", "--"]
    with subprocess.Popen([STRATA, *words, "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        if not holder.stdout.readline():
            sys.exit("the lock was not acquired")
        holder.kill()
    killed = time.monotonic()
    strata(*words, "true")
    return time.monotonic() - killed - LOCK_TTL


def http_api(run: "Run") -> dict[str, Any]:
    program("http")
    with run.etcd_cluster() as cluster:
        rows = rates(run, cluster, "etcd")
        coordinated = {"etcd": coordination(run, cluster, "etcd")}
    with run.strata() as cluster:
        enable(cluster)
        rows += rates(run, cluster, "kv") + rates(run, cluster, "txn")
        coordinated["strata"] = coordination(run, cluster, "txn")
        part = {"rows": rows, "coordination": coordinated, "takeover_seconds": takeover_seconds(cluster)}
    # On new clusters, because memory that an earlier load has freed would hide the growth.
    for kind, seconds in (("watch", run.seconds), ("idle", run.pick(IDLE_SECONDS, run.seconds))):
        with run.strata() as cluster:
            enable(cluster)
            cluster.wait_until_quiet()
            part[kind] = measure(cluster, "txn", kind, WATCHERS, seconds)
    return part
