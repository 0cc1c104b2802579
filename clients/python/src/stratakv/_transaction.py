"""Runs a transaction, and commits it at most once, however often or late its request arrives.

Each request checks the version of a *marker* key, and replaces its value with a random one. A
version never returns, even after the marker has expired, so only one copy of a request can pass.
If a response is lost, the marker's value shows whether one has. A marker serves one call at a
time and is then reused, so their number follows that of concurrent calls.
"""

import inspect
import os
import secrets
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import TypedDict, Unpack

from . import _wire as wire
from ._lock import Lock
from ._transport import PAGE_KEYS, Transport, attempts
from ._wire import ConditionFailed, Data, Error, Json, decode, encode, to_bytes

MARKER_SECONDS = 3600
IDLE_MARKERS_MAX = 256
type Work[T] = Callable[[Transaction], T]
type Pairs = Iterator[tuple[bytes, bytes]]


class Bounds(TypedDict, total=False, closed=True):
    min: int
    max: int
    ttl: int  # Applies only to a counter that has none.


class Transaction:
    """The argument of the function that `Database.transact` runs. Use it in one thread."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._version: str | None = None
        self._reads: dict[bytes, Json] = {}
        self._writes: dict[bytes, tuple[str, Json]] = {}
        self._prefixes: tuple[bytes, ...] = ()

    def get(self, key: Data) -> bytes | None:
        """Returns a value, or None. If it changes before the commit, the function runs again."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Like `get`, with one request for up to 1,000 keys."""
        wanted = [to_bytes(key) for key in keys]
        for batch in batched(set(wanted).difference(self._reads), PAGE_KEYS):
            body = {"get": [encode(key) for key in batch]}
            reply = self._transport.call("POST", "txn", {"at": self._version}, body)
            self._version = reply["version"]
            self._reads.update(zip(batch, reply["items"], strict=True))
        return [self._value(key) for key in wanted]

    def scan(self, prefix: Data = "", *, start: Data = "", end: Data = "", limit: int = 0) -> Pairs:
        """Yields the snapshot's keys and values in order, without this transaction's writes.

        A scanned range is NOT checked at the commit. Call `get` for each key that you rely on.
        """
        query = {"prefix": prefix, "start": start, "end": end, "at": self._version}
        left = limit or sys.maxsize
        for page in self._transport.pages(query | {"limit": min(left, PAGE_KEYS)}):
            self._version = page["version"]
            for item in page["items"][:left]:
                yield decode(item["key"]), decode(item["value"])
            if (left := left - len(page["items"])) <= 0:
                return

    def put(self, key: Data, value: Data, *, ttl: int | None = None) -> None:
        """Writes a key. It expires after `ttl` seconds, and is otherwise permanent."""
        self._write("put", key, value=encode(to_bytes(value)), ttl=ttl)

    def delete(self, key: Data) -> None:
        """Deletes a key, if it exists."""
        self._write("delete", key)

    def delete_prefix(self, prefix: Data) -> None:
        """Deletes the keys, unless they are over 10,000. A concurrently created one may survive."""
        self._prefixes += (to_bytes(prefix),)
        for key in [key for key in self._writes if key.startswith(self._prefixes[-1])]:
            self.delete(key)

    def touch(self, key: Data, ttl: int) -> None:
        """Gives a key a new TTL. The commit raises `ConditionFailed` if it does not exist."""
        self._write("touch", key, ttl=ttl)

    def add(self, key: Data, by: int = 1, **options: Unpack[Bounds]) -> None:
        """Adds to a counter. The commit raises `ConditionFailed` if the sum is out of bounds."""
        self._write("add", key, by=by, **options)

    def _find_write(self, key: bytes) -> tuple[str, Json]:
        return self._writes.get(key, ("delete" if key.startswith(self._prefixes) else "", {}))

    def _value(self, key: bytes) -> bytes | None:
        kind, item = self._find_write(key)
        if kind == "add":
            raise ValueError("a sum is unknown until the commit: read the key before the add")
        value = (self._reads[key] if kind in ("", "touch") else item).get("value")
        return None if value is None else decode(value)

    def _write(self, kind: str, key: Data, ttl: int | None = None, **fields: object) -> None:
        if ttl is not None and ttl < 1:
            raise ValueError("ttl must be at least 1, or None for a permanent key")
        earlier, _ = self._find_write(key := to_bytes(key))
        if earlier and {kind, earlier} & {"add", "touch"}:
            raise ValueError("an add or a touch must be the transaction's only write of its key")
        self._writes[key] = kind, {"key": encode(key), "ttl": ttl, **fields}

    def _request(self) -> Json | None:
        """Returns the body of the commit, or None if there is nothing to write."""
        checks = [{"key": item["key"], "version": item["version"]} for item in self._reads.values()]
        request: Json = {"check": checks, "delete": [{"prefix": encode(p)} for p in self._prefixes]}
        for kind, item in self._writes.values():
            request.setdefault(kind, []).append(item["key"] if kind == "delete" else item)
        return request if self._writes or self._prefixes else None


