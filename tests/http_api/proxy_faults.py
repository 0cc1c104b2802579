"""Runs the Python package and its recipes behind a proxy, while the node that serves a watch fails.

Each test needs its own three plaintext nodes. It prints `nemesis kill|freeze|cut N` or
`nemesis heal`, and then waits for a line of input.
"""

import json
import random
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from http.client import HTTPException, HTTPResponse

import index
from bank import ACCOUNTS, Bank, check_total
from proxies import PROXY_TIMEOUT, Http2, proxy
from recipes import connect
from stratakv import Database, LockLost, Queue
from support import HANG_SECONDS, Client, Json, equal, eventually, put
from transfer import transfer

PAYERS = ("http1", "http2")
FUNDS = 1_000_000
STEPS_PER_PHASE = 2
# What a read from the failed node returns.
SYMPTOMS = {"kill": "ConnectionRefusedError", "freeze": "TimeoutError", "cut": "unavailable"}


class Watching:
    """Follows the accounts with a watch, and records which node serves it.

    The cache's watch does not reveal its node.
    """

    def __init__(self, url: str) -> None:
        self.api = Client([url], "")
        self.node = ""
        self.position = "snapshot=true"
        self.accounts: Json = {}

    def follow(self, stopping: threading.Event) -> None:
        while not stopping.wait(0.5):
            with suppress(OSError, HTTPException), closing(self.api.connect()) as connection:
                connection.request("GET", self.api.path(f"watch?prefix=account-&{self.position}"))
                stream = connection.getresponse()
                assert stream.status in (200, 502, 503, 504), stream.read()
                if stream.status == 200:
                    self.node = "http://" + stream.headers["X-Upstream"].split()[-1]
                    self.read(stream, stopping)
            self.node = ""

    def read(self, stream: HTTPResponse, stopping: threading.Event) -> None:
        accounts = dict(self.accounts)
        while not stopping.is_set() and (line := stream.readline()).endswith(b"\n"):
            event = json.loads(line)
            if event["type"] == "put":
                # Each transfer raises the account's count, so no change is lost or repeated.
                if before := accounts.get(event["key"]):
                    equal(int(event["value"].split()[1]), int(before.split()[1]) + 1)
                accounts[event["key"]] = event["value"]
            elif event["type"] == "resolved":
                check_total(accounts)
                self.accounts, self.position = dict(accounts), f"since={event['version']}"
            else:
                equal(event.get("code", "unavailable"), "unavailable")
                return


