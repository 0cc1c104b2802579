"""Requests that a node must refuse, with or without TLS."""

from dataclasses import replace
from typing import Any

from support import MIB, Client, equal, put, routes


def test_errors_name_the_parameter_or_field(api: Client) -> None:
    key = api.prefix
    cases: list[tuple[Any, ...]] = [
        *(("limit", "GET", f"txn?limit={limit}") for limit in (0, -1, 1001, "x", 10**30)),
        ("reverse", "GET", "kv?reverse=maybe"),
        ("at", "GET", f"txn/{key}?at=yesterday"),
        ("at", "GET", f"kv/{key}?at=-1s"),
        ("ttl", "PUT", f"txn/{key}?ttl=-1"),
        ("ttl", "PUT", f"txn/{key}?ttl={2**64 - 1}"),
        ("ttl", "PUT", f"kv/{key}?ttl=-1"),
        ("ttl", "PUT", f"kv/{key}?ttl={2**64 - 1}"),
        ("since", "GET", "watch?key=k&since=x"),
        ("prefix", "GET", "watch?key=k&prefix=k"),
        ("token", "DELETE", f"lock/{key}"),
        ("token", "DELETE", f"lock/{key}?token=x"),
        ("owner", "POST", f"lock/{key}", {"ttl": 5}),
        *(("ttl", "POST", f"lock/{key}", {"owner": "me", "ttl": ttl}) for ttl in (2, 3601)),
        ("old", "POST", "kv", {"key": key, "new": "v"}),
        ("new", "POST", "kv", {"key": key, "old": None}),
        *(("add", "POST", "kv", {"key": key, "add": amount}) for amount in ("1", 1.5, 2**63, None)),
        ("add", "POST", "kv", {"key": key, "add": 1, "old": "1", "new": "2"}),
        ("ttl", "POST", "kv", {"key": key, "add": 1, "ttl": 2**64 - 1}),
        ("key", "POST", "kv", {"key": "", "add": 1}),
        ("with_ttl", "GET", f"kv/{key}?with_ttl=60"),
        ("value", "POST", "txn", {"put": [{"key": key}]}),
        ("ttl", "POST", "txn", {"put": [{**put(key, 1), "ttl": 0.5}]}),
        ("ttl", "POST", "txn", {"touch": [{"key": key, "ttl": 0}]}),
        ("min", "POST", "txn", {"add": [{"key": key, "by": 1, "min": 2, "max": 1}]}),
        ("prefix", "POST", "txn", {"delete": [{"prefix": ""}]}),
        ("prefix", "POST", "txn", {"delete": [{"prefix": key, "hex": "00"}]}),
        ("twice", "POST", "txn", {"add": [{"key": key, "by": 1}], "delete": [key]}),
        ("version", "POST", "txn", {"check": [{"key": key}], "put": [put(key, 1)]}),
        ("get", "POST", "txn", {"get": [key], "put": [put(key, 1)]}),
        *(("hex", "POST", "txn", {"get": [{"hex": text}]}) for text in ("f", "zz", "aéa")),
        ("as a string", "POST", "txn", {"put": [{"key": key, "value": {"qty": 1}}]}),
        ("`next`", "GET", "txn??at=-1s"),
        ("`at`", "POST", "txn?at=-1s", {"put": [put(key, 1)]}),
        ("key", "PUT", f"txn/{key}?key={key}", b"v"),
        ("key", "PUT", "txn/?key=", b"v"),
        *(
            ("content-range", "PUT", f"txn/{key}", b"v", {"Content-Range": f"bytes {part}"})
            for part in ("6-6/7", "0-0/7", "0-0/*", "0-6/7", "*/1")
        ),
        ("if-match", "PUT", f"txn/{key}", b"v", {"If-Match": 'W/"1"'}),
        ("if-none-match", "PUT", f"txn/{key}", b"v", {"If-None-Match": '"1-1"'}),
        ("if-none-match", "PUT", f"kv/{key}", b"v", {"If-None-Match": "*"}),
    ]
    for method, target, body in routes(key):
        cases.append(("typo", method, target + ("&" if "?" in target else "?") + "typo=1", body))
        if isinstance(body, dict):
            cases.append(("typo", method, target, {**body, "typo": 1}))
    wrong = []
    for word, *request in cases:
        response = api.send(*request)
        if response.outcome != "invalid" or word not in response.body["detail"].lower():
            wrong.append(f"{word}: {request}: {response}")
    assert not wrong, "\n".join(wrong)
    for route in ("txn", "kv"):
        equal(api.scan(route, f"prefix={key}"), {})


