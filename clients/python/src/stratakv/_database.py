"""The client, and its settings."""

import math
import os
import re
import ssl
from collections.abc import Generator, Iterable
from functools import cache
from typing import Unpack, overload
from urllib.parse import urlsplit

from ._lock import WAIT_SECONDS, Lock
from ._transaction import Bounds, Committer, Pairs, Transaction, Work
from ._transport import Node, Transport
from ._watch import Commit, follow
from ._wire import Data, Error, Json, UnknownOutcome, decode, to_bytes

type Id = Data | None
type File = str | os.PathLike[str]
RECEIPT_SECONDS = 86_400
LOOPBACK = ("localhost", "127.0.0.1", "::1")


def connect(
    urls: str | Iterable[str],
    *,
    token: str | None = None,
    keyspace: str | None = None,
    ca: File | None = None,
    cert: tuple[File, File] | None = None,
    timeout: float = 5,
    retry_time: float = 60,
    own_prefix: Data = ".stratakv/",
) -> Database:
    """Returns a client, and sends nothing. StrataKV's docs/python.md explains the arguments."""
    env = os.environ.get
    parts = [urlsplit(url.strip()) for url in (urls.split(",") if isinstance(urls, str) else urls)]
    if not parts or not all(re.fullmatch("https?://[^/@?#]+/?", url.geturl()) for url in parts):
        raise ValueError("expected URLs such as https://node1.example:2379, without user or path")
    if token := (env("STRATA_TOKEN", "") if token is None else token).strip():
        if not re.fullmatch("[!-~]+", token):
            raise ValueError("the token has an invalid character")
        if any(url.scheme == "http" and url.hostname not in LOOPBACK for url in parts):
            raise ValueError("a token needs https, except on loopback")

    @cache
    def tls(pid: int) -> ssl.SSLContext:  # A fork can leave the parent's context locked.
        context = ssl.create_default_context(cafile=ca or env("STRATA_SECURITY_CA_PATH"))
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It refuses CAs that the nodes accept.
        if path := cert[0] if cert else env("STRATA_SECURITY_CERT_PATH"):
            context.load_cert_chain(path, cert[1] if cert else env("STRATA_SECURITY_KEY_PATH"))
        return context

    keyspace = keyspace or env("STRATA_KEYSPACE") or None
    nodes = [Node(url, tls if url.scheme == "https" else None, token) for url in parts]
    return Database(Transport(nodes, nodes[0], keyspace, timeout, retry_time), to_bytes(own_prefix))


class Database:
    """A client, from `connect`. Threads and forked processes may share it."""

    def __init__(self, transport: Transport, own_prefix: bytes) -> None:
        self._transport, self._committer = transport, Committer(transport, own_prefix)

    def get(self, key: Data) -> bytes | None:
        """Returns a key's value, or None."""
        try:
            return bytes(self._transport.call("GET", "txn/", {"key": to_bytes(key)}))
        except Error as error:
            if error.code == "not-found":
                return None
            raise

    def scan(self, prefix: Data = "", *, start: Data = "", end: Data = "", limit: int = 0) -> Pairs:
        """Yields the keys and values of one snapshot, in order. `end` is exclusive."""
        return Transaction(self._transport).scan(prefix, start=start, end=end, limit=limit)

    def put(self, key: Data, value: Data, *, ttl: int | None = None) -> None:
        """Writes a key. It expires after `ttl` seconds, and is otherwise permanent."""
        self.transact(lambda tx: tx.put(key, value, ttl=ttl))

    def delete(self, key: Data) -> None:
        """Deletes a key, if it exists."""
        self.transact(lambda tx: tx.delete(key))

    def add(self, key: Data, by: int = 1, **options: Unpack[Bounds]) -> int:
        """Adds to a counter, and returns the sum. Raises `ConditionFailed` beyond the bounds."""
        _, reply = self._committer.run(lambda tx: tx.add(key, by, **options), None)
        if "sums" in reply:
            return int(reply["sums"][0])
        try:
            return int(self._transport.call("GET", "txn/", {"key": key, "at": reply["version"]}))
        except Error as error:
            raise UnknownOutcome("unknown", f"added, but the sum is unknown: {error}") from error

    @overload
    def transact[T](self, fn: Work[T], *, lock: Lock | None = None) -> T: ...
    @overload
    def transact[T](self, fn: Work[T], *, id: Id, lock: Lock | None = None) -> T | None: ...
    def transact[T](self, fn: Work[T], *, id: Id = None, lock: Lock | None = None) -> T | None:
        """Runs `fn`, again after each conflict, commits its writes once, and returns its result.

        For a day after that, a call with the same `id` does nothing, and returns None. With
        `lock`, the writes commit only while that is held. Scanned ranges are not checked.
        """
        if id is not None and not id:
            raise ValueError("the id is empty")

        def once(tx: Transaction) -> T | None:
            if tx.get(receipt := self._committer.prefix + b"id/" + to_bytes(id or "")) is not None:
                return None
            tx.put(receipt, "", ttl=RECEIPT_SECONDS)
            return fn(tx)

        return self._committer.run(fn if id is None else once, lock)[0]

    def lock(self, key: Data, *, ttl: int = 15, value: str = "", wait: float = math.inf) -> Lock:
        """Acquires a lock and publishes `value` with it, or raises `LockHeld` after `wait` s."""
        return Lock(self._transport, to_bytes(key), ttl, value, wait)

    def holders(self, prefix: Data) -> Generator[dict[bytes, str]]:
        """Yields the keys and values of the held locks: at once, and whenever they change."""
        query: Json = {"prefix": prefix}
        while True:
            if found := self._transport.call("GET", "lock", query):
                query |= {"after": found["version"], "wait": WAIT_SECONDS}
                yield {decode(item["key"]): item.get("value", "") for item in found["items"]}

    def watch(self, prefix: Data, *, since: str = "", snapshot: bool = False) -> Generator[Commit]:
        """Yields each commit after `since`, after a snapshot of all keys, or after this call."""
        if not since and not snapshot:
            since = next(self._transport.pages({"prefix": prefix, "limit": 1}))["version"]
        return follow(self._transport, to_bytes(prefix), since, snapshot)

    def close(self) -> None:
        """Closes the idle connections."""
        for node in self._transport.nodes:
            while connection := node.take_idle():
                connection.close()