class Recipes:
    """Repeats one step of each recipe in its own thread, and records what was acknowledged."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.bank = Bank(url, "bank/")
        self.http2 = Http2(url)
        self.watching = Watching(url)
        self.steps: Counter[str] = Counter()
        self.workers: dict[str, Future[None]] = {}
        self.db = connect(url, PROXY_TIMEOUT)
        self.queue = Queue(self.db, "queue", lease=3600)
        self.jobs: list[bytes] = []
        self.tokens: set[int] = set()

    def start(self, pool: ThreadPoolExecutor) -> None:
        def repeat(name: str, step: Callable[[], None]) -> None:
            while not self.bank.stopping.wait(0.5):
                step()
                self.steps[name] += 1

        steps: dict[str, Callable[[], None]] = {
            "http1": partial(pay, self.db, "http1"),
            "http2": partial(pay, self.http2.db, "http2"),
            "teller1": self.contend,
            "teller2": self.contend,
            "queue": self.push_and_drain,
            "index": self.move_order,
            "election": self.write_as_leader,
        }
        self.workers = {name: pool.submit(repeat, name, step) for name, step in steps.items()}
        self.watcher = pool.submit(self.watching.follow, self.bank.stopping)

    def contend(self) -> None:
        self.bank.transfer(self.db, random.sample(ACCOUNTS[:5], 2))

    def push_and_drain(self) -> None:
        self.queue.push(str(self.steps["queue"]))
        while job := self.queue.claim():
            self.jobs.append(job.value)
            assert self.queue.finish(job)

    def move_order(self) -> None:
        order = {"id": "1", "customer": f"../{self.steps['index']}"}
        self.http2.db.transact(lambda tx: index.save(tx, "shop", order))
        equal(self.http2.db.transact(lambda tx: index.find(tx, "shop", order["customer"])), [order])

    def write_as_leader(self) -> None:
        """Each step has a new token, and its fence must fail after the release."""
        with suppress(LockLost):
            with self.db.lock("service") as lock:
                assert lock.token > max(self.tokens, default=0)
                self.db.transact(lambda tx: tx.put("service/leader", str(lock.token)), lock=lock)
                self.tokens.add(lock.token)
            if self.db.get("service") is None:
                self.db.transact(lambda tx: tx.put("service/leader", "deposed"), lock=lock)
        assert self.db.get("service/leader") != b"deposed"

    def check_threads(self) -> None:
        equal(self.bank.watch_error, None)
        for worker in (*self.workers.values(), self.watcher):
            if worker.done():
                worker.result()

    def count(self, name: str) -> int:
        self.check_threads()
        return self.steps[name]

    def followed(self) -> int:
        """Returns the number of transfers that both the cache and the watch have."""
        self.check_threads()
        return min(transfers(self.bank.cache), transfers(self.watching.accounts))

    def progress(self) -> None:
        """Waits until each recipe has run a whole step, and the followers have a new transfer."""
        before, receipts = self.steps.copy(), len(self.bank.receipts)
        for name in self.workers:
            for step in range(STEPS_PER_PHASE):
                eventually(partial(self.count, name), (before[name] + step).__lt__)
        # Each teller may have had one more transfer in flight.
        eventually(self.followed, lambda count: count > receipts + 2)

    def check(self, api: Client) -> None:
        self.bank.check(api)
        equal(transfers(self.bank.cache), len(self.bank.receipts))
        for name in PAYERS:
            paid = self.steps[name]
            expected = {f"{name}/payer": str(FUNDS - paid), f"{name}/payee": str(100 + paid)}
            equal(api.scan("txn", f"prefix={name}/"), expected)
        equal(sorted(map(int, self.jobs)), [*range(self.steps["queue"])])
        equal(len(api.scan("txn", "prefix=shop/by-customer/")), 1)
        assert self.http2.compressed and len(self.tokens) > 1, (self.http2.compressed, self.tokens)


def pay(db: Database, name: str) -> None:
    db.transact(lambda tx: transfer(tx, f"{name}/payer", f"{name}/payee", 1))


def transfers(accounts: Json) -> int:
    return sum(int(value.split()[1]) for value in accounts.values()) // 2


def nemesis(request: str) -> None:
    # One write, because the proxy logs to the same file.
    print(f"nemesis {request}\n", end="", flush=True)
    input()


def has_symptom(api: Client, node: str, fault: str) -> bool:
    with closing(replace(api, urls=[node]).connect()) as connection:
        connection.timeout = 2 if fault == "freeze" else HANG_SECONDS
        try:
            connection.request("GET", api.path("txn?limit=1"))
            found = json.load(connection.getresponse()).get("code")
        except (OSError, HTTPException) as error:
            found = type(error).__name__
    return found == SYMPTOMS[fault]


def check(name: str, api: Client) -> None:
    funds = [put(f"{name}/payer", FUNDS) for name in PAYERS]
    funds += [put(account, "100 0") for account in ACCOUNTS]
    api.txn(put=funds)
    with proxy(name, api.urls) as url, ThreadPoolExecutor(16) as pool:
        recipes = Recipes(url)
        watching = recipes.watching
        threading.Thread(target=recipes.bank.watch, daemon=True).start()
        recipes.start(pool)
        try:
            recipes.progress()
            for fault in SYMPTOMS:
                node = eventually(lambda: watching.node)
                nemesis(f"{fault} {api.urls.index(node) + 1}")
                eventually(partial(has_symptom, api, node, fault))
                recipes.progress()
                assert eventually(lambda: watching.node) != node, "the failed node serves the watch"
                nemesis("heal")
                recipes.progress()
        finally:
            recipes.bank.stopping.set()
        for worker in (*recipes.workers.values(), recipes.watcher):
            worker.result()
        recipes.check(api)
    print(f"nemesis end after {dict(recipes.steps)}", flush=True)


def test_recipes_survive_faults_behind_nginx(api: Client) -> None:
    check("nginx", api)


def test_recipes_survive_faults_behind_haproxy(api: Client) -> None:
    check("haproxy", api)
