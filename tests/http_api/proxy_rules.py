"""What the proxies' configurations promise. Needs three plaintext nodes, and proxies.py's tools."""

import json
import random
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import quote, urlsplit

from locks import queued
from proxies import Http2, Reply, curl, proxy
from recipes import connect
from support import MIB, Client, UnknownOutcome, equal, eventually, put
from transfer import transfer


class Relays:
    """Connect a proxy to the nodes, and lose a chosen response. Faults do that only by chance."""

    def __init__(self) -> None:
        self.text = b""
        self.copies = 0
        self.committed = threading.Event()

    @contextmanager
    def to(self, url: str) -> Iterator[str]:
        handler: Any = partial(self.forward, urlsplit(url))
        with ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever).start()
            try:
                yield f"http://127.0.0.1:{server.server_address[1]}"
            finally:
                server.shutdown()

    def forward(self, url: Any, front: socket.socket, *_: object) -> None:
        with suppress(OSError), socket.create_connection((url.hostname, url.port)) as node:
            while True:
                source = select.select([front, node], [], [])[0][0]
                if not (data := source.recv(MIB)):
                    return
                is_chosen = bool(source is front and self.text and self.text in data)
                self.copies += is_chosen
                (node if source is front else front).sendall(data)
                if is_chosen and self.copies == 1:
                    self.committed.wait()
                    return

    def lose(self, text: str, send: Callable[[], Any], has_committed: Callable[[], bool]) -> Any:
        """Breaks the connection of the first request with `text`, once that has committed."""
        self.text, self.copies = text.encode(), 0
        self.committed.clear()
        with ThreadPoolExecutor() as pool:
            result = pool.submit(send)
            try:
                eventually(has_committed)
            finally:
                self.committed.set()
            return result.result()


def send(front: Client, method: str, target: str, *rest: Any) -> Reply:
    request = partial(curl, method, front.urls[0] + front.path(target), *rest)
    reply = eventually(request, lambda reply: reply.status not in (409, 503))
    if reply.status == 504:
        raise UnknownOutcome(reply)
    return reply


def check_paths(api: Client, front: Client) -> None:
    for path in ("/", "/status", "/metrics", "/apix", "//api/txn", "/%61pi/txn"):
        reply = curl("GET", front.urls[0] + path)
        equal((path, reply.status, reply.headers["X-Upstream"]), (path, 404, None))
    for path in ("a/../b", "../../status", "a/./b", "..", "%2e", "a%2F..%2Fb", "a/.%2E/b"):
        reply = send(front, "PUT", f"txn/{path}", b"v")
        equal((path, reply.status, reply.headers.get_content_type()), (path, 400, "text/html"))
    prefix = f"{api.prefix}keys/"
    targets = {key: f"txn/{prefix}{quote(key, safe='')}" for key in ("a//b", "..a/.../b.", "%2e")}
    targets |= {key: f"txn/?key={prefix}{quote(key)}" for key in ("..", "a//../b &+?#%2Fé")}
    for key, target in targets.items():
        equal(send(front, "PUT", target, key.encode()).status, 204)
        equal(send(front, "GET", target).body, key.encode())
    equal(api.scan("txn", f"prefix={prefix}"), {prefix + key: key for key in targets})


def check_large_values_and_weak_tags(front: Client) -> None:
    target, value = f"txn/{front.prefix}large", random.randbytes(2 * MIB).hex().encode()
    tag = send(front, "PUT", target, value).headers["ETag"]
    reply, weak = send(front, "GET", target), f"W/{tag}"
    equal((reply.headers["Content-Encoding"], reply.headers["ETag"]), ("gzip", weak))
    equal(reply.body, value)
    equal(send(front, "GET", target, b"", {"If-None-Match": weak}).status, 304)
    for status in (204, 412):
        equal(send(front, "PUT", target, b"v", {"If-Match": weak}).status, status)


def check_watch_is_not_buffered(api: Client, front: Client) -> None:
    key = f"{api.prefix}watched"
    connection = front.connect()
    connection.request("GET", api.path(f"watch?key={key}"), headers={"Accept-Encoding": "gzip"})
    with connection.getresponse() as stream:
        equal((stream.status, stream.headers["Content-Encoding"]), (200, None))

        def bytes_until_next_write() -> int:
            version, size = api.put(key), 0
            while version.encode() not in (line := next(stream)):
                size += len(line)
            return size

        # With a buffer, idle lines would have to fill it between any two of these writes.
        bytes_until_next_write()
        eventually(bytes_until_next_write, lambda size: size < 500)
    connection.close()


