"""Trains the instrumented binary of `make release`: `STRATA_BIN=FILE python3 -m bench.training`.

The compilers treat code that never ran as rare, and may make it slower. So the training runs what
users run, and fails unless the nodes' metrics confirm each kind of work. A load repeats until it has
done a fixed amount, so a slow machine only takes longer. Time limits only detect hangs.
"""
import contextlib
import json
import os
import pathlib
import random
import re
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator

from bench.harness.clusters import (
    HOST,
    NODES,
    Strata,
    end_with_parent,
    fresh,
    say,
    strata,
    wait_for,
)
from bench.harness.go_load import program
from bench.harness.run import prepared

HANG_SECONDS = 600
TURN_SECONDS = 2
# A busy machine can make a request time out, which ends a load. A defect ends every attempt.
ATTEMPTS = 3
# Linux gives outgoing connections higher ports, so none takes that of a node during its restart.
PORTS = range(10_000, 20_000)
MIB = 1 << 20
LOG_ENTRIES = 2048
# With these sizes, little data is enough for flushes, compactions, cache misses, splits and snapshots.
SETTINGS = {
    "STRATA_STORAGE_WRITE_BUFFER_SIZE": "4MiB",
    "STRATA_STORAGE_BLOCK_CACHE_SIZE": "32MiB",
    "STRATA_STORE_REGION_SPLIT_SIZE": "48MiB",
    "STRATA_RAFT_LOG_GC_COUNT_LIMIT": str(LOG_ENTRIES),
    # The machine's speed must cause neither splits nor elections.
    "STRATA_STORE_REGION_SPLIT_LOAD": "0",
    "STRATA_RAFT_ELECTION_TICKS": "40",
}


def free_ports() -> int:
    """Returns the first of a free port for each node."""
    for first in random.sample(PORTS, 100):
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for port in range(first, first + NODES):
                stack.enter_context(socket.socket()).bind((HOST, port))
            return first
    sys.exit("found no free ports")


