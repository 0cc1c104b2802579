"""Locks, watches and queues."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch
from urllib.parse import parse_qs, urlsplit

from support import HANG_SECONDS, Case, Request, eventually, lost

from stratakv import Error, LockHeld, LockLost, Queue, Unavailable
from stratakv._transport import Node


class Locks(Case):
    def test_lock_passes_to_a_waiter_with_a_higher_token(self) -> None:
        holders = self.db.holders(self.p)
        self.assertEqual(next(holders), {})
        with ThreadPoolExecutor() as pool:
            with self.db.lock(self.p, ttl=3600, value="first") as first:
                self.assertEqual(next(holders), {self.p: "first"})
                self.assertRaises(LockHeld, self.db.lock, self.p, wait=0)
                waiter = pool.submit(self.db.lock, self.p, ttl=3600, value="second")
                self.assertFalse(first.wait_lost(0.1) or waiter.done())
            with waiter.result(HANG_SECONDS) as second:
                self.assertGreater(second.token, first.token)
                self.assertIn({self.p: "second"}, holders)
                with self.assertRaises(LockLost):
                    self.db.transact(lambda tx: tx.add(self.p + b"n"), lock=first)
                self.db.transact(lambda tx: tx.add(self.p + b"n"), lock=second)
        self.assertEqual(
            [first.held, second.held, self.db.get(self.p + b"n")], [False, False, b"1"]
        )

    def test_renewal_reports_a_deleted_lock(self) -> None:
        often = patch("stratakv._lock.RENEWALS_PER_TTL", 3600)
        with often, self.assertRaises(LockLost), self.db.lock(self.p, ttl=3600) as lock:
            self.db.delete(self.p)
            self.assertTrue(lock.wait_lost(HANG_SECONDS))

    def test_lock_ends_on_time_although_its_renewal_hangs(self) -> None:
        ended = threading.Event()

        def tap(request: Request) -> None:
            if threading.current_thread().name == "stratakv lock":
                ended.wait()
                raise lost()

        lock = self.connect(tap).lock(self.p, ttl=3)
        self.assertTrue(lock.wait_lost(HANG_SECONDS))
        ended.set()
        self.assertFalse(lock.held or lock.release())

    def test_default_ttl_has_room_for_a_timeout_on_each_of_three_nodes(self) -> None:
        lock = self.db.lock(self.p)
        self.assertLess(lock._period + 3 * lock._renewals.timeout, lock._ttl)
        lock.release()


class Watches(Case):
    def test_commits_are_whole_and_resume_from_a_version(self) -> None:
        a, b = self.p + b"a", self.p + b"b"
        self.db.put(a, "0")
        commits = self.db.watch(self.p)
        self.db.transact(lambda tx: (tx.put(a, "1"), tx.put(b, "1")))
        self.db.transact(lambda tx: (tx.delete(a), tx.put(b, "2")))
        first, second = next(commits), next(commits)
        self.assertEqual([first.changes, second.changes], [{a: b"1", b: b"1"}, {a: None, b: b"2"}])
        self.assertEqual(next(self.db.watch(self.p, since=first.version)), second)

    def test_stream_that_is_cut_within_a_commit_loses_and_repeats_nothing(self) -> None:
        keys, cuts, usual = [self.p + b"a", self.p + b"b"], [1, 2], Node.open

        def cut(lines: Any) -> Any:
            puts = cuts.pop() if cuts else -1
            for line in lines:
                if (puts := puts - (b'"put"' in line)) == 0:
                    yield line[:-5]
                    return
                yield line

        @contextmanager
        def cutting(*request: Any) -> Any:
            with usual(*request) as lines:
                yield cut(lines)

        commits = self.db.watch(self.p)
        for value in "12":
            self.db.transact(lambda tx, v=value: [tx.put(key, v) for key in keys])  # type: ignore[misc]
        with patch.object(Node, "open", cutting):
            found = [next(commits).changes, next(commits).changes]
        self.assertEqual((found, cuts), ([dict.fromkeys(keys, v) for v in (b"1", b"2")], []))

    def test_range_deletion_ends_a_watch_or_renews_its_snapshot(self) -> None:
        self.db.transact(lambda tx: (tx.put(self.p + b"a", ""), tx.put(self.p + b"b", "")))
        commits, copies = self.db.watch(self.p), self.db.watch(self.p, snapshot=True)
        self.assertEqual(len(next(copies).changes), 2)
        self.cluster.admin(f"txn delete-range --keyspace shop --prefix {self.p.decode()}a")
        with self.assertRaisesRegex(Error, "^gone"):
            next(commits)
        copy = next(copies)
        self.assertEqual((copy.is_snapshot, copy.changes), (True, {self.p + b"b": b""}))

    def test_watch_gives_up_after_its_retry_time(self) -> None:
        def tap(_: Request) -> None:
            raise lost()

        with self.assertRaises(Unavailable):
            next(self.connect(tap, retry_time=0.1).watch(self.p, snapshot=True))


class Queues(Case):
    def test_jobs_come_in_order_and_only_when_they_are_due(self) -> None:
        queue = Queue(self.db, self.p, lease=3600)
        queue.push("much later", delay=3600)
        for value in (b"\xff", b"", b"\xff"):
            queue.push(value, id=self.p + value)
        queue.push("later", delay=0.5)
        jobs = [eventually(queue.claim) for _ in range(3)]
        self.assertEqual([job and job.value for job in jobs], [b"\xff", b"", b"later"])
        self.assertIsNone(queue.claim())

    def test_id_of_a_job_belongs_to_its_queue(self) -> None:
        self.db.transact(lambda _: None, id=self.p)
        for name in (b"a", b"b"):
            queue = Queue(self.db, self.p + name, lease=3600)
            queue.push("job", id=self.p)
            self.assertTrue(eventually(queue.claim))
        self.assertRaises(ValueError, queue.push, "job", id="")

    def test_largest_job_can_be_claimed(self) -> None:
        queue, largest = Queue(self.db, self.p, lease=3600), b"\x01" * (512 << 10)
        self.assertRaises(ValueError, queue.push, largest + b"x")
        queue.push(largest)
        job = eventually(queue.claim)
        self.assertTrue(job and job.value == largest)

    def test_unfinished_job_returns_until_it_is_a_dead_letter(self) -> None:
        queue = Queue(self.db, self.p + b"q", lease=0, tries=2)
        queue.push("poison")
        first, second = queue.claim(), queue.claim()
        assert first and second
        self.assertEqual((first.tries, second.tries, queue.finish(first)), (1, 2, False))
        queue.push("good")
        good = queue.claim()
        assert good and queue.finish(good)
        self.assertEqual((good.value, queue.claim()), (b"good", None))
        self.assertEqual([*dict(self.db.scan(self.p + b"q/dead/")).values()], [b"poison"])

    def test_workers_finish_each_job_once_while_the_head_advances(self) -> None:
        queue, done = Queue(self.db, self.p + b"q", lease=3600), self.p + b"done/"

        def work(number: int) -> None:
            queue.push(str(number))
            while job := queue.claim():
                self.assertTrue(queue.finish(job, lambda tx: tx.add(done + job.value)))

        with patch("stratakv._queue.HEAD_SECONDS", 0), ThreadPoolExecutor(3) as pool:
            [*pool.map(work, range(12))]
        self.assertEqual(dict(self.db.scan(done)), {done + b"%d" % n: b"1" for n in range(12)})

    def test_job_that_is_pushed_during_a_claim_is_not_passed(self) -> None:
        other, pushed = Queue(self.db, self.p, lease=3600), list[Request]()

        def withhold(request: Request) -> None:
            if request.has("/due/") and not pushed:
                pushed.append(request)
                self.assertIsNone(racing.claim())

        def deliver(request: Request) -> None:
            if request.has('"put"') and request.has("/head"):
                pushed[0].deliver()

        racing = Queue(self.connect(deliver), self.p)
        with patch("stratakv._queue.HEAD_SECONDS", 0):
            Queue(self.connect(withhold), self.p).push("job")
            self.assertIsNotNone(other.claim())

    def test_empty_head_reads_no_finished_job(self) -> None:
        requests: list[Request] = []
        queue = Queue(self.connect(requests.append), self.p, lease=0)
        queue.push("job")
        job = queue.claim()
        assert job and queue.finish(job)
        with patch("stratakv._queue.HEAD_SECONDS", 0):
            self.assertEqual([queue.claim() for _ in range(3)], [None] * 3)
        scan = [request for request in requests if request.has("start=")][-1]
        self.assertGreater(parse_qs(urlsplit(scan.target).query)["start"][0].encode(), job.key)