@dataclass
class Marker:
    key: str | Json
    version: str | None = None
    written: float = field(default_factory=time.monotonic)
    pid: int = field(default_factory=os.getpid)


class Committer:
    def __init__(self, transport: Transport, prefix: bytes) -> None:
        self.transport, self.prefix = transport, prefix
        self.idle: deque[Marker] = deque(maxlen=IDLE_MARKERS_MAX)

    def run[T](self, fn: Work[T], lock: Lock | None) -> tuple[T, Json]:
        for _ in attempts(self.transport.retry_time):
            result = fn(tx := Transaction(self.transport))
            if inspect.iscoroutine(result) or inspect.isgenerator(result):
                raise TypeError("a transaction must be a plain function, without async or yield")
            if (request := tx._request()) is None:
                return result, {}
            if lock:
                request["check"].insert(0, {"lock": encode(lock.key), "token": str(lock.token)})
            try:
                return result, self.commit(request)
            except ConditionFailed as error:
                if lock and 0 in error.failed:
                    lock._ended.set()
                    raise wire.LockLost("lock-lost", "the lock is lost") from None
                if not error.failed:
                    raise
        raise wire.Unavailable("conflict", "other transactions kept changing the keys")

    def commit(self, request: Json) -> Json:
        """Returns the response. If that was lost, the result has only the commit's `version`."""
        marker, attempt = self.take_marker(), secrets.token_hex(8)
        try:
            return self.replace(marker, attempt, request)
        except wire.Unavailable as error:
            raise wire.UnknownOutcome("unknown", str(error)) from error
        except Error as error:
            # Another copy may commit, even one that a proxy has sent unseen. Only a changed
            # version beside an unchanged marker rules that out: other conditions can hold again.
            checks, failed = request["check"], error.failed
            is_final = len(checks) not in failed and any(checks[i].get("version") for i in failed)
            if is_final or not (error.was_repeated or isinstance(error, ConditionFailed)):
                raise
            try:
                found = self.settle(marker)
            except Error as cause:
                raise wire.UnknownOutcome("unknown", str(cause)) from cause
            if found["value"] == attempt:
                return {"version": found["version"]}
            if found["value"] is None and error.was_repeated:
                raise wire.UnknownOutcome("unknown", "the write's marker was deleted") from error
            raise
        finally:
            # After an unknown outcome too: the marker's next write then shuts out a late copy.
            self.idle.append(marker)

    def take_marker(self) -> Marker:
        with suppress(IndexError):
            while True:
                marker = self.idle.pop()
                is_fresh = time.monotonic() - marker.written < MARKER_SECONDS / 2
                if marker.version and marker.pid == os.getpid() and is_fresh:
                    return marker
        marker = Marker(encode(self.prefix + b"marker/" + secrets.token_hex(16).encode()))
        try:
            self.replace(marker, "", {})
        except ConditionFailed:
            self.settle(marker)  # An earlier copy of the request has created it.
        return marker

    def replace(self, marker: Marker, value: str, request: Json) -> Json:
        """Sends the request, with the marker's check as its last."""
        checks = [*request.get("check", []), {"key": marker.key, "version": marker.version}]
        puts = [*request.get("put", []), {"key": marker.key, "value": value, "ttl": MARKER_SECONDS}]
        body, sent = request | {"check": checks, "put": puts}, time.monotonic()
        reply: Json = self.transport.call("POST", "txn", {}, body)
        marker.version, marker.written = reply["version"], sent
        return reply

    def settle(self, marker: Marker) -> Json:
        """Ensures that no earlier request can still commit, and returns the marker's item."""
        with suppress(ConditionFailed):
            self.replace(marker, "", {})
            return {"value": ""}
        found: Json = self.transport.call("POST", "txn", {}, {"get": [marker.key]})["items"][0]
        marker.version = found["version"]
        return found
