"""Follows commits. A broken stream resumes at its last `resolved` line, and discards the rest."""

import json
import math
import os
import time
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field
from itertools import groupby, takewhile

from ._transport import PAUSE_SECONDS_MAX, Transport
from ._wire import Error, Json, Unavailable, decode, from_problem

SILENCE_SECONDS = 15  # A healthy node sends a line more often.
PENDING_BYTES_MAX = 256 << 20


@dataclass(frozen=True)
class Commit:
    """The new values of the watched keys, with None for a deletion. `since` takes `version`."""

    version: str
    changes: dict[bytes, bytes | None] = field(repr=False)
    is_snapshot: bool = False  # If set, `changes` has all keys, and replaces your copy.


def to_commit(version: str, events: Iterable[Json], is_snapshot: bool = False) -> Commit:
    changes = {decode(e["key"]): decode(e["value"]) if "value" in e else None for e in events}
    return Commit(version, changes, is_snapshot)


def follow(transport: Transport, prefix: bytes, since: str, snapshot: bool) -> Generator[Commit]:
    failed = math.inf  # When the first failure since the last progress was noticed.
    while True:
        node, pid, pending, size = transport.node, os.getpid(), list[Json](), 0
        query = {"prefix": prefix} | ({"since": since} if since else {"snapshot": "true"})
        try:
            with node.open("GET", transport.target("watch", query), None, SILENCE_SECONDS) as lines:
                for line in takewhile(lambda line: line.endswith(b"\n"), lines):
                    match event := json.loads(line):
                        case {"type": "put" | "delete"}:
                            pending.append(event)
                            if (size := size + len(line)) > PENDING_BYTES_MAX:
                                raise Error("too-large", "the snapshot or commit is too large")
                        case {"type": "resolved"}:
                            if since:
                                commits = groupby(pending, lambda change: change["version"])
                                yield from (to_commit(*commit) for commit in commits)
                            else:
                                yield to_commit(event["version"], pending, is_snapshot=True)
                            since, pending, size = event["version"], [], 0
                            failed = math.inf
                            if pid != os.getpid():
                                break  # The stream belongs to the parent process.
                        case {"type": "erased"}:
                            raise Error("gone", "a range was deleted: read the keys again")
                        case {"type": "stalled"}:
                            failed = min(failed, time.monotonic())
                            if time.monotonic() - failed >= transport.retry_time:
                                raise Unavailable("stalled", event["detail"])
                        case {"type": "error"}:
                            raise from_problem(event)
                raise Unavailable("unreachable", f"{node.url.netloc}: the watch has ended")
        except Error as error:
            is_gone, failed = snapshot and error.code == "gone", min(failed, time.monotonic())
            is_over = time.monotonic() - failed >= transport.retry_time
            if is_over or not (is_gone or isinstance(error, Unavailable)):
                raise
            since = "" if is_gone else since
            transport.leave(node)
        time.sleep(PAUSE_SECONDS_MAX)
