"""One cluster with TLS for all tests, and a way to interfere with a client's requests."""

import atexit
import functools
import os
import random
import signal
import socket
import subprocess
import tempfile
import time
import unittest
import uuid
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import stratakv
from stratakv._transport import Exchange, Node

ROOT = Path(__file__).parents[3]
# This limit only detects hangs. No test depends on how fast the machine is.
HANG_SECONDS = 300
# Outgoing connections get higher ports, so none takes that of a killed node.
PORTS = range(24000, 25000)
# The developer's settings must reach neither the nodes nor the clients.
BINARY = os.path.abspath(os.environ["STRATA_BIN"])
for name in [name for name in os.environ if name.startswith("STRATA_")]:
    del os.environ[name]


def eventually[T](ask: Callable[[], T]) -> T:
    deadline = time.monotonic() + HANG_SECONDS
    while not (found := ask()):
        assert time.monotonic() < deadline, "the condition has not come true"
        time.sleep(0.05)
    return found


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


class Cluster:
    """Three nodes. The user `shop` has a keyspace, and `photos` a prefix."""

    def __init__(self) -> None:
        self.temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self.temporary.name)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        atexit.register(self.stop)
        ports = filter(is_free, random.sample(PORTS, len(PORTS)))
        addresses = [f"127.0.0.1:{next(ports)}" for _ in range(3)]
        self.urls, self.ca = [f"https://{it}" for it in addresses], self.dir / "ca/ca.pem"
        init = [BINARY, "init", str(self.dir), "--nodes", ",".join(addresses)]
        subprocess.run(init, check=True, capture_output=True)
        for url in self.urls:
            self.start(url)
        self.admin("keyspace create shop")
        self.tokens = {}
        for user, grant in (("shop", "--keyspace shop"), ("photos", "--prefix photos/")):
            self.admin(f"user add {user}")
            self.admin(f"user grant {user} {grant}")
            self.tokens[user] = self.admin(f"token create {user}").strip()
        for url in self.urls:
            self.await_service(url)

    def admin(self, command: str) -> str:
        """Repeats a command until it succeeds, or finds the result of an earlier repetition."""
        args = [BINARY, "--profile", str(self.dir / "admin"), *command.split()]
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            done = subprocess.run(args, capture_output=True, text=True, check=False)
            if done.returncode == 0 or "already" in done.stderr:
                return done.stdout
            assert time.monotonic() < deadline, done
            time.sleep(0.2)

    def connect(self, urls: list[str] | None = None, **options: Any) -> stratakv.Database:
        options = {"token": self.tokens["shop"], "ca": self.ca, **options}
        options = {"timeout": HANG_SECONDS, "retry_time": HANG_SECONDS, **options}
        return stratakv.connect(urls or self.urls, **options)

    def await_service(self, url: str) -> None:
        """Waits until a node knows the newest token, and the cluster has every feature."""
        db = self.connect([url], token=self.tokens["photos"], own_prefix="photos/own/")

        def serves() -> bool:
            assert self.processes[url].poll() is None, self.log(url).read_text()
            try:
                db.add("photos/probes", ttl=3600)
            except stratakv.Error as error:
                print(f"waiting for {url}: {error}")
                return False
            return True

        eventually(serves)
        db.close()

    def log(self, url: str) -> Path:
        return self.dir / f"node{self.urls.index(url) + 1}/log"

    def start(self, url: str) -> None:
        settings = self.log(url).with_name("strata.toml")
        args = ["setpriv", "--pdeathsig", "KILL", BINARY, "node", "--config", str(settings)]
        env = os.environ | {"STRATA_SERVER_MEMORY_LIMIT": "1GiB"}
        with self.log(url).open("a") as log:
            self.processes[url] = subprocess.Popen(args, stdout=log, stderr=log, env=env)

    @contextmanager
    def frozen(self, *urls: str) -> Generator[None]:
        for url in urls:
            self.processes[url].send_signal(signal.SIGSTOP)
            os.waitpid(self.processes[url].pid, os.WUNTRACED)
        try:
            yield
        finally:
            for url in urls:
                self.processes[url].send_signal(signal.SIGCONT)
        for url in urls:
            self.await_service(url)

    @contextmanager
    def killed(self, url: str) -> Generator[None]:
        self.processes[url].kill()
        self.processes[url].wait()
        try:
            yield
        finally:
            self.start(url)
        self.await_service(url)

    def stop(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.temporary.cleanup()


cluster = functools.cache(Cluster)


class Request:
    """A request that a client is about to send."""

    def __init__(self, node: Node, method: str, target: str, body: bytes | None) -> None:
        self.url, self.method, self.target, self.body = node.url.geturl(), method, target, body

    def has(self, text: str) -> bool:
        return text in self.target or text.encode() in (self.body or b"")

    def deliver(self) -> str:
        """Sends a copy until it is answered, and returns `ok` or the error's code."""
        db = cluster().connect([self.url])

        def send() -> str:
            try:
                with db._transport.node.open(self.method, self.target, self.body, HANG_SECONDS):
                    return "ok"
            except stratakv.Error as error:
                return "" if isinstance(error, stratakv.Unavailable) else error.code

        with closing(db):
            return eventually(send)


class Tapped(Node):
    """Shows each request to a function, which loses it by raising `lost()`."""

    def __init__(self, node: Node, tap: Callable[[Request], object]) -> None:
        vars(self).update(vars(node), tap=tap)

    @contextmanager
    def open(self, method: str, target: str, body: bytes | None, timeout: float) -> Exchange:
        vars(self)["tap"](Request(self, method, target, body))
        with super().open(method, target, body, timeout) as response:
            yield response


def lost() -> stratakv.Error:
    return stratakv.Unavailable("unreachable", "the test has lost the request")


class Case(unittest.TestCase):
    """Has a client `db`, and a prefix `p` that no other test uses."""

    def setUp(self) -> None:
        self.cluster, self.p = cluster(), uuid.uuid4().hex.encode() + b"/"
        self.db = self.connect()

    def connect(
        self, tap: Callable[[Request], object] | None = None, **options: Any
    ) -> stratakv.Database:
        db = self.cluster.connect(**options)
        if tap:
            db._transport.nodes = [Tapped(node, tap) for node in db._transport.nodes]
            db._transport.node = db._transport.nodes[0]
        self.addCleanup(db.close)
        return db
