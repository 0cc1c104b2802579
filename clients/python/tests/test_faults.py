"""Nodes that are killed and frozen."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import patch

from support import HANG_SECONDS, Case, Request, eventually, lost

from stratakv import Lock, Transaction, Unavailable, UnknownOutcome

WORKERS = 3
STEPS_PER_PHASE = 5
LOCK_TTL = 3600


class Faults(Case):
    def test_writers_a_lock_and_a_watch_pass_their_failed_node(self) -> None:
        count, mirror, end = (self.p + b"data/" + name for name in (b"count", b"mirror", b"end"))
        watches: list[str] = []
        watcher = self.connect(lambda it: it.has("/watch?") and watches.append(it.url))
        db, stopping = self.connect(timeout=1), threading.Event()
        acknowledged: list[int] = []
        seen: list[int] = []

        def increment(tx: Transaction) -> int:
            number = int(tx.get(count) or 0) + 1
            tx.put(count, str(number))
            tx.put(mirror, str(number))
            return number

        def work(lock: Lock | None) -> None:
            while not stopping.wait(0.05):
                acknowledged.append(db.transact(increment, lock=lock))

        def follow() -> None:
            for commit in commits:
                if end in commit.changes:
                    return
                self.assertEqual(commit.changes[count], commit.changes[mirror])
                seen.append(int(commit.changes[count] or 0))

        def wait_for(condition: Callable[[], bool]) -> None:
            eventually(lambda: any(task.done() and task.result() for task in tasks) or condition())

        def progress() -> None:
            goal, began = len(acknowledged) + WORKERS + STEPS_PER_PHASE, time.monotonic()
            wait_for(lambda: len(seen) >= goal and lock._expiry >= began + LOCK_TTL)

        commits = watcher.watch(self.p + b"data/")
        self.addCleanup(commits.close)
        self.enterContext(patch("stratakv._watch.SILENCE_SECONDS", 3))
        self.enterContext(patch("stratakv._lock.RENEWALS_PER_TTL", LOCK_TTL))
        with (
            db.lock(self.p + b"lock", ttl=LOCK_TTL) as lock,
            ThreadPoolExecutor(WORKERS + 1) as pool,
        ):
            tasks: list[Future[None]] = [pool.submit(follow)]
            tasks += [pool.submit(work, None if n else lock) for n in range(WORKERS)]
            try:
                progress()
                for fault in (self.cluster.frozen, self.cluster.killed):
                    with fault(victim := watches[-1]):
                        node = db._transport.nodes[self.cluster.urls.index(victim)]
                        db._transport.node = lock._renewals.node = node
                        progress()
                    progress()
            finally:
                stopping.set()
                for task in tasks[1:]:
                    task.exception()
                self.db.put(end, "")
            for task in tasks:
                task.result(HANG_SECONDS)
        expected = [*range(1, int(self.db.get(count) or 0) + 1)]
        self.assertEqual((sorted(acknowledged), seen), (expected, expected))

    def test_write_that_waits_in_a_frozen_node_does_not_apply_later(self) -> None:
        sent: list[Request] = []
        db = self.connect(sent.append, timeout=1)
        db.put(self.p, "first")
        with self.cluster.frozen(sent[-1].url):
            sent.clear()
            db.put(self.p, "late")
            self.connect(timeout=1).put(self.p, "last")
        self.assertEqual((sent[0].deliver(), db.get(self.p)), ("check-failed", b"last"))

    def test_watch_tries_another_node_after_a_silence_longer_than_its_retry_time(self) -> None:
        watches: list[str] = []

        def silence(request: Request) -> None:
            if request.has("/watch?"):
                watches.append(request.url)
                if len(watches) == 1:
                    time.sleep(1.1)
                    raise lost()

        commits = (db := self.connect(silence)).watch(self.p)
        self.addCleanup(commits.close)
        self.db.put(self.p, "value")
        db._transport.retry_time = 1
        with suppress(Unavailable):  # The next node may be stalled too.
            self.assertEqual(next(commits).changes, {self.p: b"value"})
        self.assertGreater(len(set(watches)), 1)

    def test_calls_end_while_no_node_responds(self) -> None:
        self.db.put(self.p, "first")
        self.db._transport.timeout = self.db._transport.retry_time = 0.1
        with self.cluster.frozen(*self.cluster.urls):
            self.assertRaises(Unavailable, self.db.get, self.p)
            self.assertRaises(UnknownOutcome, self.db.put, self.p, "second")
