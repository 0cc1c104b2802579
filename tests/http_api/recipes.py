"""The programs in examples/http, and the README's curl command."""

import ast
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import IO

import index
import stratakv
from contract import ROOT
from support import HANG_SECONDS, PACKAGE_PATHS, RECIPES, Client, equal, eventually, put


def connect(urls: str | list[str], timeout: float = 5) -> stratakv.Database:
    return stratakv.connect(urls, keyspace="DEFAULT", timeout=timeout, retry_time=HANG_SECONDS)


def command(api: Client, line: str) -> list[str]:
    name, *args = line.split()
    settings = [f"PYTHONPATH={os.pathsep.join(PACKAGE_PATHS)}"]
    settings.append(f"STRATA_KEYSPACE={api.keyspace or ''}")
    return ["env", *settings, sys.executable, "-B", str(RECIPES / name), api.urls[0], *args]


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


def test_each_recipe_is_short(_: Client) -> None:
    lines = {file.name: len(file.read_text().splitlines()) for file in RECIPES.glob("*.py")}
    assert max(lines.values()) < 25, lines


def test_transfer_pays_once_per_id(api: Client) -> None:
    a, b = (api.prefix + name for name in "ab")
    for payment in "121":
        equal(run(api, f"transfer.py {api.prefix}{payment} {a} {b} 10"), ["paid"])
    equal(api.scan("txn", f"prefix={api.prefix}"), {a: "80", b: "120"})


def test_index_finds_the_orders_of_a_customer_although_a_node_is_down(api: Client) -> None:
    def save(name: str, customer: str) -> None:
        db.transact(lambda tx: index.save(tx, api.prefix, {"id": name, "customer": customer}))

    def find(customer: str) -> list[str]:
        orders = db.transact(lambda tx: index.find(tx, api.prefix, customer))
        return [order["id"] for order in orders]

    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        db = connect(f"http://127.0.0.1:{refusing.getsockname()[1]},{api.urls[0]}")
        for name in "1231":
            save(name, "a")
        save("2", "a/b")
        equal([find(customer) for customer in ("a", "a/b", "c")], [["1", "3"], ["2"], []])


def test_cache_follows_transactions_and_range_deletions(api: Client) -> None:
    a, b, c = (api.prefix + name for name in "abc")
    api.put(a)
    with running(api, f"cache.py {api.prefix}") as output:
        caches = map(ast.literal_eval, output)
        equal(next(caches), {a.encode(): b"v"})
        api.txn(delete=[a], put=[put(b, 1), put(c, 2)])
        equal(next(caches), {b.encode(): b"1", c.encode(): b"2"})
        api.strata(f"txn delete-range --keyspace DEFAULT --prefix {b}")
        equal(next(caches), {c.encode(): b"2"})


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


def test_queue_runs_the_jobs_that_are_due_and_keeps_the_others(api: Client) -> None:
    queue = f"job_queue.py {api.prefix}queue"
    for job in ("2 0", "0 0", "8 3600", "4 0"):
        run(api, f"{queue} {job}")
    equal(run(api, queue), ["0.5", "0.25"])
    left = api.scan("txn", f"prefix={api.prefix}queue/d")
    equal(sorted(left.values()), ["0", "8"])


def test_readme_url_returns_what_it_shows(api: Client) -> None:
    readme = (ROOT / "README.md").read_text()
    [(target, shown)] = re.findall(r"\$ curl localhost:2379/api/(\S+).*\n(.*)", readme)
    api.strata("txn put alice 90")
    equal(replace(api, keyspace=None).get(target).decode(), shown)


def test_recipes_and_command_line_use_the_same_keys_by_default(api: Client) -> None:
    a, b = (api.prefix + name for name in "ab")
    run(replace(api, keyspace=None), f"transfer.py {a} {a} {b} 1")
    equal(api.strata(f"txn get {b}"), "101\n")
