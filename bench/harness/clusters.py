"""Clusters of real processes for the benchmark: StrataKV's and etcd's.

Each is three processes on ports of its own, in a folder of its own, with default settings
except where a part of the benchmark says otherwise. They end with the script.
"""
import contextlib
import ctypes
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from http.client import HTTPException

TOP = pathlib.Path(__file__).resolve().parents[2]
CACHE = pathlib.Path(os.environ.get("STRATA_CACHE", pathlib.Path.home() / ".cache/strata"))
FAILED_LOGS = CACHE / "failed-bench"
FAILED_CLUSTERS_MAX = 10
TARGET = os.environ.get("CARGO_TARGET_DIR", str(CACHE / "target"))
STRATA = os.environ.get("STRATA_BIN", f"{TARGET}/release/strata")
# Measures etcd, the no-op server and the bare engine.
STRATA_DEV = os.environ.get("TOOLS_BIN", f"{TARGET}/release/strata-dev")

HOST = "127.0.0.1"
NODES = 3
STRATA_PORT = 24790
# Settings with which regions do not split.
ONE_REGION = {"STRATA_STORE_REGION_SPLIT_SIZE": "0B", "STRATA_STORE_REGION_SPLIT_LOAD": "0"}
SMALL_CACHE = {"STRATA_STORAGE_BLOCK_CACHE_SIZE": "64MiB"}
ETCD_PORT = 24890
ETCD_PEER_PORT = 24990
KEYS = 100_000
VALUE_BYTES = 256
SMALL_VALUE_BYTES = 64
# Longest wait for a server to serve, in seconds.
READY = 60
# A cluster is quiet when its processes together use less of a core than this for a second.
QUIET_CORES = 0.15
# Longest wait for a quiet cluster, in seconds.
QUIET_WAIT = 60
# etcd refuses writes when its file reaches 2 GiB, which a long run of puts does.
ETCD_QUOTA_BYTES = 8 << 30

PR_SET_PDEATHSIG = 1
LIBC = ctypes.CDLL(None, use_errno=True)


def say(text):
    print(text, file=sys.stderr, flush=True)


def first_line(*words):
    """The first line that a command prints; empty if it fails."""
    out = subprocess.run(words, check=False, stdout=subprocess.PIPE, text=True, cwd=TOP).stdout
    return (out.splitlines() or [""])[0].strip()


def end_with_parent():
    """Between fork and exec: no server outlives this script."""
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def wait_for(what, ask, seconds=READY, pause=0.05):
    """Calls `ask` until it returns something true. After `seconds` it raises the last error."""
    until = time.monotonic() + seconds
    last = None
    while time.monotonic() < until:
        try:
            answer = ask()
            if answer:
                return answer
        except (OSError, ValueError, HTTPException, subprocess.CalledProcessError) as error:
            last = error
        time.sleep(pause)
    raise RuntimeError(f"waited {seconds} s for {what}; last: {last}")


def http(port, path, body=None, host=HOST):
    """Gets a page of a server, or posts a body; returns the answer's body."""
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(f"http://{host}:{port}{path}", data, timeout=2) as answer:
        return answer.read()


def strata(*words):
    """Runs a command and returns what it printed."""
    return subprocess.run([STRATA, *words], check=True, stdout=subprocess.PIPE,
                          stderr=subprocess.DEVNULL, text=True).stdout


def cpu_seconds(pid):
    """User and system time of a process."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def idle_cores(pids, seconds):
    """Share of a core that each process uses during the next seconds."""
    before = [cpu_seconds(pid) for pid in pids]
    time.sleep(seconds)
    return [(cpu_seconds(pid) - was) / seconds for pid, was in zip(pids, before)]


def resident_bytes(pid, field="VmRSS"):
    """Resident memory of a process; with VmHWM its peak."""
    for line in pathlib.Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    return 0


def forget_peak(pid):
    """Resets the peak of a process's resident memory (proc(5), clear_refs)."""
    pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")


