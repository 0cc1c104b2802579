"""Counters, TTLs, hints at the other kind of keys, and the recipe for logins."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial

import logins
from recipes import connect
from support import Client, equal, eventually


def add(api: Client, key: str, amount: int, **fields: int | None) -> int:
    return api.expect(200, "POST", "kv", {"key": key, "add": amount, **fields}).body["sum"]


def ttl_of(api: Client, key: str) -> int:
    def ask() -> str | None:
        with closing(api.connect()) as connection:
            connection.request("HEAD", api.path(f"kv/{key}?with_ttl=true"))
            return connection.getresponse().headers["Strata-TTL"]

    return int(eventually(ask))


def test_value_has_the_ttl_of_its_own_write(api: Client) -> None:
    def write() -> None:
        for _ in range(100):
            api.expect(204, "PUT", f"kv/{api.prefix}?ttl=3600", b"expiring")
            api.expect(204, "PUT", f"kv/{api.prefix}", b"permanent")

    api.expect(204, "PUT", f"kv/{api.prefix}", b"permanent")
    with ThreadPoolExecutor(1) as pool, closing(api.connect()) as connection:
        writing = pool.submit(write)
        while not writing.done():
            connection.request("GET", api.path(f"kv/{api.prefix}?with_ttl=true"))
            response = connection.getresponse()
            value = response.read()
            if response.status != 503:
                equal(value, b"permanent" if response.headers["Strata-TTL"] == "0" else b"expiring")
        writing.result()


def test_concurrent_adds_return_each_sum_once(api: Client) -> None:
    def count(number: int) -> list[int]:
        node = replace(api, urls=[api.urls[number % len(api.urls)]])
        return [add(node, api.prefix, 1) for _ in range(8)]

    with ThreadPoolExecutor(16) as pool:
        sums = [found for own in pool.map(count, range(16)) for found in own]
    equal(sorted(sums), [*range(1, 129)])
    equal(api.get(f"kv/{api.prefix}"), b"128")


def test_each_keyspace_has_its_own_counter(api: Client) -> None:
    v1 = replace(api, keyspace=None)
    equal([add(client, api.prefix, -2) for client in (api, v1, api, v1)], [-2, -2, -4, -4])
    equal(add(api, api.prefix, 0, old=None, new=None, ttl=None), -4)


def test_other_values_and_overflows_are_refused(api: Client) -> None:
    for value, amount, word in [("ten", 1, "decimal"), (str(2**63 - 1), 1, "overflow")]:
        api.expect(204, "PUT", f"kv/{api.prefix}", value.encode())
        problem = api.expect("cannot-add", "POST", "kv", {"key": api.prefix, "add": amount}).body
        assert word in problem["detail"], problem
        equal(api.get(f"kv/{api.prefix}"), value.encode())
    largest = api.expect(200, "POST", "kv", {"key": api.prefix, "add": 0}).body
    equal(largest, {"sum": 2**63 - 1, "sum_str": str(2**63 - 1)})
    equal(add(api, api.prefix, -(2**63)), -1)


def test_ttl_applies_only_to_a_counter_without_one_and_can_be_read(api: Client) -> None:
    expiring, refunded = (api.prefix + name for name in "ab")
    for ttl in [900, 90_000, 0]:
        add(api, expiring, 1, ttl=ttl)
    assert 0 < ttl_of(api, expiring) <= 900
    add(api, refunded, -1)
    equal(ttl_of(api, refunded), 0)
    # A new cluster needs a moment to reach the level of this rule.
    eventually(lambda: (add(api, refunded, 1, ttl=900), ttl_of(api, refunded))[1])
    equal(api.get(f"kv/{expiring}?with_ttl=true"), b"3")
    api.expect("not-found", "GET", f"kv/{api.prefix}?with_ttl=true")


def test_missing_key_gets_a_hint_only_if_the_other_kind_has_it(api: Client) -> None:
    def detail(client: Client, target: str) -> str:
        return client.expect("not-found", "GET", target).body["detail"]

    for own, other in [("kv", "txn"), ("txn", "kv")]:
        target = f"{other}/{api.prefix}{own}"
        equal(detail(api, target), "the key does not exist")
        api.expect(204, "PUT", f"{own}/{api.prefix}{own}", b"v")
        equal(detail(replace(api, keyspace=None), target), "the key does not exist")
        # A busy node omits hints.
        hinted = eventually(partial(detail, api, target), lambda text: "hint" in text)
        assert hinted.endswith(f"use /api/{own}"), hinted


def test_recipe_limits_each_user_until_the_logout(api: Client) -> None:
    db, alice, bob = connect(api.urls), f"{api.prefix}alice", f"{api.prefix}bob"
    token = logins.log_in(db, alice)
    equal(logins.user_of(db, token), alice.encode())
    db.delete(logins.key_of(token))
    equal(logins.user_of(db, token), None)
    equal([logins.is_allowed(db, bob, seconds=900) for _ in range(6)], [True] * 5 + [False])
    assert logins.is_allowed(db, alice)


def test_recipe_ends_logins_and_periods_although_requests_continue(api: Client) -> None:
    db = connect(api.urls)
    token = logins.log_in(db, api.prefix, 1)
    api.txn(add=[{"key": f"rate/{api.prefix}", "by": 10**6, "ttl": 1}])
    eventually(lambda: logins.is_allowed(db, api.prefix))
    eventually(lambda: logins.user_of(db, token) is None)
