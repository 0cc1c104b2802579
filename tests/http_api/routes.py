"""Keys, scans and transactions."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime

from contract import SPEC, conforms
from support import MIB, Client, equal, foreign, put


def test_node_serves_the_openapi_file(api: Client) -> None:
    equal(replace(api, keyspace=None).get("openapi.json"), SPEC)


def test_validator_rejects_wrong_responses(_: Client) -> None:
    schema = SPEC["components"]["schemas"]["Problem"]
    valid = {"status": 410, "title": "", "detail": "", "code": "gone"}
    assert conforms(valid, schema)
    for field, value in [("status", 400), ("title", 1), ("extra", 1), ("value", {"hex": "f"})]:
        assert not conforms({**valid, field: value}, schema), field


def test_each_kind_of_key_is_separate_and_shared_with_grpc(api: Client) -> None:
    key = api.prefix
    kinds = [(route, space) for route in ("txn", "kv") for space in (None, "DEFAULT")]
    for route, space in kinds:
        client = replace(api, keyspace=space)
        client.expect("not-found", "GET", f"{route}/{key}")
        client.expect(204, "PUT", f"{route}/{key}", f"<html>{route}{space}")
    for route, space in kinds:
        client = replace(api, keyspace=space).next_node()
        flag = f"--keyspace {space}" if space else ""
        equal(api.strata(f"{route} get {key} {flag}"), f"<html>{route}{space}\n")
        equal(client.get(f"{route}/{key}").decode(), f"<html>{route}{space}")
        for _ in range(2):
            client.expect(204, "DELETE", f"{route}/{key}")
            client.expect("not-found", "GET", f"{route}/{key}")


def test_any_bytes_are_preserved(api: Client) -> None:
    prefix = api.prefix
    binary = {"hex": prefix.encode().hex() + "ff00"}
    for route in ("txn", "kv"):
        for key, value in [("a%20b", b""), ("a+%2F%26", "é".encode()), ("%ff%00", b"\xfe\0")]:
            api.expect(204, "PUT", f"{route}/{prefix}{key}", value)
            equal(api.get(f"{route}/{prefix}{key}"), value)
        pages = api.pages(route, f"prefix={prefix}&limit=1")
        equal(
            [(item["key"], item["value"]) for page in pages for item in page["items"]],
            [(prefix + "a b", ""), (prefix + "a+/&", "é"), (binary, {"hex": "fe00"})],
        )
        equal(list(api.scan(route, f"prefix={prefix}a+")), [prefix + "a b"])
    api.txn(put=[{"key": binary, "value": {"hex": "80"}}])
    equal(api.get(f"txn/{prefix}%FF%00"), b"\x80")


def test_history_is_paged_and_leads_to_the_state_before_a_deletion(api: Client) -> None:
    prefix = api.prefix
    first, second = f"{prefix}a", f"{prefix}b"
    written = api.txn(put=[put(first, 1), put(second, 1)])["version"]
    deleted = api.txn(delete=[first, second])["version"]
    later = api.put(first, b"\xff")

    pages = list(api.pages("history/", f"key={first}&limit=2"))
    equal(
        [[(item["version"], item["value"]) for item in page["items"]] for page in pages],
        [[(later, {"hex": "ff"}), (deleted, None)], [(written, "1")]],
    )
    pages = list(api.pages("history", f"prefix={prefix}&limit=1"))
    equal(
        [(item["puts"], item["deletions"]) for page in pages for item in page["items"]],
        [(1, 0), (0, 2), (2, 0)],
    )
    largest = pages[0]["most_deletions"]
    equal((largest["version"], largest["deletions"]), (deleted, 2))
    before = {first: "1", second: "1"}
    equal(api.scan("txn", f"prefix={prefix}&at={largest['before']}"), before)
    api.strata(largest["undo"].removeprefix("strata ") + " --yes")
    equal(api.scan("txn", f"prefix={prefix}"), before)
    api.expect("gone", "GET", f"history/{first}?at={foreign(later)}")


def test_conditional_writes_follow_etags(api: Client) -> None:
    target = f"txn/{api.prefix}"
    first = api.expect(204, "PUT", target, b"v", {"If-None-Match": "*"})
    equal(api.next_node().expect(200, "GET", target).etag, first.etag)
    second = api.expect(204, "PUT", target, b"v", {"If-Match": first.etag})
    for method in ("PUT", "DELETE"):
        api.expect("check-failed", method, target, None, {"If-None-Match": "*"})
        for stale in (first.version, foreign(second.version)):
            api.expect("check-failed", method, target, None, {"If-Match": f'"{stale}"'})
    api.expect(204, "DELETE", target, None, {"If-Match": second.etag})
    api.expect("check-failed", "PUT", target, b"v", {"If-Match": second.etag})
    api.expect(204, "PUT", target, b"v", {"If-None-Match": "*"})


def test_transaction_writes_only_if_all_checks_hold(api: Client) -> None:
    a, b, c = (api.prefix + name for name in "abc")
    first = api.txn(put=[put(a, 1), put(b, 2)])["version"]
    checks = [{"key": a, "version": None}, *({"key": key, "version": first} for key in (b, c))]
    equal(api.txn("check-failed", check=checks, put=[put(c, 3)], delete=[b])["failed"], [0, 2])
    checks = [{"key": c, "version": None}, *({"key": key, "version": first} for key in (a, b))]
    second = api.txn(check=checks, put=[put(c, 3)], delete=[a])["version"]
    items = api.next_node().txn(get=[c, a, b])["items"]
    equal(
        [(item["key"], item["value"], item["version"]) for item in items],
        [(c, "3", second), (a, None, None), (b, "2", first)],
    )
    equal(api.get(f"txn?prefix={api.prefix}")["items"], [items[2], items[0]])


def test_checks_of_absent_keys_prevent_write_skew(api: Client) -> None:
    def claim(node: Client, own: str, other: str) -> int | str:
        txn = {"check": [{"key": other, "version": None}], "put": [put(own, 1)]}
        return node.send("POST", "txn", txn).outcome

    with ThreadPoolExecutor() as pool:
        for number in range(10):
            keys = [f"{api.prefix}{number}{name}" for name in "ab"]
            outcomes = pool.map(claim, [api, api.next_node()], keys, keys[::-1])
            equal(set(outcomes), {200, "check-failed"})


def test_earlier_times_are_readable(api: Client) -> None:
    key = api.prefix
    version = api.put(key, b"old")
    api.put(key, b"new")
    old = api.expect(200, "GET", f"txn/{key}?at={version}")
    equal((old.body, old.version), (b"old", version))
    equal(api.scan("txn", f"prefix={key}&at={version}"), {key: "old"})
    before = datetime.fromtimestamp(((int(version.split("-")[0]) >> 18) - 2) / 1000, UTC)
    api.expect("not-found", "GET", f"txn/{key}?at={before:%Y-%m-%dT%H:%M:%S.%fZ}")
    api.wait_for(200, "GET", f"txn/{key}?at=-1s")
    api.expect("gone", "GET", f"txn/{key}?at={foreign(version)}")
    api.expect("gone", "GET", f"txn?prefix={key}&at={foreign(version)}")


def test_scans_keep_their_options_across_pages(api: Client) -> None:
    keys = [f"{api.prefix}k{number}" for number in range(5)]
    for route in ("txn", "kv"):
        for key in [api.prefix + "j", *keys, api.prefix + "l"]:
            api.expect(204, "PUT", f"{route}/{key}", b"v")
        ranges = {f"prefix={api.prefix}k": keys, f"start={keys[1]}&end={keys[4]}": keys[1:4]}
        for query, found in ranges.items():
            equal(list(api.scan(route, f"{query}&limit=2")), found)
            equal(list(api.scan(route, f"{query}&limit=2&reverse=true")), found[::-1])
            equal(api.scan(route, f"{query}&limit=2&keys_only=true"), dict.fromkeys(found))


def test_pages_share_a_snapshot(api: Client) -> None:
    keys = [f"{api.prefix}{number:03}" for number in range(256)]
    api.txn(put=[put(key, 1) for key in keys])
    pages = api.pages("txn", f"prefix={api.prefix}")
    first = next(pages)
    api.txn(delete=keys)
    equal(
        [(page["version"], len(page["items"])) for page in [first, *pages]],
        [(first["version"], count) for count in (100, 100, 56)],
    )


def test_responses_are_limited_in_size(api: Client) -> None:
    keys = [api.prefix + name for name in "abc"]
    for key in keys:
        api.put(key, b"v" * 3 * MIB)
    counts = [len(page["items"]) for page in api.pages("txn", f"prefix={api.prefix}")]
    equal(counts[:3], [1, 1, 1])
    equal(len(api.txn(get=keys[:2])["items"]), 2)
    api.txn("too-large", get=keys)


def test_swap_creates_replaces_and_deletes(api: Client) -> None:
    for old, new in [(None, "a"), ("a", ""), ("", None)]:
        swap = {"key": api.prefix, "old": old, "new": new}
        api.expect(204, "POST", "kv", swap)
        equal(api.expect("check-failed", "POST", "kv", swap).body["value"], new)


def test_write_without_a_ttl_removes_the_expiry(api: Client) -> None:
    key = api.prefix
    swap = {"key": key, "old": "1", "new": "2"}
    for request, expires in [
        (("PUT", f"kv/{key}", b"2"), False),
        (("POST", "kv", swap), False),
        (("POST", "kv", swap | {"ttl": 900}), True),
    ]:
        api.expect(204, "PUT", f"kv/{key}?ttl=900", b"1")
        api.expect(204, *request)
        equal(api.strata(f"kv ttl --keyspace DEFAULT {key}") != "no expiry\n", expires)


def test_raw_keys_expire(api: Client) -> None:
    for ttl in (900, 1):
        api.expect(204, "PUT", f"kv/{api.prefix}put{ttl}?ttl={ttl}", b"v")
        swap = {"key": f"{api.prefix}swap{ttl}", "old": None, "new": "v", "ttl": ttl}
        api.expect(204, "POST", "kv", swap)
    for name in ("put", "swap"):
        api.wait_for("not-found", "GET", f"kv/{api.prefix}{name}1")
        equal(api.get(f"kv/{api.prefix}{name}900"), b"v")