class Cluster:
    """Three processes in a folder. Subclasses define how one is started, and which one leads."""

    name = ""
    port = 0
    # The command that runs a load on this kind of cluster.
    generator: tuple[str, ...] = (STRATA, "bench")
    node_count = NODES

    def __init__(self, folder, environment=None):
        self.folder = folder
        self.environment = os.environ | (environment or {})
        self.processes = {}

    def __enter__(self):
        # A node that does not start must not leave the others behind.
        with contextlib.ExitStack() as stack:
            stack.push(self)
            for node in range(1, self.node_count + 1):
                self.start(node)
            for node in range(1, self.node_count + 1):
                self.wait(node)
            stack.pop_all()
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def host(self, _node):
        return HOST

    def endpoint(self, node):
        return f"{self.host(node)}:{self.port + node - 1}"

    def endpoints(self):
        return ",".join(self.endpoint(node) for node in range(1, self.node_count + 1))

    def pids(self):
        """Process ids of the nodes that run."""
        return [process.pid for process in self.processes.values() if process.poll() is None]

    def start(self, node):
        with open(self.folder / f"{self.name}-{node}.out", "ab") as log:
            self.processes[node] = subprocess.Popen(
                self.words(node), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                env=self.environment, preexec_fn=end_with_parent)

    def wait(self, node):
        """Waits until a node serves."""
        def ask():
            if self.processes[node].poll() is not None:
                log = (self.folder / f"{self.name}-{node}.out").read_text(errors="replace")
                sys.exit(f"{self.name} node {node} ended:\n{log[-2000:]}")
            return self.serves(node)
        wait_for(f"{self.name} node {node} to serve", ask)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def wait_until_quiet(self):
        """Waits until compactions and other work in the background has ended, at most `QUIET_WAIT`
        seconds."""
        until = time.monotonic() + QUIET_WAIT
        while time.monotonic() < until:
            before = sum(cpu_seconds(pid) for pid in self.pids())
            time.sleep(1)
            if sum(cpu_seconds(pid) for pid in self.pids()) - before < QUIET_CORES:
                return

    def bench_words(self, kind, clients, seconds, *more, endpoints=None, **sizes):
        return bench_words(kind, seconds, "--endpoints", endpoints or self.endpoints(),
                           "--clients", str(clients), *more, generator=self.generator, **sizes)

    def bench(self, kind, clients, seconds, *more, **sizes):
        """Runs `strata bench` to its end and returns its row."""
        pids = ",".join(str(pid) for pid in self.pids())
        words = self.bench_words(kind, clients, seconds, "--server-pids", pids, *more, **sizes)
        return run_bench(words)[-1]

    def bench_median(self, *words, **more):
        """Runs `bench` three times and returns the row with the median rate. An error ends the script."""
        rows = [self.bench(*words, **more) for _ in range(3)]
        for row in rows:
            if row["failures"]:
                sys.exit(f"{row['failures']} calls of {row['kind']} failed: {row['first_error']}")
        return sorted(rows, key=lambda row: row["ops_per_second"])[1]

    def load_small_values(self, keys):
        self.bench("get", 1, 1, keys=keys, value_bytes=SMALL_VALUE_BYTES)
        self.wait_until_quiet()

    def get_small_values(self, keys, seconds, endpoints=None):
        return self.bench_median("get", 256, seconds, "--loaded", endpoints=endpoints, keys=keys,
                                 value_bytes=SMALL_VALUE_BYTES)


def bench_words(kind, seconds, *more, keys=KEYS, value_bytes=VALUE_BYTES, generator=(STRATA_DEV, "bench")):
    """The command line of a load. By default it is one of `strata-dev`, which needs no cluster."""
    return [*generator, kind, "--format", "json", "--seconds", str(seconds),
            "--keys", str(keys), "--value-size", str(value_bytes), *more]


def run_bench(words):
    """Runs `strata bench` to its end and returns its rows. An error ends the script."""
    done = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                          check=False)
    return read_rows(words, done.returncode, done.stdout, done.stderr)


def start_bench(words):
    """Starts `strata bench` in the background. `end_bench` returns its rows."""
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                            preexec_fn=end_with_parent)


def end_bench(load):
    """Waits for the end of a run that `start_bench` started, and returns its rows."""
    printed, errors = load.communicate()
    return read_rows(load.args, load.returncode, printed, errors)


def without_folders(words):
    """A command line without the folders of this machine, for the results."""
    return [pathlib.PurePath(word).name if word.startswith("/") else word for word in words]


def read_rows(words, code, printed, errors):
    if code != 0:
        sys.exit(f"{' '.join(words)}\nended with {code}: {errors.strip()[-500:]}")
    rows = [json.loads(line) for line in printed.splitlines() if line.strip()]
    for row in rows:
        if "command" in row:
            row["command"] = without_folders(row["command"])
        one_region = " one region" if row.get("single_region") else ""
        line = f"  {row['target']} {row['kind']} {row.get('clients', 1):>3} clients{one_region}: "
        line += f"{row['ops_per_second']:,.0f} a second"
        if "p99_us" in row:
            line += f"  p99 {row['p99_us'] / 1000:.1f} ms  {row['failures']} failures"
        say(line)
    return rows


