"""The programs in examples/http, and the README's curl command."""

import json
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import IO, Any

import index
import job_queue
from contract import ROOT
from strata_http import Api, ApiError, Json, put
from support import HANG_SECONDS, RECIPES, Client, equal, eventually
from transfer import transfer


def command(api: Client, line: str) -> list[str]:
    name, *args = line.split()
    return [sys.executable, "-B", str(RECIPES / name), api.urls[0], *args]


def run(api: Client, line: str) -> list[str]:
    return subprocess.check_output(command(api, line), text=True).split()


@contextmanager
def running(api: Client, line: str) -> Iterator[IO[str]]:
    with subprocess.Popen(command(api, line), stdout=subprocess.PIPE, text=True) as process:
        timer = threading.Timer(HANG_SECONDS, process.kill)
        timer.start()
        try:
            assert process.stdout
            yield process.stdout
        finally:
            timer.cancel()
            process.kill()


class Lossy(Api):
    """Withholds the first write, or its response."""

    delivers = False
    lost: Json | None = None

    def call(self, method: str, path: str, body: Any = None, **query: str) -> Json:
        if self.lost or "put" not in body:
            response = super().call(method, path, body, **query)
            if self.lost and "get" in body:
                # The worst time to arrive is just after the read that decides the outcome.
                self.write(**self.lost)
            return response
        self.lost = body
        if self.delivers:
            self.write(**body)
        raise ApiError({"code": "unknown"})


def test_transfer_pays_once_whatever_is_lost(api: Client) -> None:
    a, b = (api.prefix + name for name in "ab")
    equal(run(api, f"transfer.py {api.prefix} {a} {b} 10"), ["paid"])
    for delivers in (True, False):
        lossy = Lossy(api.urls[0])
        lossy.delivers = delivers
        transfer(lossy, api.prefix, a, b, 10)
        assert lossy.lost
    equal(api.scan("txn", f"prefix={api.prefix}"), {a: "70", b: "130"})


class Repeating(Api):
    """Sends each write twice, as a proxy can. The first repetition may reach a busy node."""

    is_busy = False
    writes = 0

    def call(self, method: str, path: str, body: Any = None, **query: str) -> Json:
        if "put" in body:
            self.writes += 1
            Api(self.url.geturl()).write(**body)
            if self.is_busy and self.writes == 1:
                raise ApiError({"code": "unavailable"})
        return super().call(method, path, body, **query)


def test_transfer_pays_once_if_its_requests_are_repeated(api: Client) -> None:
    a, b = (api.prefix + name for name in "ab")
    for is_busy in (False, False, True):
        repeating = Repeating(api.urls[0])
        repeating.is_busy = is_busy
        transfer(repeating, api.prefix, a, b, 10)
    equal(api.scan("txn", f"prefix={api.prefix}"), {a: "70", b: "130"})


def test_index_finds_the_orders_of_one_snapshot_although_a_node_is_down(api: Client) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        client = Api(f"http://127.0.0.1:{refusing.getsockname()[1]},{api.urls[0]}")
        orders = [{"id": f"{number:03}", "customer": "a"} for number in range(101)]
        for order in orders:
            index.save(client, api.prefix, order)
        found = index.find(client, api.prefix, "a")
        first = next(found)
        run(api, f"index.py {api.prefix} save 100 a/b")
        equal([first, *found], orders)
        equal([*index.find(client, api.prefix, "a")], orders[:100])
    equal([run(api, f"index.py {api.prefix} find {name}") for name in ("a/b", "c")], [["100"], []])


def test_cache_follows_transactions_and_range_deletions(api: Client) -> None:
    a, b, c = (api.prefix + name for name in "abc")
    api.put(a)
    with running(api, f"cache.py {api.prefix}") as output:
        equal(json.loads(output.readline()), {a: "v"})
        api.txn(delete=[a], put=[put(b, 1), put(c, 2)])
        equal(json.loads(output.readline()), {b: "1", c: "2"})
        api.strata(f"txn delete-range --keyspace DEFAULT --prefix {b}")
        equal(json.loads(output.readline()), {c: "2"})


def test_cache_of_the_manual_follows_a_change(api: Client) -> None:
    manual = (ROOT / "docs/http-api.md").read_text()
    [code] = re.findall(r"```python\n(.*?)```", manual, re.DOTALL)
    code = code.replace("localhost:2379", api.urls[0].removeprefix("http://"))
    code = code.replace("config/", f"{api.prefix}&keyspace=DEFAULT")
    args = [sys.executable, "-uc", f"import http.client, json\n{code}"]
    with subprocess.Popen(args, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            equal(process.stdout.readline(), "[]\n")
            api.put(api.prefix)
            assert any(api.prefix in line for line in process.stdout)
        finally:
            process.kill()


def test_election_replaces_a_killed_leader(api: Client) -> None:
    tokens = []
    for address in ("first", "second"):
        with running(api, f"election.py {api.prefix}service {address}") as output:
            tokens.append(int(output.readline().split()[-1]))
            equal(api.get(f"lock/{api.prefix}service")["value"], address)
    assert tokens[0] < tokens[1], tokens


def test_registry_drops_a_killed_instance_and_its_key(api: Client) -> None:
    registry = f"registry.py {api.prefix}shop"

    with running(api.next_node(), registry) as lists, running(api, f"{registry} a:1"):
        with running(api, f"{registry} b:1"):
            assert "a:1 b:1\n" in lists
        assert "a:1\n" in lists
        # On a stalled machine, a live instance can be absent until it registers again.
        eventually(lambda: len(api.scan("txn", f"prefix={api.prefix}")) == 1)


def test_queue_runs_each_job_once_and_never_reads_a_deleted_one(api: Client) -> None:
    deleted: set[str] = set()

    class Observed(Api):
        def call(self, method: str, path: str, body: Any = None, **query: str) -> Json:
            equal((method, path), ("POST", "txn"))
            assert deleted.isdisjoint(body.get("get", [])), body
            deleted.update(body.get("delete", []))
            return super().call(method, path, body, **query)

    queue = api.prefix + "queue"
    jobs = [f"{number:02}" for number in range(12)]
    with running(api, f"job_queue.py {queue} push a {' '.join(jobs[:6])}") as output:
        run(api.next_node(), f"job_queue.py {queue} push b {' '.join(jobs[6:])}")
        output.read()
    done: list[str] = []
    for shard in [*range(job_queue.SHARDS)] * 2:
        job_queue.drain(Observed(api.urls[0]), f"{queue}/{shard}", done.append)
    equal((sorted(done), len(deleted)), (jobs, len(jobs)))
    run(api, f"job_queue.py {queue} push a last")
    equal(run(api, f"job_queue.py {queue} drain 0 1 2 3"), ["last"])


def test_readme_url_returns_what_it_shows(api: Client) -> None:
    readme = (ROOT / "README.md").read_text()
    [(target, shown)] = re.findall(r"\$ curl localhost:2379/api/(\S+).*\n(.*)", readme)
    api.strata("txn put alice 90")
    equal(replace(api, keyspace=None).get(target).decode(), shown)


def test_recipes_and_command_line_use_the_same_keys_by_default(api: Client) -> None:
    a, b = (api.prefix + name for name in "ab")
    subprocess.check_output(["env", "-u", "KEYSPACE", *command(api, f"transfer.py {a} {a} {b} 1")])
    equal(api.strata(f"txn get {b}"), "101\n")
