"""Transactional keys that expire, adds in transactions, and deletion by prefix."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from support import Client, equal, eventually

DAY = 86_400


def header(api: Client, target: str) -> str | None:
    def ask() -> tuple[int, str | None]:
        with closing(api.connect()) as connection:
            connection.request("HEAD", api.path(target))
            response = connection.getresponse()
            return response.status, response.headers["Strata-TTL"]

    return eventually(ask, lambda found: found[0] != 503)[1]


def days(api: Client) -> dict[str, int | None]:
    """Returns the days that each key has left."""
    items = api.get(f"txn?prefix={api.prefix}")["items"]
    return {
        item["key"].removeprefix(api.prefix): round(item["ttl"] / DAY) if "ttl" in item else None
        for item in items
    }


def test_each_write_sets_keeps_or_removes_the_ttl(api: Client) -> None:
    a, b, c, d = (api.prefix + name for name in "abcd")
    api.expect(204, "PUT", f"txn/{a}?ttl={DAY}", b"x" * 200_000)
    api.txn(
        put=[{"key": b, "value": "v", "ttl": 2 * DAY}],
        add=[{"key": c, "by": 1, "ttl": 3 * DAY}, {"key": d, "by": 1}],
    )
    equal(days(api), {"a": 1, "b": 2, "c": 3, "d": None})
    assert int(header(api, f"txn/{a}") or 0) > DAY / 2
    equal([header(api, f"txn/{d}"), header(api, f"txn/{d}?with_ttl=true")], [None, "0"])
    equal(["ttl" in item for item in api.txn(get=[a, d])["items"]], [True, False])
    written = api.txn(
        touch=[{"key": a, "ttl": 5 * DAY}],
        put=[{"key": b, "value": "v"}],
        add=[{"key": key, "by": 2, "ttl": 9 * DAY} for key in (c, d)],
    )
    equal(written["sums"], [3, 3])
    equal(days(api), {"a": 5, "b": None, "c": 3, "d": 9})
    equal(api.get(f"txn/{a}"), b"x" * 200_000)


def test_expiry_reaches_watches_waits_and_the_history(api: Client) -> None:
    key = api.prefix + "login"
    with api.watch(f"prefix={api.prefix}") as events:
        equal(next(events)["type"], "resolved")
        version = api.expect(204, "PUT", f"txn/{key}?ttl=1", b"ann").version
        api.wait_for("not-found", "GET", f"txn/{key}?after={version}&wait=60")
        changes = (event for event in events if "key" in event)
        put, delete = next(changes), next(changes)
    equal([put["type"], delete["type"], delete["expired"]], ["put", "delete", True])
    history = api.get(f"history?prefix={api.prefix}")
    equal([item["expired"] for item in history["items"]], [1, 0])
    equal(history["most_deletions"], None)
    failed = api.txn("check-failed", touch=[{"key": key, "ttl": DAY}])
    equal([failed["failed"], failed["failed_touch"]], [[], [0]])
    api.txn(check=[{"key": key, "version": None}], put=[{"key": key, "value": "bob"}])


def test_stock_is_sold_exactly_and_a_receipt_counts_once(api: Client) -> None:
    stock, sold = api.prefix + "stock", api.prefix + "sold"
    api.put(stock, b"12")

    def buy(order: int) -> Any:
        receipt = f"{api.prefix}order/{order}"
        node = replace(api, urls=[api.urls[order % len(api.urls)]])
        request = {
            "check": [{"key": receipt, "version": None}],
            "put": [{"key": receipt, "value": "", "ttl": DAY}],
            "add": [{"key": sold, "by": 1}, {"key": stock, "by": -1, "min": 0}],
        }
        body = node.send("POST", "txn", request).body
        return body.get("sums") or (body["failed"], body["failed_add"], body["current"][-1]["value"])

    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(buy, range(16)))
    equal(sorted(found for found in results if len(found) == 2), [[n, 12 - n] for n in range(1, 13)])
    equal([found for found in results if len(found) == 3], [([], [1], "0")] * 4)
    equal(buy(results.index([1, 11])), ([0], [1], "0"))
    api.put(stock, b"many")
    api.txn("cannot-add", add=[{"key": stock, "by": 1}])
    equal(api.txn(add=[{"key": sold, "by": 2**62}])["sums_str"], [str(2**62 + 12)])


def test_prefix_is_deleted_except_for_the_keys_that_are_written(api: Client) -> None:
    api.txn(put=[{"key": api.prefix + name, "value": ""} for name in ["a/1", "a/2", "a/3", "ab"]])
    prefix = [{"prefix": api.prefix + "a/"}]
    equal(api.txn(delete=prefix, put=[{"key": api.prefix + "a/2", "value": "new"}])["deleted"], 2)
    equal(list(days(api)), ["a/2", "ab"])
    equal([api.txn(delete=prefix)["deleted"] for _ in range(2)], [1, 0])


def test_commands_exports_backups_and_undo_keep_the_ttl(api: Client) -> None:
    name = "k" + api.prefix.rstrip("/")
    api.strata(f"keyspace create {name}")
    own, space = replace(api, keyspace=name), f"--keyspace {name}"
    a, b, c, d = (api.prefix + key for key in "abcd")
    own.wait_for("not-found", "GET", f"txn/{a}")
    own.strata(f"txn {space}", f"put {a} 1 ttl=1d\nput {b} 2\nput {c} 3\ntouch {c} ttl=3d")
    own.strata(f"txn put {space} {d} 4 --ttl 1")
    expected = {"a": 1, "b": None, "c": 3}
    before = own.get(f"history/{d}")["items"][-1]["version"]
    eventually(lambda: days(own) == expected)
    assert int(own.strata(f"txn ttl {space} {a}")) > DAY / 2
    equal(own.strata(f"txn add {space} {a} -2 --min 0"), "")
    rows = own.strata(f"txn export {space} -")
    equal(["ttl" in json.loads(row) for row in rows.splitlines()], [True, False, True])
    with TemporaryDirectory() as directory:
        archive = Path(directory) / "archive"
        own.strata(f"backup create {archive} {space}")
        for command, lines in [
            (f"txn import {space} -", rows),
            (f"undo {space} --to {before} --yes", ""),
            (f"backup restore {archive} {space} --overwrite", ""),
        ]:
            own.txn(delete=[a], put=[{"key": c, "value": "3"}])
            own.strata(command, lines)
            equal((command, days(own)), (command, expected))
        own.strata(f"backup restore {archive} {space} --as {name}copy")
        copy = replace(own, keyspace=f"{name}copy")
        copy.wait_for(200, "GET", f"txn/{a}")
        equal(days(copy), expected)
