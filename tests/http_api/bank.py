"""Transfers money through HAProxy, between the accounts of clients/go/txn/bank.go.

Start that program first, as `bank v2`. This one prints `done` after each line of input:

    progress      waits for more transfers
    frozen N      settles a transaction that was sent to the Nth node, which must be frozen
    stop          checks the results, once the Go program has stopped
"""

import random
import socket
import subprocess
import tempfile
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

from cache import follow
from strata_http import Api, ApiError, Json, put, unchanged
from support import Client, equal, eventually
from transfer import commit

ACCOUNTS = [f"account-{number:02}" for number in range(40)]
TOTAL = 100 * len(ACCOUNTS)
TELLERS = 3
TRANSFERS_PER_STEP = 5
HAPROXY = """
global
    maxconn 100
listen strata
    bind fd@{listener}
    mode http
    balance roundrobin
    option httpchk GET /healthz
    option redispatch
    timeout connect 5s
    timeout client 30s
    timeout server 30s
    default-server check inter 1s fall 2 rise 1 on-marked-down shutdown-sessions
"""


@contextmanager
def haproxy(urls: list[str]) -> Iterator[str]:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        tempfile.NamedTemporaryFile("w") as file,
    ):
        file.write(HAPROXY.format(listener=listener.fileno()))
        for number, url in enumerate(urls):
            file.write(f"    server node{number} {urlsplit(url).netloc}\n")
        file.flush()
        args = ["setpriv", "--pdeathsig", "KILL", "haproxy", "-db", "-f", file.name]
        with subprocess.Popen(args, pass_fds=[listener.fileno()]) as process:
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                process.kill()


class Teller(Api):
    """Makes one transaction. Injects unknown outcomes, because faults cause them only by chance."""

    detour: Api | None = None
    loses_response = False
    was_unknown = False

    def call(self, method: str, path: str, body: Any = None, **query: str) -> Json:
        if self.was_unknown or "put" not in body:
            return super().call(method, path, body, **query)
        try:
            response = Api.call(self.detour or self, method, path, body, **query)
            if self.loses_response:
                raise ApiError({"code": "unknown"})
            return response
        except ApiError as error:
            self.was_unknown = error.code == "unknown"
            raise


def check_total(accounts: Json) -> None:
    equal(sorted(accounts), ACCOUNTS)
    equal(sum(int(value.split()[0]) for value in accounts.values()), TOTAL)


class Bank:
    def __init__(self, url: str, prefix: str) -> None:
        self.url = url
        self.prefix = prefix
        self.stopping = threading.Event()
        self.receipts: set[str] = set()
        self.settled: list[bool] = []
        self.cache: Json = {}
        self.watch_error: Exception | None = None

    def transfer(self, teller: Teller, name: str, keys: list[str]) -> None:
        marker, *accounts = teller.get(f"{self.prefix}marker/{name}", *keys)
        receipt = f"{self.prefix}receipt/{uuid.uuid4().hex}"
        puts = [put(receipt, name)]
        amount = random.randrange(100)
        for account in accounts:
            balance, count = map(int, account["value"].split())
            amount = -amount
            puts.append(put(account["key"], f"{balance + amount} {count + 1}"))
        committed = commit(teller, marker, [*map(unchanged, accounts)], puts)
        if committed:
            self.receipts.add(receipt)
        if teller.was_unknown:
            self.settled.append(committed)

    def work(self, name: str) -> None:
        while not self.stopping.is_set():
            teller = Teller(self.url)
            teller.loses_response = True not in self.settled
            self.transfer(teller, name, random.sample(ACCOUNTS, 2))

    def audit(self) -> None:
        while not self.stopping.wait(0.2):
            items = Api(self.url).repeat("GET", "txn", prefix="account-")["items"]
            check_total({item["key"]: item["value"] for item in items})

    def watch(self, api: Api) -> None:
        try:
            for cache in follow(api, "account-"):
                check_total(cache)
                self.cache = dict(cache)
        except Exception as error:
            self.watch_error = error
            raise

    def check(self, api: Client) -> None:
        check_total(api.scan("txn", "prefix=account-"))
        eventually(lambda: self.watch_error or self.cache == api.scan("txn", "prefix=account-"))
        equal(self.watch_error, None)
        equal(set(api.scan("txn", f"prefix={self.prefix}receipt/")) ^ self.receipts, set())


def test_totals_hold_and_outcomes_are_settled(api: Client) -> None:
    with haproxy(api.urls) as url, ThreadPoolExecutor(TELLERS + 1) as pool:
        bank = Bank(url, api.prefix)
        threading.Thread(target=bank.watch, args=[Api(url)], daemon=True).start()
        workers = [pool.submit(bank.work, str(number)) for number in range(TELLERS)]
        workers.append(pool.submit(bank.audit))

        def transfers() -> int:
            for worker in workers:
                if worker.done():
                    worker.result()
            return len(bank.receipts)

        def progress() -> None:
            goal = transfers() + TRANSFERS_PER_STEP
            eventually(transfers, lambda count: count >= goal)

        try:
            eventually(lambda: bank.cache)
            for line in iter(input, "stop"):
                if line.startswith("frozen"):
                    teller = Teller(url)
                    teller.detour = Api(api.urls[int(line.split()[1]) - 1], timeout=1)
                    # Without accounts, only the marker can reject it when the node resumes.
                    bank.transfer(teller, "late", [])
                    assert teller.was_unknown
                progress()
                print("done", flush=True)
        finally:
            bank.stopping.set()
        for worker in workers:
            worker.result()
        bank.check(api)
        equal(set(bank.settled), {True, False})
        print(f"{len(bank.receipts)} transfers, {len(bank.settled)} unknown outcomes")