def check_wait_outlasts_the_usual_timeouts(api: Client, front: Client) -> None:
    key = f"{api.prefix}awaited"
    reply = send(front, "GET", f"txn/{key}?after={api.put(key)}&wait=32")
    equal(reply.status, 304)
    assert "," not in reply.headers["X-Upstream"], "the proxy has tried another node"


def check_marked_acquisition_outlasts_the_usual_timeouts(api: Client, front: Client) -> None:
    target, request = f"lock/{api.prefix}held", {"owner": "waiter", "ttl": 900, "wait": 32}
    api.expect(200, "POST", target, {"owner": "holder", "ttl": 900})
    front.expect("lock-held", "POST", target, request, {"Safe-To-Repeat": "yes"})


def check_disconnected_waiter_does_not_acquire(api: Client, front: Client) -> None:
    def stays_free(key: str, headers: dict[str, str], pause: float) -> bool:
        target, request = f"lock/{key}", {"owner": "waiter", "ttl": 900, "wait": 60}
        token = api.expect(200, "POST", target, {"owner": "holder", "ttl": 900}).body["token"]
        with closing(front.connect()) as connection:
            connection.request("POST", front.path(target), json.dumps(request), headers)
            eventually(lambda: queued(api, key))
        time.sleep(pause)
        api.expect(204, "DELETE", f"{target}?token={token}")
        eventually(lambda: not queued(api, key))
        return api.send("GET", target).outcome == "not-found"

    for name, headers in (("plain", {}), ("marked", {"Safe-To-Repeat": "yes"})):
        # On a slow machine, the release can overtake the disconnection. Then allow it more time.
        tries = (stays_free(f"{api.prefix}{name}-{n}", headers, n) for n in (0.2, 1, 5, 30))
        assert any(tries), f"a {name} request has taken the lock after its client disconnected"


def check_only_safe_writes_are_repeated(api: Client, front: Client, relays: Relays) -> None:
    payer, payee, key = (api.prefix + name for name in ("payer", "payee", "plain"))

    def holds(key: str, value: str) -> bool:
        return api.send("GET", f"txn/{key}").body == value.encode()

    for db in (connect(front.urls[0]), Http2(front.urls[0]).db):
        api.txn(put=[put(payer, 100), put(payee, 100)])
        pay = partial(db.transact, partial(transfer, payer=payer, payee=payee, amount=10))
        relays.lose('"value": "110"', pay, lambda: not holds(payee, "100"))
        equal(api.scan("txn", f"prefix={api.prefix}pay"), {payer: "90", payee: "110"})
    checked = {"check": [{"key": key, "version": api.put(key)}], "put": [put(key, "marked value")]}
    headers = {"Safe-To-Repeat": "yes"}
    marked = partial(send, front, "POST", "txn", json.dumps(checked).encode(), headers)
    equal(relays.lose("marked value", marked, partial(holds, key, "marked value")).status, 412)
    for method, target, value, body in (
        ("PUT", f"txn/{key}", "first value", "first value"),
        ("POST", "txn", "second value", json.dumps({"put": [put(key, "second value")]})),
    ):
        write = partial(send, front, method, target, body.encode())
        reply = relays.lose(value, write, partial(holds, key, value))
        equal((method, reply.status, relays.copies), (method, 502, 1))


def check(name: str, api: Client) -> None:
    with proxy(name, api.urls) as url:
        front = replace(api, urls=[url])
        check_paths(api, front)
        check_large_values_and_weak_tags(front)
        check_watch_is_not_buffered(api, front)
        check_disconnected_waiter_does_not_acquire(api, front)
        # These two only wait, so they share their time.
        with ThreadPoolExecutor() as pool:
            marked = pool.submit(check_marked_acquisition_outlasts_the_usual_timeouts, api, front)
            check_wait_outlasts_the_usual_timeouts(api, front)
            marked.result()
    relays = Relays()
    with ExitStack() as stack:
        nodes = [stack.enter_context(relays.to(url)) for url in api.urls]
        front = replace(api, urls=[stack.enter_context(proxy(name, nodes))])
        check_only_safe_writes_are_repeated(api, front, relays)


def test_nginx_preserves_the_meaning_of_requests(api: Client) -> None:
    check("nginx", api)


def test_haproxy_preserves_the_meaning_of_requests(api: Client) -> None:
    check("haproxy", api)