class Strata(Cluster):
    name = "strata"
    port = STRATA_PORT

    def __init__(self, folder, regions=None, environment=None, program=STRATA):
        super().__init__(folder, environment)
        self.program = program
        self.flags = [] if regions is None else ["--regions", str(regions)]

    def words(self, node):
        members = ",".join(f"{i}={self.endpoint(i)}" for i in range(1, self.node_count + 1))
        return [self.program, "node", "--id", str(node), "--addr", self.endpoint(node),
                "--data-dir", str(self.folder / f"strata-{node}"), "--initial-cluster", members,
                *self.flags]

    def healthy(self, node):
        return http(self.port + node - 1, "/healthz") is not None

    def serves(self, node):
        if not self.healthy(node):
            return False
        return all(region["leader_store_id"] for region in self.regions())

    def regions(self):
        words = ("--endpoints", self.endpoints(), "--format", "json", "region", "list")
        regions = json.loads(strata(*words))
        for region in regions:
            region.setdefault("leader_store_id", (region.get("leader") or {}).get("store_id"))
        return regions

    def page(self, node, region_id):
        """The state of a node's replica of a region, `/debug/regions/ID`."""
        return json.loads(http(self.port + node - 1, f"/debug/regions/{region_id}"))

    def logged_seconds(self, node, line):
        """The seconds in the last line with this text in a node's log; None without such a line."""
        log = (self.folder / f"{self.name}-{node}.out").read_text(errors="replace")
        found = [one for one in log.splitlines() if f"{line}," in one or one.endswith(line)]
        seconds = found and re.search(r"seconds: ([0-9.]+)", found[-1])
        return float(seconds.group(1)) if seconds else None

    def leader(self):
        """The store that leads the first region, which holds the keys of `--single-region`."""
        return self.regions()[0]["leader_store_id"]


class Etcd(Cluster):
    name = "etcd"
    port = ETCD_PORT
    generator = (STRATA_DEV, "bench", "etcd")

    def __init__(self, folder, binary):
        super().__init__(folder)
        self.binary = binary

    def words(self, node):
        def peer(i):
            return f"http://{HOST}:{ETCD_PEER_PORT + i - 1}"
        client = f"http://{self.endpoint(node)}"
        members = ",".join(f"n{i}={peer(i)}" for i in range(1, NODES + 1))
        return [self.binary, "--name", f"n{node}", "--data-dir", str(self.folder / f"etcd-{node}"),
                "--listen-client-urls", client, "--advertise-client-urls", client,
                "--listen-peer-urls", peer(node), "--initial-advertise-peer-urls", peer(node),
                "--initial-cluster", members, "--initial-cluster-token", "strata-bench",
                "--quota-backend-bytes", str(ETCD_QUOTA_BYTES), "--log-level", "error"]

    def status(self, node):
        return json.loads(http(self.port + node - 1, "/v3/maintenance/status", {}))

    def serves(self, node):
        return json.loads(http(self.port + node - 1, "/health"))["health"] in ("true", True)

    def leader(self):
        for node in range(1, NODES + 1):
            status = self.status(node)
            if status["leader"] == status["header"]["member_id"]:
                return node
        return None


def prune_failed_logs() -> None:
    """Removes the logs of all but the latest failed clusters."""
    by_age = sorted(FAILED_LOGS.glob("cluster-*"), key=lambda path: path.stat().st_mtime)
    for directory in by_age[:-FAILED_CLUSTERS_MAX]:
        shutil.rmtree(directory, ignore_errors=True)


@contextlib.contextmanager
def fresh(parent, make):
    """A cluster that `make` starts in a new folder, which is removed at the end. After a
    failure, its logs are kept in `FAILED_LOGS`."""
    folder = pathlib.Path(tempfile.mkdtemp(prefix="cluster-", dir=parent))
    try:
        with make(folder) as cluster:
            yield cluster
    except (Exception, SystemExit):
        kept = FAILED_LOGS / folder.name
        kept.mkdir(parents=True)
        for log in folder.glob("*.out"):
            shutil.move(log, kept)
        say(f"the logs of the nodes are in {kept}")
        prune_failed_logs()
        raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)
