"""Times each feature through each interface, on little and on ten times as much data."""
import contextlib
import http.client
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from bench.harness.clusters import CACHE, HOST, TOP, Strata, cpu_seconds, say
from bench.harness.run import Run
from bench.report.markdown import table

VALUE_BYTES = 100
# One transaction deletes or reverts this share of the keys.
TRANSACTION_SHARE = 5
# Number of requests in each job that repeats one request.
CALLS = 300
PYTHON_JOBS = {
    "scan": "print(sum(1 for _ in db.scan('k/')))",
    "get": f"print(sum(db.get('k/1/0000001') is not None for _ in range({CALLS})))",
    "add": f"print(max(db.add('python/sum') for _ in range({CALLS})))",
}


class Features:
    """A cluster with one keyspace, and the times of the jobs that have run on it."""

    def __init__(self, cluster: Strata, keys: int) -> None:
        self.cluster, self.keys = cluster, keys
        self.connection = http.client.HTTPConnection(HOST, cluster.port)
        # The number of keys or calls of each job, its seconds, and the nodes' CPU seconds.
        self.results: dict[str, tuple[int, float, float]] = {}

    @contextlib.contextmanager
    def timed(self, name: str, count: int) -> Iterator[None]:
        def cpu() -> float:
            return sum(cpu_seconds(pid) for pid in self.cluster.pids())
        self.cluster.wait_until_quiet()
        began, before = time.monotonic(), cpu()
        yield
        self.results[name] = (count, time.monotonic() - began, cpu() - before)
        say(f"  {name}: {self.results[name][1]:.2f} s, and {self.results[name][2]:.2f} s of the nodes")

    def command(self, line: str, script: str = "") -> str:
        words = [self.cluster.program, "--endpoints", self.cluster.endpoints(), *line.split()]
        done = subprocess.run(words, input=script, capture_output=True, text=True, check=False,
                              cwd=self.cluster.folder)
        if done.returncode:
            sys.exit(f"strata {line}: {done.stderr}")
        return done.stdout

    def request(self, method: str, target: str, body: object = None, token: str = "") -> bytes:
        target += "&keyspace=shop" if "?" in target else "?keyspace=shop"
        self.connection.request(method, f"/api/{target}", None if body is None else json.dumps(body),
                                {"Authorization": f"Bearer {token}"} if token else {})
        response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            sys.exit(f"{method} {target}: {content!r}")
        return content

    def version(self) -> str:
        self.connection.close()
        return str(json.loads(self.request("GET", "txn?limit=1"))["version"])

    def expect(self, found: object, expected: object) -> None:
        if found != expected:
            sys.exit(f"got {found} instead of {expected}, after {[*self.results][-1:]}")

    def expect_keys(self, count: int, keyspace: str = "shop") -> None:
        self.expect(int(self.command(f"txn scan --keyspace {keyspace} --prefix k/ --count")), count)

    def job(self, name: str, count: int, line: str, script: str = "") -> str:
        with self.timed(name, count):
            return self.command(line, script)

    def calls(self, name: str, call: Callable[[int], object]) -> None:
        with self.timed(name, CALLS):
            self.connection.close()
            for number in range(CALLS):
                call(number)

    def load_and_copy(self) -> None:
        rng = random.Random(0)
        with open(self.cluster.folder / "rows.tsv", "w") as rows:
            for number in rng.sample(range(self.keys), self.keys):
                value = rng.randbytes(VALUE_BYTES // 2).hex()
                print(f"k/{number % TRANSACTION_SHARE}/{number:07}\t{value}", file=rows)
        self.command("cluster set http-api on")
        self.command("keyspace create shop")
        empty = self.version()
        self.job("`txn import`", self.keys, "txn import --keyspace shop rows.tsv")
        self.job("`backup create`", self.keys, "backup create --keyspace shop shop.backup")
        self.job("`backup restore`", self.keys, "backup restore shop.backup --keyspace shop --as copy")
        self.expect_keys(self.keys, "copy")
        until = self.version().partition("-")[0]
        line = f"txn watch --keyspace shop --prefix k/ --since {empty} --until {until}"
        self.expect(self.job("`txn watch --since`", self.keys, line).count('"put"'), self.keys)
        self.job("`kv import`", self.keys, "kv import --keyspace shop rows.tsv")

    def read(self) -> None:
        for kind in ("txn", "kv"):
            for verb in ("export -", f"scan --limit {self.keys}"):
                name = f"`{kind} {verb.split()[0]}`"
                printed = self.job(name, self.keys, f"{kind} {verb} --keyspace shop")
                self.expect(printed.count("\n"), self.keys)
            with self.timed(f"HTTP pages of `/{kind}`", self.keys):
                self.connection.close()
                query: str | None = "?limit=1000"
                count = 0
                while query:
                    # Parsing the items would take longer than serving them.
                    page = self.request("GET", kind + query.replace("keyspace=shop&", ""))
                    count += page.count(b'"key"')
                    query = json.loads(page.rpartition(b'"next":')[2].rstrip(b"}\n"))
            self.expect(count, self.keys)

    def change_and_undo(self) -> None:
        share = self.keys // TRANSACTION_SHARE
        delete, undo = "txn delete --keyspace shop --prefix k/0/", "undo --keyspace shop --yes"
        before = self.version()
        self.job("`txn delete --prefix`", share, delete)
        self.expect_keys(self.keys - share)
        self.job("`undo` of that deletion", share, f"{undo} --prefix k/0/ --to {before}")
        self.command(delete)
        self.job("`undo --only-deleted`", share, f"{undo} --prefix k/0/ --to {before} --only-deleted")
        self.command(delete)
        history = self.command("--format json txn history --keyspace shop --prefix k/0/ --limit 1")
        commit = json.loads(history)["items"][0]["version"]
        self.job("`undo --commit`", share, f"{undo} --prefix k/0/ --commit {commit}")
        self.expect_keys(self.keys)
        before = self.version()
        self.command("txn delete --keyspace shop k/1/0000001")
        self.job("`txn history` of all keys", self.keys, "txn history --keyspace shop")
        self.job("`undo` of one key among all", self.keys, f"{undo} --to {before}")
        self.expect_keys(self.keys)
        script = "".join(f"put s/{number:07} {'v' * VALUE_BYTES}\n" for number in range(share // 2))
        self.job("a script of puts", share // 2, "txn --keyspace shop", script)

    def single_calls(self) -> None:
        def lock(number: int) -> None:
            held = json.loads(self.request("POST", "lock/job", {"owner": str(number), "ttl": 15}))
            self.request("DELETE", f"lock/job?token={held['token']}")

        def write(name: str, item: Callable[[int], Any]) -> Callable[[int], object]:
            return lambda number: self.request("POST", "txn", {name: [item(number)]})

        self.calls("HTTP get", lambda _: self.request("GET", "txn/k/1/0000001"))
        self.command("user add shop")
        token = self.command("token create shop").strip()
        self.calls("HTTP get with a token", lambda _: self.request("GET", "txn/k/1/0000001", token=token))
        self.calls("HTTP put", write("put", lambda number: {"key": f"p/{number}", "value": ""}))
        self.calls("HTTP put with a TTL",
                   write("put", lambda number: {"key": f"e/{number}", "value": "", "ttl": 5}))
        self.calls("HTTP add", write("add", lambda _: {"key": "sum", "by": 1}))
        self.expect(int(self.request("GET", "txn/sum")), CALLS)
        self.calls("HTTP lock and release", lock)
        self.calls("the page of a folder", lambda _: self.request("GET", "browse?prefix=k/"))
        self.calls("the page of a key", lambda _: self.request("GET", "browse?key=k/1/0000001"))

    def python(self) -> None:
        subprocess.run([TOP / "scripts/test-tools.sh", "urllib3"], check=True)
        paths = [TOP / "clients/python/src", CACHE / "python-client/lib"]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
        connect = f"db = stratakv.connect('http://{self.cluster.endpoint(1)}', keyspace='shop')"
        for name, code in PYTHON_JOBS.items():
            count = self.keys if name == "scan" else CALLS
            with self.timed(f"Python's `{name}`, with its start", count):
                words = [sys.executable, "-B", "-c", f"import stratakv; {connect}; {code}"]
                self.expect(int(subprocess.check_output(words, env=environment)), count)


def features(run: Run) -> list[str]:
    sizes, results = run.pick((50_000, 500_000), (5_000, 50_000)), []
    for keys in sizes:
        with run.strata() as cluster:
            jobs = Features(cluster, keys)
            for step in (jobs.load_and_copy, jobs.read, jobs.change_and_undo, jobs.single_calls,
                         jobs.python):
                step()
            results.append(jobs.results)
    rows = []
    for name, (few, short, _) in results[0].items():
        many, long, cpu = results[1][name]
        rows.append([name, f"{few / short:,.0f}", f"{many / long:,.0f}", f"{long / short:.1f}",
                     f"{cpu / many * 1e6:,.1f}"])
    rates = [f"keys or calls per second, among {keys:,}" for keys in sizes]
    return table(["job", *rates, "times as long", "the nodes' CPU µs for each"], rows)
