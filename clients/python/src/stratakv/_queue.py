"""A queue of jobs at `NAME/due/TIME/ID/TRIES`, ordered by the cluster's time.

A scan would read every deleted job until garbage collection, so it begins at `start`, which
`NAME/head` holds together with a `floor`. No job is due before `start`. Whoever inserts one checks
the head, and uses a later time than `floor`. A claim may therefore advance `start` up to the old
floor, although its scan misses concurrent insertions.
"""

import secrets
from dataclasses import dataclass, field

from ._database import Database
from ._transaction import Transaction, Work
from ._wire import Data, to_bytes

TICKS_PER_SECOND = 1000 << 18  # The unit of the timestamp with which a version begins.
HEAD_SECONDS = 2  # The head advances at most this often, because that restarts other calls.
JOB_BYTES_MAX = 512 << 10  # A claim writes the job again, and must fit into a request.


@dataclass(frozen=True)
class Job:
    """A claimed job. `tries` counts its claims, including this one."""

    key: bytes
    value: bytes = field(repr=False)
    tries: int


class Queue:
    """Hides a claimed job for `lease` seconds. After `tries` claims, it moves to `NAME/dead/`."""

    def __init__(self, db: Database, name: Data, *, lease: float = 30, tries: int = 5) -> None:
        self._db, self._name, self._lease, self._tries = db, to_bytes(name), lease, tries

    def push(self, value: Data, *, delay: float = 0, id: Data | None = None) -> None:
        """Adds a job that is due after `delay` seconds, unless this queue has had that `id`."""
        if len(to_bytes(value)) > JOB_BYTES_MAX:
            raise ValueError("a job has at most 512 KiB: store its data in a key, and push that")
        scoped = id and self._name + b"/\0" + to_bytes(id)
        self._db.transact(lambda tx: self._insert(tx, value, delay, 0), id=scoped)

    def claim(self) -> Job | None:
        """Returns the job that has been due for longest, or None."""
        while (job := self._db.transact(self._claim)) and job.tries > self._tries:
            pass  # That one is now a dead letter.
        return job

    def finish(self, job: Job, fn: Work[object] = lambda _: None) -> bool:
        """Removes a job, and commits `fn` with that. Returns False if it has been claimed again."""

        def remove(tx: Transaction) -> bool:
            if is_mine := tx.get(job.key) is not None:
                tx.delete(job.key)
                fn(tx)
            return is_mine

        return self._db.transact(remove)

    def _head(self, tx: Transaction) -> tuple[int, int, int]:
        start, floor = map(int, (tx.get(self._name + b"/head") or b"0 0").split())
        return start, floor, max(floor, int(str(tx._version).partition("-")[0]))

    def _due(self, time: int) -> bytes:
        return b"%b/due/%020d/" % (self._name, time)

    def _insert(self, tx: Transaction, value: Data, delay: float, tries: int) -> bytes:
        due = self._head(tx)[2] + int(max(delay, 0) * TICKS_PER_SECOND)
        tx.put(key := self._due(due) + f"{secrets.token_hex(8)}/{tries}".encode(), value)
        return key

    def _claim(self, tx: Transaction) -> Job | None:
        start, floor, now = self._head(tx)
        first, job = now, None
        for key, value in tx.scan(start=self._due(start), end=self._due(now + 1), limit=1):
            _, due, name, tries = key.rsplit(b"/", 3)
            tx.get(key)  # Unlike the scan, this makes two claims of the job conflict.
            tx.delete(key)
            if int(tries) < self._tries:
                key = self._insert(tx, value, self._lease, int(tries) + 1)
            else:
                tx.put(b"%b/dead/%b-%b" % (self._name, due, name), value)
            first, job = int(due), Job(key, value, int(tries) + 1)
        if now >= floor + HEAD_SECONDS * TICKS_PER_SECOND:
            tx.put(self._name + b"/head", f"{min(first, floor)} {now}")
        return job
