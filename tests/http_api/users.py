"""Needs access control, with the users alice, bob and carol, but not stranger.

NAME_CERT_PATH and NAME_KEY_PATH name their files. Alice and Bob are each granted the prefix
`name/` and the keyspace `name`.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

from pages import browse
from support import Client, equal, put, routes
from watches import changes, written


def user(api: Client, name: str, keyspace: str | None = None) -> Client:
    return replace(api, identity=name.upper(), keyspace=keyspace)


def use_every_route(api: Client, key: str) -> None:
    *requests, acquire, _ = routes(key)
    for request in requests:
        response = api.send(*request)
        assert response.outcome in (200, 204), (api, request, response)
    token = api.expect(200, *acquire).body["token"]
    api.expect(204, "DELETE", f"{acquire[1]}?token={token}")


def test_only_a_user_with_a_grant_can_wait_for_a_change(api: Client) -> None:
    alice, key = user(api, "alice"), f"alice/{api.prefix}awaited"
    wait = f"after={alice.put(key)}&wait=1"
    for target in (f"txn/{key}?{wait}", f"txn?prefix={key}&{wait}"):
        alice.wait_for(304, "GET", target)
        user(api, "bob").expect("denied", "GET", target)


def test_concurrent_users_have_only_their_own_grants(api: Client) -> None:
    def act(name: str, other: str, in_keyspace: bool) -> None:
        owner = user(api, other, other if in_keyspace else None)
        outsider = user(api, name, owner.keyspace)
        key = f"{other}/{api.prefix}secret"
        for route in ("txn", "kv"):
            owner.expect(204, "PUT", f"{route}/{key}", b"secret")
        # The outsider must not join the owner's feed.
        with owner.watch(f"prefix={key}") as stream:
            next(stream)
            for _ in range(2):
                use_every_route(user(api, name, name if in_keyspace else None), f"{name}/{key}")
                for method, target, body in routes(key):
                    outsider.expect("denied", method, target, body)
        checks = [{"key": key, "version": None}]
        outsider.txn("denied", check=checks, put=[put(f"{name}/{key}", 1)])
        for route in ("txn", "kv"):
            equal(owner.scan(route, f"prefix={key}"), {key: "secret"})

    with ThreadPoolExecutor(5) as pool:
        admin = pool.submit(use_every_route, api, api.prefix)
        list(pool.map(act, ["alice", "bob"] * 2, ["bob", "alice"] * 2, [False, False, True, True]))
        admin.result()


def test_key_browser_shows_only_the_granted_keys(api: Client) -> None:
    prefix = f"alice/{api.prefix}"
    for keyspace in (None, "alice"):
        alice = user(api, "alice", keyspace)
        for route in ("txn", "kv"):
            alice.expect(204, "PUT", f"{route}/{prefix}hidden", b"secret")
        for parameters, text in [
            ({"prefix": prefix}, "hidden"),
            ({"prefix": prefix, "history": "true"}, "hidden"),
            ({"key": f"{prefix}hidden"}, "secret"),
            ({"key": f"{prefix}hidden", "kind": "raw"}, "secret"),
        ]:
            for name in ("alice", "bob", "stranger"):
                page = browse(user(api, name, keyspace), None, **parameters)
                equal((name, text in page.text), (name, name == "alice"))


def test_key_browser_lists_only_the_granted_keyspaces(api: Client) -> None:
    for viewer, names in [(api, {"alice", "bob"}), (user(api, "alice"), {"alice"})]:
        equal(set(browse(viewer, prefix=api.prefix).texts("a")) & {"alice", "bob"}, names)


def test_only_the_certificate_names_the_user(api: Client) -> None:
    for method, target, body in routes(api.prefix):
        user(api, "stranger").expect("denied", method, target, body)
        user(api, "alice", "bob").expect("denied", method, target, body, {"strata-caller": "bob"})
        with closing(replace(api, identity=None).connect()) as connection:
            connection.request(method, api.path(target))
            equal(connection.getresponse().status, 403)


def test_read_only_grant_allows_a_watch_until_it_is_revoked(api: Client) -> None:
    key = api.prefix
    api.strata("user grant carol --keyspace DEFAULT --read-only")
    carol = user(api, "carol", "DEFAULT")
    carol.wait_for("not-found", "GET", f"txn/{key}")
    for method, target, body in routes(key)[:-1]:
        if method != "GET" and body != {"get": [key]}:
            carol.expect("denied", method, target, body)
    with carol.watch(f"prefix={key}") as stream:
        next(stream)
        version = api.put(key)
        equal(changes(stream, 1), [written(key, version)])
        for target in (f"history/{key}", f"history?prefix={key}"):
            equal([item["version"] for item in carol.get(target)["items"]], [version])
        api.strata("user revoke carol --keyspace DEFAULT")
        carol.wait_for("denied", "GET", f"txn/{key}")
        api.put(key)
        equal([event.get("code") for event in changes(stream, 2)], ["denied"])


def test_quota_stops_only_the_puts_of_its_keyspace(api: Client) -> None:
    keyspace = api.prefix.strip("/")
    api.strata(f"keyspace create {keyspace}")
    api.strata(f"user grant alice --keyspace {keyspace}")
    alice = user(api, "alice", keyspace)
    lock = {"owner": "me", "ttl": 3600}
    held = alice.wait_for(200, "POST", "lock/l", lock).body
    alice.put("kept")
    api.strata(f"quota set 1B --keyspace {keyspace}")
    alice.wait_for("quota", "PUT", "txn/k", b"v")
    alice.wait_for("quota", "PUT", "kv/k", b"v")
    alice.wait_for("quota", "POST", "txn", {"put": [put("k", 1)]})
    alice.wait_for("quota", "POST", "kv", {"key": "new", "old": None, "new": "v"})
    alice.wait_for("quota", "POST", "kv", {"key": "count", "add": 1})
    alice.wait_for("quota", "POST", "lock/new", lock)
    equal(alice.wait_for(200, "POST", "lock/l", lock | held).body, held)
    equal(alice.get("txn/kept"), b"v")
    for target in ("txn/k", "kv/k", f"lock/l?token={held['token']}"):
        alice.expect(204, "DELETE", target)
    use_every_route(user(api, "bob", "bob"), api.prefix)


def test_refusal_names_the_keyspace_and_the_grants(api: Client) -> None:
    for keyspace, words in [
        (None, 'key "stock" in API v1'),
        ("DEFAULT", 'key "stock" in keyspace "DEFAULT"'),
        ("bob", "keyspace=bob"),
    ]:
        detail = user(api, "alice", keyspace).expect("denied", "GET", "txn/stock").body["detail"]
        assert words in detail and 'keyspace "alice"' in detail, detail
        assert 'keyspace "bob"' not in detail, detail
