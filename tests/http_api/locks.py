"""Locks and their fencing tokens."""

import json
from typing import Any

from strata_http import put
from support import Client, equal


def lock(api: Client, outcome: int | str, owner: str, ttl: int = 900, **token: str) -> Any:
    request = {"owner": owner, "ttl": ttl, **token}
    return api.expect(outcome, "POST", f"lock/{api.prefix}", request).body


def write(api: Client, outcome: int | str, token: str) -> None:
    api.txn(outcome, check=[{"lock": api.prefix, "token": token}], put=[put(api.prefix + "k", 1)])


def expiry(api: Client) -> int:
    return json.loads(api.get(f"txn/{api.prefix}"))["expires_ms"]


def test_lock_has_one_holder_until_it_is_released(api: Client) -> None:
    token = lock(api, 200, "a")["token"]
    equal(lock(api.next_node(), "lock-held", "b")["owner"], "a")
    write(api, 200, token)
    holder = api.get(f"lock/{api.prefix}")
    assert (holder["owner"], holder["token"]) == ("a", token) and 600 < holder["ttl"] <= 900, holder
    api.expect(204, "DELETE", f"lock/{api.prefix}?token={token}")
    api.expect("not-found", "GET", f"lock/{api.prefix}")
    write(api, "check-failed", token)
    lock(api, "lock-lost", "a", token=token)
    later = lock(api, 200, "b")["token"]
    assert int(later) > int(token), (later, token)
    lock(api, "lock-lost", "a", token=token)
    api.expect("lock-lost", "DELETE", f"lock/{api.prefix}?token={token}")
    write(api, "check-failed", token)
    write(api, 200, later)


def test_repeats_and_renewals_keep_the_token_and_never_shorten_the_lock(api: Client) -> None:
    held = lock(api, 200, "a")
    first = expiry(api)
    equal([lock(api, 200, "a", 3), lock(api, 200, "a", 3, **held)], [held] * 2)
    equal(expiry(api), first)
    equal(lock(api, 200, "a", 3600, **held), held)
    assert expiry(api) >= first + 2_700_000


def test_expired_lock_passes_on_and_fences_its_holder(api: Client) -> None:
    token = lock(api, 200, "a", 3)["token"]
    request = {"owner": "b", "ttl": 900}
    later = api.wait_for(200, "POST", f"lock/{api.prefix}", request).body["token"]
    # A timestamp has milliseconds above its 18 logical bits.
    assert (int(later) >> 18) - (int(token) >> 18) >= 3000, (later, token)
    write(api, "check-failed", token)


def test_expired_token_is_lost_without_a_successor(api: Client) -> None:
    token = lock(api, 200, "a", 3)["token"]
    txn = {"check": [{"lock": api.prefix, "token": token}], "delete": [api.prefix + "k"]}
    api.wait_for("check-failed", "POST", "txn", txn)
    lock(api, "lock-lost", "a", token=token)


def test_other_values_are_not_overwritten(api: Client) -> None:
    api.put(api.prefix, b"{}")
    lock(api, "not-a-lock", "a")
    api.expect("not-a-lock", "GET", f"lock/{api.prefix}")
    api.expect("not-a-lock", "DELETE", f"lock/{api.prefix}?token=1")
    equal(api.get(f"txn/{api.prefix}"), b"{}")
