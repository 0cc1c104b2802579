"""Each call on a healthy cluster."""

import os
import pickle
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

from support import HANG_SECONDS, ROOT, Case, Request, eventually

import stratakv
from stratakv import ConditionFailed, Error, Transaction

ODD = [b"a/../b", b"//", b".", b"a b+c&d=e?f#%2F", "é€".encode(), bytes(range(256)), b"\xff\xff"]


class Keys(Case):
    def test_any_bytes_return_through_every_call(self) -> None:
        pairs = {self.p + key: key for key in ODD} | {self.p: b"", self.p + b"\xfe" * 8000: b"\0"}
        commits = self.db.watch(self.p)
        for key, value in pairs.items():
            self.db.put(key, value)
            self.assertEqual(self.db.get(key), value)
            self.assertEqual(next(commits).changes, {key: value})
        self.assertEqual(self.db.transact(lambda tx: tx.get_many(pairs)), [*pairs.values()])
        with patch("stratakv._transaction.PAGE_KEYS", 1):
            self.assertEqual([*self.db.scan(self.p)], sorted(pairs.items()))
        for key in pairs:
            self.assertEqual(next(self.db.scan(key))[0], key)
            self.db.delete(key)
            self.assertIsNone(self.db.get(key))

    def test_large_values_fit_up_to_the_limit_of_a_request(self) -> None:
        for value in (bytes(1 << 20), b"x" * (3 << 20)):
            self.db.put(self.p, value)
            self.assertEqual(self.db.get(self.p), value)
        with self.assertRaisesRegex(Error, "^too-large"):
            self.db.put(self.p, b"x" * (4 << 20))

    def test_scan_pages_through_one_snapshot(self) -> None:
        keys = [self.p + b"%d" % number for number in range(7)]
        self.db.transact(lambda tx: [tx.put(key, "old") for key in keys])
        with patch("stratakv._transaction.PAGE_KEYS", 2):
            scan = self.db.scan(self.p)
            first = next(scan)
            self.db.put(keys[-1], "new")
            self.assertEqual([first, *scan], [(key, b"old") for key in keys])
            self.assertEqual([*dict(self.db.scan(self.p, limit=3))], keys[:3])
            self.assertEqual([*dict(self.db.scan(start=keys[1], end=keys[4]))], keys[1:4])

    def test_keys_expire_unless_they_are_touched(self) -> None:
        self.db.put(self.p, "v", ttl=3600)
        self.db.transact(lambda tx: tx.touch(self.p, 1))
        eventually(lambda: self.db.get(self.p) is None)
        with self.assertRaises(ConditionFailed):
            self.db.transact(lambda tx: tx.touch(self.p, 3600))
        with self.assertRaises(ValueError):
            self.db.put(self.p, "v", ttl=0)

    def test_counter_stays_within_its_bounds(self) -> None:
        self.assertEqual([self.db.add(self.p, 2**62), self.db.add(self.p, -1)], [2**62, 2**62 - 1])
        with self.assertRaises(ConditionFailed):
            self.db.add(self.p, -(2**62), min=0)
        self.assertEqual(self.db.add(self.p, 0), 2**62 - 1)


class Transactions(Case):
    def test_function_reads_one_snapshot_and_runs_again_after_a_conflict(self) -> None:
        a, b = self.p + b"a", self.p + b"b"
        seen: list[tuple[bytes | None, bytes | None]] = []

        def copy(tx: Transaction) -> int:
            first = tx.get(a)
            if not seen:
                self.db.transact(lambda other: (other.put(a, "1"), other.put(b, "1")))
                self.assertEqual([*tx.scan(self.p)], [])
            seen.append((first, tx.get(b)))
            tx.put(self.p + b"copy", first or "none")
            return len(seen)

        self.assertEqual(self.db.transact(copy), 2)
        self.assertEqual(seen, [(None, None), (b"1", b"1")])
        self.assertEqual(self.db.get(self.p + b"copy"), b"1")

    def test_function_reads_its_own_writes(self) -> None:
        a, b, c = (self.p + name for name in (b"a", b"b", b"c"))
        self.db.put(a, "old")

        def replace(tx: Transaction) -> None:
            tx.put(b, "new")
            self.assertEqual(tx.get_many([a, b, a]), [b"old", b"new", b"old"])
            tx.delete_prefix(self.p)
            tx.put(c, "")
            self.assertEqual(tx.get_many([a, b, c]), [None, None, b""])
            for key in (a, c):
                self.assertRaises(ValueError, tx.add, key)

        self.db.transact(replace)
        self.assertEqual([*self.db.scan(self.p)], [(c, b"")])

    def test_exception_discards_the_writes_and_leaves_the_id_unused(self) -> None:
        with self.assertRaises(ZeroDivisionError):
            self.db.transact(lambda tx: (tx.add(self.p), 1 / 0), id=self.p)

        def pay(tx: Transaction) -> str:
            tx.add(self.p)
            return "paid"

        with ThreadPoolExecutor(4) as pool:
            results = [*pool.map(lambda _: self.db.transact(pay, id=self.p), range(4))]
        self.assertCountEqual(results, ["paid", None, None, None])
        self.assertEqual(self.db.get(self.p), b"1")

    def test_function_that_has_not_run_leaves_no_receipt(self) -> None:
        def lazy(tx: Transaction) -> Iterator[None]:
            tx.put(self.p, "never")
            yield

        self.assertRaises(TypeError, self.db.transact, lazy, id=self.p)
        self.assertEqual(self.db.transact(lambda _: "ran", id=self.p), "ran")

    def test_markers_and_receipts_expire(self) -> None:
        db = self.connect(own_prefix=self.p)
        for number in range(3):
            db.transact(lambda _: None, id=str(number))
        [page] = db._transport.pages({"prefix": self.p})
        self.assertEqual([item["ttl"] > 3600 for item in page["items"]], [True] * 3 + [False])

    def test_threads_and_forked_processes_share_a_client(self) -> None:
        def count(name: bytes) -> None:
            for number in range(1, 6):
                self.db.transact(lambda tx: tx.put(self.p, str(int(tx.get(self.p) or 0) + 1)))
                self.assertEqual(self.db.add(self.p + name), number)

        def state() -> set[object]:
            """Returns what two processes must not share."""
            socket: Any = self.db._transport.node.idle[-1][1].sock
            return {self.db._committer.idle[-1].key, socket, socket.context}

        count(b"a")
        with ThreadPoolExecutor(2) as pool:
            [*pool.map(count, [b"b", b"c"])]
        watch = self.db.watch(self.p + b"child")
        self.addCleanup(watch.close)
        self.db.put(self.p + b"child-0", "")
        next(watch)
        with self.db.lock(self.p + b"lock", ttl=3600) as lock:
            inherited = state()
            # Python warns of the lock's thread, which only waits.
            with warnings.catch_warnings(action="ignore"):
                child = os.fork()
            if child == 0:
                try:
                    signal.alarm(HANG_SECONDS)
                    count(b"child")
                    self.assertEqual(state() & inherited, set())
                    self.assertEqual(next(watch).changes, {self.p + b"child": b"1"})
                    self.assertFalse(lock.held or lock.release())
                    os._exit(0)
                finally:
                    traceback.print_exc()
                    os._exit(1)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            count(b"parent")
            self.db.transact(lambda tx: tx.add(self.p), lock=lock)
        self.assertEqual(next(watch).changes, {self.p + b"child": b"1"})
        self.assertEqual(self.db.get(self.p), b"26")