class Trainee(Strata):
    """A cluster on free ports, whose nodes must exit normally: only then do they write a profile."""

    def __init__(self, folder: pathlib.Path) -> None:
        super().__init__(folder, environment=SETTINGS)
        self.port = free_ports()
        self.tls: ssl.SSLContext | None = None

    def get(self, node: int, path: str) -> str:
        url = f"{'https' if self.tls else 'http'}://{self.endpoint(node)}{path}"
        with urllib.request.urlopen(url, timeout=HANG_SECONDS, context=self.tls) as response:
            return str(response.read().decode())

    def wait(self, node: int) -> None:
        def is_ready() -> bool:
            if self.processes[node].poll() is not None:
                sys.exit(f"node {node} has exited")
            self.get(node, "/readyz")
            return True
        wait_for(f"node {node} to serve", is_ready, HANG_SECONDS, pause=0.2)

    def stop(self, *nodes: int) -> None:
        for node in nodes:
            self.processes[node].terminate()
        for node in nodes:
            if code := self.processes[node].wait(HANG_SECONDS):
                sys.exit(f"node {node} exited with {code}, so its profile may be missing")

    def total(self, metric: str, *labels: str) -> float:
        """The sum of a metric over the running nodes, and over its series that have these labels."""
        pages = [self.get(node, "/metrics") for node, process in self.processes.items()
                 if process.poll() is None]
        series = re.findall(rf"^{metric}(\{{.*\}})? (\S+)$", "\n".join(pages), re.MULTILINE)
        return sum(float(value) for found, value in series if all(one in found for one in labels))

    @contextlib.contextmanager
    def raising(self, metric: str, *labels: str) -> Iterator[None]:
        """Fails unless the metric rises during the block, or as a result of it."""
        before = self.total(metric, *labels)
        yield
        name = " ".join((metric, *labels))
        wait_for(f"{name} to rise", lambda: self.total(metric, *labels) > before, HANG_SECONDS, 0.5)
        say(f"  confirmed: {name}")

    @contextlib.contextmanager
    def serving(self, *calls: str) -> Iterator[None]:
        """Fails unless the nodes serve each of these calls during the block."""
        with contextlib.ExitStack() as stack:
            for call in calls:
                stack.enter_context(self.raising(
                    "strata_request_duration_seconds_count", f'call="{call}"', 'outcome="served"'))
            yield

    def go(self, kind: str, clients: int, operations: int, *flags: str) -> None:
        """Runs a load of client-go, which sends its calls in batches."""
        repeat(f"client-go {kind}", operations, lambda row: row["operations"],
               [program(), "-endpoints", self.endpoints(), "-kind", kind, "-clients", str(clients),
                "-seconds", str(TURN_SECONDS), *flags])

    def http(self, target: str, kind: str, clients: int, operations: int, *flags: str) -> None:
        with self.raising("strata_http_api_responses_total"):
            repeat(f"HTTP {target} {kind}", operations, lambda row: row["ops_per_second"] * TURN_SECONDS,
                   [program("http"), "-endpoints", self.endpoints(), "-target", target, "-kind", kind,
                    "-clients", str(clients), "-time", f"{TURN_SECONDS}s", *flags])

    def rust(self, kind: str, clients: int, operations: int, *flags: str, **sizes: int) -> None:
        """Runs a load of `strata bench`."""
        repeat(f"strata bench {kind}", operations, lambda row: row["operations"],
               self.bench_words(kind, clients, TURN_SECONDS, *flags, **({"keys": 5000} | sizes)))

    def dataset(self, variant: str, value_bytes: int, size: int, reads: int) -> None:
        """Writes a dataset, and then gets and scans it."""
        flags = ("-variant", variant, "-value-bytes", str(value_bytes), "-bytes", str(size))
        # A load has a time limit, so each writes only a part.
        parts = max(1, size // (8 * MIB))
        for part in range(parts):
            self.go("fill", 8, 1, *flags, "-parts", str(parts), "-part", str(part))
        self.go("read", 64, reads, *flags)
        self.go("scan", 16, reads // 8, *flags)


def repeat(name: str, wanted: int, count: Callable[[dict[str, float]], float], words: list[str]) -> None:
    """Runs a load until it has made the wanted number of operations."""
    done, failures = 0.0, 0
    while done < wanted:
        # The load of client-go waits for a line before it starts.
        load = subprocess.run(words, input="\n", capture_output=True, text=True, check=False,
                              preexec_fn=end_with_parent)
        operations = 0 if load.returncode else count(json.loads(load.stdout.splitlines()[-1]))
        done += operations
        failures = 0 if operations else failures + 1
        if failures:
            say(f"  {name} failed: {load.stderr.strip()[-500:]}")
        if failures == ATTEMPTS:
            sys.exit(f"the load failed {ATTEMPTS} times: {' '.join(words)}")
    say(f"  {name}: {done:,.0f} operations")


def raw_keys(cluster: Trainee) -> None:
    with cluster.serving("raw_put"):
        cluster.go("uniform", 1, 500, "-value-bytes", "256")
        cluster.go("zipfian", 256, 30_000, "-value-bytes", "256")
    with (cluster.raising("strata_engine_written_bytes_total", 'engine="kv"', 'reason="compaction"'),
          cluster.serving("raw_batch_put", "raw_get", "raw_scan")):
        cluster.dataset("compressible", 256, 48 * MIB, 60_000)
    with cluster.serving("raw_batch_get"):
        cluster.rust("batch-get", 16, 1000)


def large_values(cluster: Trainee) -> None:
    with cluster.serving("raw_batch_put", "raw_get"):
        cluster.dataset("overwriting", 4096, 64 * MIB, 10_000)
        cluster.dataset("ascending", 256 * 1024, 32 * MIB, 200)
    if not any(cluster.folder.glob("strata-*/**/*.blob")):
        sys.exit("no large value has reached a blob file")


def snapshots(cluster: Trainee) -> None:
    """Stops a follower until the log that it lacks is compacted, and restarts it."""
    def first_region(field: str) -> int:
        return int(wait_for("the regions", cluster.regions, HANG_SECONDS)[0][field] or 0)

    follower = first_region("leader_store_id") % NODES + 1
    others = [node for node in cluster.processes if node != follower]

    def index(node: int, name: str) -> int:
        path = f"/debug/regions/{region_id}"
        return int(json.loads(wait_for(path, lambda: cluster.get(node, path), HANG_SECONDS))[name])

    def is_compacted() -> bool:
        return all(index(node, "truncated_index") > missing for node in others)

    cluster.stop(follower)
    region_id = missing = 0
    # The region may have grown enough to split meanwhile. The loads then write to a new first region.
    while region_id != (first := first_region("region_id")):
        region_id = first
        cluster.rust("put", 4, 100, "--single-region")
        missing = max(index(node, "applied_index") for node in others)
        # Single puts, so that each is an entry of the log. Twice the limit, in case the follower seems live.
        cluster.rust("put", 1, 2 * LOG_ENTRIES + 100, "--single-region")
    wait_for("the log to be compacted", is_compacted, HANG_SECONDS, 0.5)
    with cluster.raising("strata_snapshots_received_total"):
        cluster.start(follower)
        cluster.wait(follower)
    wait_for("the follower to catch up", lambda: index(follower, "applied_index") > missing, HANG_SECONDS)


def transactions(cluster: Trainee) -> None:
    with cluster.raising("strata_txn_prewrites_total", 'mode="one_phase"'):
        cluster.go("create", 8, 3000)
    with cluster.raising("strata_txn_prewrites_total", 'mode="async"'), cluster.serving("kv_commit"):
        cluster.go("optimistic", 64, 5000)
    with cluster.serving("kv_pessimistic_lock"):
        cluster.go("pessimistic", 64, 5000)
    with cluster.raising("strata_txn_lock_waits_total"):
        cluster.go("contended", 16, 1000)
    with cluster.serving("kv_batch_get", "kv_scan"):
        cluster.dataset("transactional", 512, 24 * MIB, 30_000)
    with cluster.serving("kv_get"):
        cluster.rust("txn-get", 64, 30_000)


def http_api(cluster: Trainee) -> None:
    def enable() -> bool:
        strata("--endpoints", cluster.endpoints(), "cluster", "set", "http-api", "on")
        return all(cluster.get(node, "/api/txn?keyspace=DEFAULT") for node in cluster.processes)

    wait_for("the HTTP API", enable, HANG_SECONDS)
    for target in ("kv", "txn"):
        for kind, operations in (("get", 10_000), ("put", 3000), ("cas", 2000)):
            cluster.http(target, kind, 32, operations)
    cluster.http("kv", "add", 16, 1000)
    cluster.http("txn", "lock", 4, 50)
    # The load fails unless each watcher receives each commit.
    with cluster.raising("strata_feed_journal_requests_total"):
        cluster.http("txn", "watch", 32, 1000, "-interval", "20ms")


def restart_with_tls(cluster: Trainee) -> None:
    def credentials(name: str) -> dict[str, str]:
        files = {"CA": "ca.pem", "CERT": f"{name}.pem", "KEY": f"{name}.key"}
        return {f"STRATA_SECURITY_{key}_PATH": str(cluster.folder / file) for key, file in files.items()}

    for words in (["ca"], ["node", "node", "--host", HOST], ["user", "admin"]):
        strata("cert", *words, "--dir", str(cluster.folder))
    cluster.rust("get", 64, 1)
    cluster.stop(*cluster.processes)
    cluster.environment |= credentials("node")
    os.environ.update(credentials("admin"))
    cluster.tls = ssl.create_default_context(cafile=cluster.folder / "ca.pem")
    cluster.tls.load_cert_chain(cluster.folder / "admin.pem", cluster.folder / "admin.key")
    for node in cluster.processes:
        cluster.start(node)
    for node in cluster.processes:
        cluster.wait(node)
    # These nodes accept only TLS. The gets verify values from before the restart.
    with cluster.serving("raw_get", "raw_put", "kv_prewrite"):
        cluster.rust("get", 64, 30_000, "--loaded")
        cluster.rust("put", 64, 10_000)
        cluster.rust("transfer", 16, 1000)


def main() -> None:
    program()
    program("http")
    # The caller's settings could direct the loads to another cluster, or through a proxy.
    for name in list(os.environ):
        if name.startswith("STRATA_") or name.lower().endswith("_proxy"):
            del os.environ[name]
    # Two clusters, because a cluster's keys of API v1 are either raw or transactional.
    with prepared(TURN_SECONDS, quick=False, needs_etcd=False) as run:
        for parts in ((transactions, http_api), (raw_keys, large_values, snapshots, restart_with_tls)):
            with fresh(run.folder, Trainee) as cluster:
                for part in parts:
                    say(f"training: {part.__name__}")
                    part(cluster)
                cluster.stop(*cluster.processes)


if __name__ == "__main__":
    main()