def test_malformed_requests_are_invalid(api: Client) -> None:
    key = api.prefix
    for target in ("txn", "kv", f"lock/{key}"):
        for body in (b"", b"{", b"{}", b"null", b"\xff", b"[" * 10_000):
            api.expect("invalid", "POST", target, body)
    api.txn("invalid", check=[{"key": key, "version": None}])
    api.txn("invalid", put=[put(key, 1), put(key, 2)])
    api.txn("invalid", put=[put(key, 1)], delete=[key])
    api.expect("invalid", "GET", "txn/%zz")
    api.expect("invalid", "GET", f"watch?key={key}&snapshot=true&since={api.put(key)}")


def test_unknown_routes_methods_and_keyspaces_are_refused(api: Client) -> None:
    equal(api.expect("no-route", "GET", "nothing").body["status"], 404)
    for kind in ("txn", "kv", "lock"):
        api.expect("not-found", "GET", f"{kind}/{api.prefix}nothing")
    for request in (
        "PATCH txn/k",
        "POST kv/k",
        "DELETE txn",
        "DELETE kv",
        "PUT watch",
        "PUT lock/k",
    ):
        equal(api.expect("invalid", *request.split()).body["status"], 405)
    for route in routes(api.prefix):
        replace(api, keyspace="missing").expect("no-keyspace", *route)


def test_oversized_requests_name_the_limit(api: Client) -> None:
    key = api.prefix
    large = b" " * (4 * MIB + 1)
    # A list is sent in chunks, without a declared length.
    for body in (large, [large]):
        for request in (("PUT", f"kv/{key}"), ("POST", "txn")):
            detail = api.expect("too-large", *request, body).body["detail"]
            assert "4 MiB" in detail or str(4 * MIB) in detail, detail
    keys = [f"{key}{number}" for number in range(257)]
    assert "1000" in api.txn("too-large", get=[key] * 1001)["detail"]
    assert "256" in api.txn("too-large", delete=keys[1:], put=[put(key, 1)])["detail"]
    for route in ("txn", "kv"):
        response = api.send("PUT", f"{route}/{key}{'k' * 8192}", b"v")
        assert response.outcome in ("invalid", "too-large"), response
        equal(api.scan(route, f"prefix={key}"), {})


def test_browsers_are_refused(api: Client) -> None:
    for header in ({"Origin": api.urls[0]}, {"Origin": "null"}, {"Sec-Fetch-Site": "none"}):
        for route in routes(api.prefix):
            api.expect("browser", *route, header)
    # Node's fetch sends this header.
    api.expect("not-found", "GET", f"txn/{api.prefix}.lock", None, {"Sec-Fetch-Mode": "cors"})


def test_unknown_hosts_are_refused_in_plaintext(api: Client) -> None:
    outcome = "not-found" if api.urls[0].startswith("https") else "host"
    for host in ("other.invalid", "localhost.invalid:2379", "127.0.0.1.invalid"):
        api.expect(outcome, "GET", f"kv/{api.prefix}", None, {"Host": host})
    for host in ("localhost", "localhost:2379", "127.0.0.2", "[::1]:2379"):
        api.expect("not-found", "GET", f"kv/{api.prefix}", None, {"Host": host})
