"""Requests that are lost, repeated or late. Real faults cause each case only by chance."""

from collections.abc import Callable

from support import Case, Request, lost

from stratakv import ConditionFailed, Database, Unavailable, UnknownOutcome


class LostRequests(Case):
    def intercepting(self, action: Callable[[Request], object], loses: bool = True) -> Database:
        """Passes the first write of the test's key to `action`, and keeps it as `first`."""
        self.requests: list[Request] = []

        def tap(request: Request) -> None:
            if request.has(self.p.decode() + '"') and request.has('"check"') and not self.requests:
                self.requests.append(request)
                action(request)
                if loses:
                    raise lost()

        return self.connect(tap, own_prefix=self.p + b"own/")

    def late(self) -> str:
        return self.requests[0].deliver()

    def delete_markers(self) -> None:
        self.db.transact(lambda tx: tx.delete_prefix(self.p + b"own/"))

    def test_add_counts_once_and_returns_its_own_sum(self) -> None:
        for loses, expected in ((True, 1), (False, 12)):
            db = self.intercepting(lambda it: (it.deliver(), self.db.add(self.p, 10)), loses)
            self.assertEqual(db.add(self.p), expected)
        self.assertEqual(self.db.get(self.p), b"22")

    def test_function_whose_response_is_lost_returns_its_result(self) -> None:
        db = self.intercepting(Request.deliver)
        self.assertEqual(
            db.transact(lambda tx: (tx.get(self.p), tx.add(self.p)), id=self.p + b"id"), (None,) * 2
        )
        self.assertEqual(self.db.get(self.p), b"1")

    def test_repeated_put_spares_a_later_one(self) -> None:
        self.intercepting(lambda it: (it.deliver(), self.db.put(self.p, "later"))).put(self.p, "v")
        self.assertEqual(self.db.get(self.p), b"later")

    def test_late_put_fails_even_after_its_marker_has_expired(self) -> None:
        self.intercepting(lambda _: None).put(self.p, "first")
        self.db.put(self.p, "later")
        self.assertEqual(self.late(), "check-failed")
        self.delete_markers()
        self.assertEqual((self.late(), self.db.get(self.p)), ("check-failed", b"later"))

    def test_refused_add_cannot_apply_when_its_bound_holds_again(self) -> None:
        with self.assertRaises(ConditionFailed):
            self.intercepting(lambda _: None).add(self.p, -1, min=0)
        self.db.add(self.p)
        self.assertEqual((self.late(), self.db.get(self.p)), ("check-failed", b"1"))

    def test_abandoned_insertion_cannot_apply_when_its_key_is_absent_again(self) -> None:
        db = self.intercepting(lambda _: self.db.put(self.p, "rival"))
        db.transact(lambda tx: tx.get(self.p) or tx.put(self.p, "mine"))
        self.db.delete(self.p)
        self.assertEqual((self.late(), self.db.get(self.p)), ("check-failed", None))

    def test_deleted_marker_is_replaced_unless_it_hides_an_outcome(self) -> None:
        db = self.intercepting(lambda it: (it.deliver(), self.delete_markers()))
        self.assertRaises(UnknownOutcome, db.add, self.p)
        self.assertEqual(db.add(self.p), 2)
        self.delete_markers()
        self.assertEqual(db.add(self.p), 3)

    def test_lost_creation_of_a_marker_is_harmless(self) -> None:
        seen: list[str] = []

        def tap(request: Request) -> None:
            if not seen:
                seen.append(request.deliver())
                raise lost()

        self.assertEqual(self.connect(tap).add(self.p), 1)

    def test_outage_makes_only_a_sent_write_unknown_and_the_next_write_excludes_it(self) -> None:
        withheld: list[Request] = []
        is_down = False

        def tap(request: Request) -> None:
            if is_down:
                withheld.append(request)
                raise lost()

        db = self.connect(tap)
        db.put(self.p, "first")
        is_down, usual, db._transport.retry_time = True, db._transport.retry_time, 0.05
        self.assertRaises(UnknownOutcome, db.put, self.p, "late")
        self.assertRaises(Unavailable, db.get, self.p)
        self.assertRaises(Unavailable, self.connect(tap, retry_time=0.05).put, self.p, "unsent")
        is_down, db._transport.retry_time = False, usual
        db.put(self.p, "last")
        self.assertEqual((withheld[0].deliver(), db.get(self.p)), ("check-failed", b"last"))
