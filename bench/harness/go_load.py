"""Builds and runs the Go load generator in `../load`, and counts the servers' work meanwhile."""
import contextlib
import functools
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

from bench.harness.clusters import TARGET, TOP, Cluster, http, say

Row = dict[str, Any]

# The metrics that add up to each count. etcd syncs its log and, less often, its database.
METRICS = {
    "strata": {
        "syncs": ["strata_store_log_syncs_total"],
        "Raft entries": ["strata_store_proposals_total"],
        "Raft messages": ["strata_store_messages_sent_total"],
        "Raft frames": ["strata_transport_frames_total"],
        "Raft engine writes": ["strata_store_log_batches_total"],
        "data engine writes": ["strata_store_apply_batches_total"],
        "log bytes": ["strata_store_log_bytes_total"],
    },
    "etcd": {
        "syncs": ["etcd_disk_wal_fsync_duration_seconds_count",
                  "etcd_disk_backend_commit_duration_seconds_count"],
    },
}


@functools.cache
def program(package: str = "") -> str:
    path = f"{TARGET}/clients/{package or 'load'}-bench"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", path, f"./{package}"], check=True,
                   cwd=TOP / "bench/load", stdin=subprocess.DEVNULL,
                   env=os.environ | {"GOCACHE": f"{TARGET}/clients/go/cache"})
    return path


def context_switches(pid: int) -> dict[str, int]:
    """The switches of each thread. The kernel forgets those of a thread that has ended."""
    found = {}
    for thread in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            counts = re.findall(r"ctxt_switches:\s+(\d+)", (thread / "status").read_text())
            found[thread.name] = sum(map(int, counts))
    return found


def counters(cluster: Cluster, node: int) -> Counter[tuple[str, str]]:
    """The counters of a node, by name and by the metric or thread that they come from."""
    pid = cluster.processes[node].pid
    page = http(cluster.port + node - 1, "/metrics").decode()
    values = dict(re.findall(r"^(\w+) (\S+)$", page, re.MULTILINE))
    found = Counter({(name, metric): int(float(values[metric]))
                     for name, metrics in METRICS[cluster.name].items() for metric in metrics})
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    for name, ticks in (("user CPU us", fields[11]), ("kernel CPU us", fields[12])):
        found[name, ""] = int(ticks) * 1_000_000 // os.sysconf("SC_CLK_TCK")
    for thread, switches in context_switches(pid).items():
        found["context switches", thread] = switches
    return found


@contextlib.contextmanager
def system_calls(pids: list[int], totals: Counter[str]) -> Iterator[None]:
    """Adds the system calls of the processes to `totals`, if `perf` exists and may count them."""
    if shutil.which("perf") is None:
        yield
        return
    words = ["perf", "stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", ",".join(map(str, pids)),
             "--", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                          stderr=subprocess.PIPE, text=True) as perf:
        assert perf.stdout
        # It counts from the command's first line until the command's input is closed.
        perf.stdout.readline()
        yield
        if count := re.search(r"^(\d+),", perf.communicate()[1], re.MULTILINE):
            totals["system calls"] = int(count[1])


def measure(cluster: Cluster, kind: str, clients: int, seconds: int, endpoints: str, *more: str) -> Row:
    """Runs one load. `counts` in its row is the work of all nodes per operation, and `nodes` is the
    total work of each. An error or an incorrect response ends the script."""
    flags = ["-target", cluster.name, "-endpoints", endpoints, "-kind", kind,
             "-clients", str(clients), "-seconds", str(seconds), *more]
    totals: Counter[str] = Counter()
    with subprocess.Popen([program(), *flags], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                          text=True) as load:
        assert load.stdin and load.stdout
        if load.stdout.readline() != "ready\n":
            sys.exit(f"the load did not start: {' '.join(flags)}")
        with system_calls(cluster.pids(), totals):
            before = {node: counters(cluster, node) for node in cluster.processes}
            print(file=load.stdin, flush=True)
            printed = load.stdout.readline()
            grown = [counters(cluster, node) - earlier for node, earlier in before.items()]
    if load.returncode != 0:
        sys.exit(f"the load failed: {' '.join(flags)}")
    nodes: list[Counter[str]] = [Counter() for _ in grown]
    for node, growth in zip(nodes, grown):
        for (name, _), count in growth.items():
            node[name] += count
        totals.update(node)
    row = json.loads(printed)
    totals.update({"conflicts": row.pop("conflicts"), "one-phase commits": row.pop("one_phase_commits")})
    say(f"  {cluster.name} {kind} {clients:>3} clients: {row['ops_per_second']:,.0f} a second")
    return row | {"command": ["load", *flags], "nodes": nodes,
                  "counts": {name: count / row["operations"] for name, count in totals.items()}}
