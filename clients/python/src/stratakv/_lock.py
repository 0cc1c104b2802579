"""A lock that a background thread renews."""

import math
import os
import secrets
import socket
import threading
import time
from dataclasses import replace
from typing import Self

from ._transport import Transport
from ._wire import Error, Json, LockHeld, LockLost

WAIT_SECONDS = 10  # The longest that one request waits, and thus that a frozen node can hold it.
# A fifth of the TTL also limits each request. The rest has room for a frozen node and an election.
RENEWALS_PER_TTL = 5


class Lock:
    """A held lock, from `Database.lock`. Its `token` exceeds those of all earlier holders."""

    def __init__(self, transport: Transport, key: bytes, ttl: int, value: str, wait: float) -> None:
        self.key, self._ttl, self._period = key, ttl, ttl / RENEWALS_PER_TTL
        self._pid, self._ended = os.getpid(), threading.Event()
        owner = f"{socket.gethostname()[:32]}/{self._pid}/{secrets.token_hex(8)}"
        request: Json = {"owner": owner, "ttl": ttl, "value": value}
        deadline = time.monotonic() + wait
        while True:
            sent = time.monotonic()
            request["wait"] = math.ceil(min(max(deadline - sent, 0), WAIT_SECONDS))
            try:
                reply = transport.call("POST", "lock/", {"key": key}, request)
                if time.monotonic() - sent > self._period:
                    # The TTL began at an unknown time since the request, so begin it again.
                    sent = time.monotonic()
                    transport.call("POST", "lock/", {"key": key}, reply | {"ttl": ttl})
                break
            except LockHeld, LockLost:
                if time.monotonic() >= deadline:
                    raise
        self.token, self._expiry = int(reply["token"]), sent + ttl
        timeout, retry_time = min(transport.timeout, self._period), min(transport.retry_time, ttl)
        self._renewals = replace(transport, timeout=timeout, retry_time=retry_time)
        threading.Thread(target=self._renew, name="stratakv lock", daemon=True).start()

    @property
    def held(self) -> bool:
        """False for good once the lock may be lost, and in a forked child."""
        if self._pid == os.getpid() and time.monotonic() >= self._expiry:
            self._ended.set()
        return self._pid == os.getpid() and not self._ended.is_set()

    def wait_lost(self, timeout: float = math.inf) -> bool:
        """Waits until the lock is no longer held, and returns False if `timeout` ends first."""
        deadline = time.monotonic() + timeout
        while self.held and (now := time.monotonic()) < deadline:
            self._ended.wait(min(deadline, self._expiry) - now)
        return not self.held

    def release(self) -> bool:
        """Frees the lock, or else lets it expire. Returns whether it was still held."""
        was_held, query = self.held, {"key": self.key, "token": self.token}
        if self._pid == os.getpid():
            self._ended.set()
            try:
                self._renewals.call("DELETE", "lock/", query)
            except Error as error:
                return was_held and (error.was_repeated or not isinstance(error, LockLost))
        return was_held

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if not self.release() and kind is None and self._pid == os.getpid():
            raise LockLost("lock-lost", "the lock ended before its block did")

    def _renew(self) -> None:
        request, pause = {"token": str(self.token), "ttl": self._ttl}, self._period
        while not self.wait_lost(pause):
            sent, pause = time.monotonic(), self._period / RENEWALS_PER_TTL
            try:
                self._renewals.call("POST", "lock/", {"key": self.key}, request)
            except LockLost:
                self._ended.set()
            except Error:
                continue  # Even a full disk may have space again before the expiry.
            if self.held:
                self._expiry, pause = sent + self._ttl, sent + self._period - time.monotonic()