class Connections(Case):
    def test_connection_is_kept_also_after_an_error(self) -> None:
        requests: list[Request] = []
        db = self.connect(requests.append, urls=self.cluster.urls[:1])
        db.put(self.p, "v")
        [(_, connection)] = db._transport.node.idle
        socket = connection.sock
        self.assertEqual([db.get(self.p + b"absent"), db.get(self.p)], [None, b"v"])
        self.assertEqual([kept.sock for _, kept in db._transport.node.idle], [socket])

    def test_certificate_and_keyspace_replace_the_token(self) -> None:
        files = [self.cluster.dir / "admin" / name for name in ("cert.pem", "key.pem")]
        self.db.put(self.p, "v")
        self.assertEqual(self.connect(token="", cert=files, keyspace="shop").get(self.p), b"v")

    def test_user_with_a_prefix_must_keep_its_markers_there(self) -> None:
        token, key = self.cluster.tokens["photos"], b"photos/" + self.p
        with self.assertRaisesRegex(Error, "^denied"):
            self.connect(token=token).put(key, "v")
        self.assertEqual(self.connect(token=token, own_prefix="photos/own/").add(key), 1)

    def test_refusals_are_not_repeated_and_show_no_secret(self) -> None:
        token = self.cluster.tokens["shop"]
        wrong = token[:-1] + ("0" if token[-1] != "0" else "1")
        for options, code in (({"token": wrong}, "invalid-token"), ({"ca": None}, "tls")):
            with self.assertRaises(Error) as raised:
                (db := self.connect(None, **options)).get(self.p)
            error = pickle.loads(pickle.dumps(raised.exception))
            self.assertEqual((type(error), error.code), (Error, code))
            shown = [*traceback.format_exception(raised.exception), repr(vars(db))]
            self.assertNotIn(token[:-1], "".join(shown))

    def test_bad_settings_are_refused_and_not_quoted(self) -> None:
        url = self.cluster.urls[0]
        for urls, token in (
            (url, "secret\nline"),
            (url.replace("//", "//user:secret@"), None),
            (url.removeprefix("https://"), None),
            (url + "/api", None),
            ([], None),
            ("http://node.invalid", "secret"),
        ):
            with self.assertRaises(ValueError) as raised:
                stratakv.connect(urls, token=token)
            self.assertNotIn("secret", str(raised.exception))


class Installed(Case):
    def test_examples_of_the_readme_run_wherever_the_package_is_installed(self) -> None:
        env = os.environ | {"STRATA_TOKEN": self.cluster.tokens["shop"]}
        env["STRATA_SECURITY_CA_PATH"] = str(self.cluster.ca)
        pythons = os.environ.get("INSTALLED_PYTHONS", sys.executable).split(":")
        for python in pythons:
            for readme in ("README.md", "clients/python/README.md"):
                code = (ROOT / readme).read_text().split("```python\n")[1].split("```")[0]
                head, url, tail = code.partition("http://localhost:2379")
                self.assertTrue(url and ":2379" not in tail)
                code = head + ",".join(self.cluster.urls) + tail
                shown = [line.split("# ")[1] for line in code.splitlines() if "print(" in line]
                with tempfile.TemporaryDirectory() as cwd:
                    output = subprocess.check_output([python, "-c", code], cwd=cwd, env=env)
                self.assertEqual(output.decode().splitlines(), shown)
        self.assertTrue(Path(stratakv.__file__).with_name("py.typed").exists())
