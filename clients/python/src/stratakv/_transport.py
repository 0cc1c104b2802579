"""Sends requests over kept connections, and repeats them on the next node after a failure.

Every request of this package is safe to repeat; `Committer` makes writes so. Threads share only
deques and single fields, so a fork leaves no mutex of the package locked.
"""

import json
import os
import random
import ssl
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any
from urllib.parse import SplitResult, urlencode

from urllib3 import HTTPResponse
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError

from ._wire import Error, Json, Unavailable, from_problem

type Tls = Callable[[int], ssl.SSLContext]
type Exchange = Generator[HTTPResponse]
IDLE_CONNECTIONS_MAX = 32
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.01, 0.5
REQUEST_BYTES_MAX = 4 << 20
PAGE_KEYS = 1000


def attempts(seconds: float) -> Iterator[float]:
    """Paces a retry loop for `seconds`, with growing pauses. Yields the time since it began."""
    began, longest, elapsed = time.monotonic(), PAUSE_SECONDS_MIN, 0.0
    while elapsed <= seconds:
        yield elapsed
        time.sleep(random.uniform(0, longest))
        longest, elapsed = min(2 * longest, PAUSE_SECONDS_MAX), time.monotonic() - began


def error_of(response: HTTPResponse) -> Error:
    if response.headers.get("Content-Type") == "application/problem+json":
        return from_problem(response.json())
    is_transient = response.status >= 500 or response.status in (408, 429)
    return (Unavailable if is_transient else Error)("proxy", f"status {response.status}")


class Node:
    def __init__(self, url: SplitResult, tls: Tls | None, token: str | None) -> None:
        self.url, self.tls = url, tls
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.idle: deque[tuple[int, HTTPConnection]] = deque()

    def connect(self) -> HTTPConnection:
        host, port, tls = self.url.hostname or "", self.url.port, self.tls and self.tls(os.getpid())
        return HTTPSConnection(host, port, ssl_context=tls) if tls else HTTPConnection(host, port)

    def take_idle(self) -> HTTPConnection | None:
        with suppress(IndexError):
            while True:
                pid, connection = self.idle.pop()
                if pid == os.getpid() and connection.is_connected:
                    return connection
                connection.close()  # This sends nothing, so a parent process can still use it.
        return None

    @contextmanager
    def open(self, method: str, target: str, body: bytes | None, timeout: float) -> Exchange:
        """Sends a request once. Raises `Unavailable` if another attempt may succeed."""
        connection, is_reusable = self.take_idle() or self.connect(), False
        connection.timeout = timeout
        try:
            connection.request(method, target, body, self.headers, preload_content=False)
            with closing(connection.getresponse()) as response:
                failure = None if response.status in (200, 204, 304) else error_of(response)
                if not failure:
                    yield response
                is_reusable = response.isclosed() and len(self.idle) < IDLE_CONNECTIONS_MAX
            if failure:
                raise failure
        except ssl.SSLCertVerificationError as error:
            raise Error("tls", f"{self.url.netloc}: {error}") from error
        except (OSError, HTTPException, HTTPError) as error:
            raise Unavailable("unreachable", f"{self.url.netloc}: {error!r}") from error
        finally:
            if is_reusable:
                self.idle.append((os.getpid(), connection))
            else:
                connection.close()


@dataclass
class Transport:
    nodes: list[Node]
    node: Node  # The one that gets the next request.
    keyspace: str | None
    timeout: float
    retry_time: float

    def target(self, route: str, query: Json) -> str:
        # Keys go in the query, because proxies resolve `..` and `//` in a path.
        fields = {k: v for k, v in ({"keyspace": self.keyspace} | query).items() if v is not None}
        return f"/api/{route}" if "?" in route else f"/api/{route}?{urlencode(fields)}"

    def leave(self, node: Node) -> None:
        """Turns to the next node, unless another thread has already done so."""
        if self.node is node:
            self.node = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]

    def call(self, method: str, route: str, query: Json, body: Json | None = None) -> Any:
        """Repeats a request until it is answered. Returns JSON, or else bytes."""
        data = json.dumps(body, ensure_ascii=False).encode() if body else None
        if data and len(data) > REQUEST_BYTES_MAX:
            raise Error("too-large", f"the request exceeds {REQUEST_BYTES_MAX >> 20} MiB")
        target, wait = self.target(route, query), (body or query).get("wait", 0)
        for elapsed in attempts(wait + self.retry_time):
            # Once every node has had its time, the request itself may be slow, so it gets longer.
            node, timeout = self.node, max(wait + self.timeout, elapsed / len(self.nodes))
            try:
                with node.open(method, target, data, timeout) as response:
                    is_json = response.headers.get("Content-Type") == "application/json"
                    return response.json() if is_json else response.data
            except Error as error:
                failure, error.was_repeated = error, elapsed > 0
                if error.code in ("unavailable", "unknown", "unreachable", "proxy", "tls"):
                    self.leave(node)
                if not isinstance(error, Unavailable):
                    raise
        raise failure

    def pages(self, query: Json) -> Iterator[Json]:
        """Yields the pages of a scan, which share one snapshot."""
        yield (page := self.call("GET", "txn", {"limit": PAGE_KEYS} | query))
        while page["next"]:
            yield (page := self.call("GET", "txn" + page["next"], {}))
