"""Runs all recipes behind a proxy, while the node that serves the cache's watch fails.

Each test needs its own three plaintext nodes. It prints `nemesis kill|freeze|cut N` or
`nemesis heal`, and then waits for a line of input.
"""

import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.client import HTTPResponse
from typing import Any

import index
import job_queue
from bank import ACCOUNTS, Bank, Teller
from election import lead
from proxies import Http2, proxy
from strata_http import Api, ApiError, Json, put
from support import HANG_SECONDS, Client, equal, eventually
from transfer import transfer

PAYERS = ("http1", "http2")
FUNDS = 1_000_000
STEPS_PER_PHASE = 2
# What a read from the failed node returns.
SYMPTOMS = {"kill": "ConnectionRefusedError", "freeze": "TimeoutError", "cut": "'unavailable'"}


class Watching(Api):
    """Records which node serves its watch."""

    node = ""

    @contextmanager
    def open(self, method: str, path: str, body: Any, **query: str) -> Iterator[HTTPResponse]:
        with super().open(method, path, body, **query) as response:
            self.node = "http://" + response.headers["X-Upstream"].split()[-1]
            try:
                yield response
            finally:
                self.node = ""


class Recipes:
    """Repeats one step of each recipe in its own thread, and records what was acknowledged."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.bank = Bank(url, "bank/")
        self.http2 = Http2(url)
        self.steps: Counter[str] = Counter()
        self.workers: dict[str, Future[None]] = {}
        self.jobs: list[str] = []
        self.tokens: set[int] = set()
        self.fences = lead(Api(url), "service")

    def start(self, pool: ThreadPoolExecutor) -> None:
        def repeat(name: str, step: Callable[[], None]) -> None:
            while not self.bank.stopping.wait(0.5):
                step()
                self.steps[name] += 1

        steps: dict[str, Callable[[], None]] = {
            "http1": partial(transfer, Api(self.url), "1", "http1/payer", "http1/payee", 1),
            "http2": partial(transfer, self.http2, "2", "http2/payer", "http2/payee", 1),
            "teller1": partial(self.contend, "1"),
            "teller2": partial(self.contend, "2"),
            "queue": self.push_and_drain,
            "index": self.move_order,
            "election": self.write_as_leader,
        }
        self.workers = {name: pool.submit(repeat, name, step) for name, step in steps.items()}

    def contend(self, name: str) -> None:
        self.bank.transfer(Teller(self.url), name, random.sample(ACCOUNTS[:5], 2))

    def push_and_drain(self) -> None:
        job_queue.push(Api(self.url), "queue", "producer", str(self.steps["queue"]))
        self.drain(self.steps["queue"] % job_queue.SHARDS)

    def drain(self, shard: int) -> None:
        job_queue.drain(Api(self.url), f"queue/{shard}", self.jobs.append)

    def move_order(self) -> None:
        api, number = Http2(self.url), self.steps["index"]
        order = {"id": "1", "customer": f"../{number}"}
        index.save(api, "shop", order)
        equal([*index.find(api, "shop", order["customer"])], [order])

    def write_as_leader(self) -> None:
        """A rival takes over after every third step, and the old fence must then fail."""
        api = Api(self.url)
        fence = next(self.fences)
        if self.steps["election"] % 3 == 2:
            self.fences = lead(Api(self.url), "service")
            old, fence = fence, next(self.fences)
            assert int(old["token"]) < int(fence["token"]), (old, fence)
            assert not api.write(check=[old], put=[put("service/leader", "deposed")])
        if api.write(check=[fence], put=[put("service/leader", fence["token"])]):
            equal(api.get("service/leader")[0]["value"], fence["token"])
            self.tokens.add(fence["token"])

    def count(self, name: str) -> int:
        equal(self.bank.watch_error, None)
        for worker in self.workers.values():
            if worker.done():
                worker.result()
        return self.steps[name]

    def progress(self) -> None:
        """Waits until each recipe has run a whole step, and the cache has a new transfer."""
        before, receipts = self.steps.copy(), len(self.bank.receipts)
        for name in self.workers:
            for step in range(STEPS_PER_PHASE):
                eventually(partial(self.count, name), (before[name] + step).__lt__)
        # Each teller may have had one more transfer in flight.
        eventually(lambda: transfers(self.bank.cache), lambda count: count > receipts + 2)

    def check(self, api: Client) -> None:
        self.bank.check(api)
        equal(transfers(self.bank.cache), len(self.bank.receipts))
        for name in PAYERS:
            paid = self.steps[name]
            expected = {f"{name}/payer": str(FUNDS - paid), f"{name}/payee": str(100 + paid)}
            equal(api.scan("txn", f"prefix={name}/"), expected)
        for shard in range(job_queue.SHARDS):
            self.drain(shard)
        equal(sorted(map(int, self.jobs)), [*range(self.steps["queue"])])
        equal(len(api.scan("txn", "prefix=shop/by-customer/")), 1)
        assert self.http2.compressed and len(self.tokens) > 1, (self.http2.compressed, self.tokens)


def transfers(accounts: Json) -> int:
    return sum(int(value.split()[1]) for value in accounts.values()) // 2


def nemesis(request: str) -> None:
    # One write, because the proxy logs to the same file.
    print(f"nemesis {request}\n", end="", flush=True)
    input()


def has_symptom(node: str, fault: str) -> bool:
    try:
        Api(node, timeout=2 if fault == "freeze" else HANG_SECONDS).call("GET", "txn", limit="1")
    except ApiError as error:
        return SYMPTOMS[fault] in str(error)
    return False


def check(name: str, api: Client) -> None:
    funds = [put(f"{name}/payer", FUNDS) for name in PAYERS]
    funds += [put(account, "100 0") for account in ACCOUNTS]
    Api(api.urls[0]).write(check=[{"key": ACCOUNTS[0], "version": None}], put=funds)
    with proxy(name, api.urls) as url, ThreadPoolExecutor(16) as pool:
        recipes, watching = Recipes(url), Watching(url)
        threading.Thread(target=recipes.bank.watch, args=[watching], daemon=True).start()
        recipes.start(pool)
        try:
            recipes.progress()
            for fault in SYMPTOMS:
                node = eventually(lambda: watching.node)
                nemesis(f"{fault} {api.urls.index(node) + 1}")
                eventually(partial(has_symptom, node, fault))
                recipes.progress()
                assert watching.node != node, "the failed node still serves the watch"
                nemesis("heal")
                recipes.progress()
        finally:
            recipes.bank.stopping.set()
        for worker in recipes.workers.values():
            worker.result()
        recipes.check(api)
    print(f"nemesis end after {dict(recipes.steps)}", flush=True)


def test_recipes_survive_faults_behind_nginx(api: Client) -> None:
    check("nginx", api)


def test_recipes_survive_faults_behind_haproxy(api: Client) -> None:
    check("haproxy", api)
