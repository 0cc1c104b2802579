"""Runs all recipes behind a proxy, while the node that serves a watch fails.

Each test needs its own three plaintext nodes. It prints `nemesis kill|freeze|cut N` or
`nemesis heal`, and then waits for a line of input.
"""

import json
import random
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from http.client import HTTPResponse

import index
import job_queue
from bank import ACCOUNTS, Bank, Teller, check_total
from election import lead
from proxies import Http2, proxy
from strata_http import TRANSIENT, Api, ApiError, Json, put
from support import HANG_SECONDS, Client, equal, eventually
from transfer import transfer

PAYERS = ("http1", "http2")
FUNDS = 1_000_000
STEPS_PER_PHASE = 2
# What a read from the failed node returns.
SYMPTOMS = {"kill": "ConnectionRefusedError", "freeze": "TimeoutError", "cut": "'unavailable'"}


class Watching:
    """Follows the accounts with a watch, and records which node serves it.

    The cache uses waiting reads instead, whose node is known only when they end.
    """

    def __init__(self, url: str) -> None:
        self.api = Api(url)
        self.node = ""
        self.position = {"snapshot": "true"}
        self.accounts: Json = {}

    def follow(self, stopping: threading.Event) -> None:
        while not stopping.wait(0.5):
            try:
                with self.api.open("GET", "watch", None, prefix="account-", **self.position) as stream:
                    self.node = "http://" + stream.headers["X-Upstream"].split()[-1]
                    self.read(stream, stopping)
            except ApiError as error:
                assert error.code in TRANSIENT, error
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
                self.accounts, self.position = dict(accounts), {"since": event["version"]}
            else:
                raise ApiError({"code": "unavailable"} if event["type"] == "stalled" else event)


class Recipes:
    """Repeats one step of each recipe in its own thread, and records what was acknowledged."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.bank = Bank(url, "bank/")
        self.http2 = Http2(url)
        self.watching = Watching(url)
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
        self.watcher = pool.submit(self.watching.follow, self.bank.stopping)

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
        recipes = Recipes(url)
        watching = recipes.watching
        threading.Thread(target=recipes.bank.watch, args=[Api(url)], daemon=True).start()
        recipes.start(pool)
        try:
            recipes.progress()
            for fault in SYMPTOMS:
                node = eventually(lambda: watching.node)
                nemesis(f"{fault} {api.urls.index(node) + 1}")
                eventually(partial(has_symptom, node, fault))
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
