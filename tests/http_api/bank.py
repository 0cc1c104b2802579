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
from urllib.parse import urlsplit

from cache import follow
from recipes import connect
from stratakv import Database, Transaction, Unavailable
from stratakv._transport import Exchange, Node
from support import Client, Json, equal, eventually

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


class Detour(Node):
    """Sends the first transfer elsewhere, and loses its response. Faults do so only by chance."""

    def __init__(self, usual: Node, url: str, timeout: float) -> None:
        super().__init__(usual.url, None, None)
        self.other: Node | None = Node(urlsplit(url), None, None)
        self.timeout = timeout

    @contextmanager
    def open(self, method: str, target: str, body: bytes | None, timeout: float) -> Exchange:
        if self.other and b"receipt/" in (body or b""):
            other, self.other = self.other, None
            with other.open(method, target, body, self.timeout):
                raise Unavailable("unreachable", "the test has lost the response")
        with super().open(method, target, body, timeout) as response:
            yield response


def check_total(accounts: Json) -> None:
    equal(sorted(accounts), ACCOUNTS)
    equal(sum(int(value.split()[0]) for value in accounts.values()), TOTAL)


class Bank:
    def __init__(self, url: str, prefix: str) -> None:
        self.url = url
        self.prefix = prefix
        self.stopping = threading.Event()
        self.receipts: set[str] = set()
        self.cache: Json = {}
        self.watch_error: Exception | None = None

    def transfer(self, db: Database, keys: list[str]) -> None:
        """Raises its receipt to 1, so that a second commit would show."""
        receipt = f"{self.prefix}receipt/{uuid.uuid4().hex}"

        def move(tx: Transaction) -> None:
            amount = random.randrange(100)
            for key, account in zip(keys, tx.get_many(keys), strict=True):
                balance, count = map(int, (account or b"").split())
                amount = -amount
                tx.put(key, f"{balance + amount} {count + 1}")
            tx.add(receipt)

        db.transact(move)
        self.receipts.add(receipt)

    def transfer_with_detour(self, url: str, timeout: float, keys: list[str]) -> None:
        db = connect(self.url)
        detour = Detour(db._transport.node, url, timeout)
        db._transport.node = db._transport.nodes[0] = detour
        self.transfer(db, keys)
        assert not detour.other

    def work(self) -> None:
        self.transfer_with_detour(self.url, 5, random.sample(ACCOUNTS, 2))
        db = connect(self.url)
        while not self.stopping.is_set():
            self.transfer(db, random.sample(ACCOUNTS, 2))

    def audit(self) -> None:
        db = connect(self.url)
        while not self.stopping.wait(0.2):
            check_total({key.decode(): value.decode() for key, value in db.scan("account-")})

    def watch(self) -> None:
        try:
            for cache in follow(connect(self.url), "account-"):
                accounts = {key.decode(): value.decode() for key, value in cache.items()}
                check_total(accounts)
                self.cache = accounts
        except Exception as error:
            self.watch_error = error
            raise

    def check(self, api: Client) -> None:
        check_total(api.scan("txn", "prefix=account-"))
        eventually(lambda: self.watch_error or self.cache == api.scan("txn", "prefix=account-"))
        equal(self.watch_error, None)
        receipts = api.scan("txn", f"prefix={self.prefix}receipt/")
        equal((set(receipts) ^ self.receipts, set(receipts.values())), (set(), {"1"}))


def test_totals_hold_and_outcomes_are_settled(api: Client) -> None:
    with haproxy(api.urls) as url, ThreadPoolExecutor(TELLERS + 1) as pool:
        bank = Bank(url, api.prefix)
        threading.Thread(target=bank.watch, daemon=True).start()
        workers = [pool.submit(bank.work) for _ in range(TELLERS)]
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
                    # Without accounts, only the marker can reject it when the node resumes.
                    bank.transfer_with_detour(api.urls[int(line.split()[1]) - 1], 1, [])
                progress()
                print("done", flush=True)
        finally:
            bank.stopping.set()
        for worker in workers:
            worker.result()
        bank.check(api)
        print(f"{len(bank.receipts)} transfers")
