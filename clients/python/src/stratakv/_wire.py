"""The API's errors, and its bytes in JSON: a string if they are UTF-8, or else hex."""

from contextlib import suppress
from typing import Any

type Data = str | bytes
type Json = dict[str, Any]


class Error(Exception):
    """A failed call, with the server's `code` and `detail`. Only `UnknownOutcome` may write."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(code, detail)
        self.code, self.detail = code, detail
        self.failed: list[int] = []  # The indexes of the request's failed checks.
        self.was_repeated = False  # Whether an earlier copy of the request may have arrived.

    def __str__(self) -> str:
        return f"{self.code}: {self.detail}"


class Unavailable(Error):
    """The call has met only outages or conflicts for `retry_time`."""


class UnknownOutcome(Error):
    """The write may have committed, or may still commit, but at most once."""


class ConditionFailed(Error):
    """A sum is beyond its bounds, or a touched key does not exist."""


class LockHeld(Error):
    """Another owner still holds the lock at the end of the wait."""


class LockLost(Error):
    """The lock has expired, or its key was deleted."""


def from_problem(problem: Json) -> Error:
    kinds = {"check-failed": ConditionFailed, "lock-held": LockHeld, "lock-lost": LockLost}
    kinds |= dict.fromkeys(("conflict", "unavailable", "unknown"), Unavailable)
    error = kinds.get(problem["code"], Error)(problem["code"], problem["detail"])
    error.failed = problem.get("failed", [])
    return error


def to_bytes(data: Data) -> bytes:
    if not isinstance(data, str | bytes):
        raise TypeError(f"expected str or bytes, not {type(data).__name__}")
    return data.encode() if isinstance(data, str) else data


def encode(data: bytes) -> str | Json:
    with suppress(UnicodeDecodeError):
        if b"\0" not in data:  # JSON takes six bytes for each, and hex only two.
            return data.decode()
    return {"hex": data.hex()}


def decode(field: str | Json) -> bytes:
    return field.encode() if isinstance(field, str) else bytes.fromhex(field["hex"])
