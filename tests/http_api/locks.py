"""Locks, their fencing tokens, values, waiters and lists."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any
from urllib.parse import urlsplit

from support import (
    HANG_SECONDS,
    Client,
    Response,
    UnknownOutcome,
    equal,
    eventually,
    foreign,
    put,
    receive,
)

Receiver = Callable[[], Response]


def lock(api: Client, outcome: int | str, owner: str, ttl: int = 900, **token: str) -> Any:
    request = {"owner": owner, "ttl": ttl, **token}
    return api.expect(outcome, "POST", f"lock/{api.prefix}", request).body


def write(api: Client, outcome: int | str, token: str) -> None:
    api.txn(outcome, check=[{"lock": api.prefix, "token": token}], put=[put(api.prefix + "k", 1)])


def expiry(api: Client) -> int:
    return json.loads(api.get(f"txn/{api.prefix}"))["expires_ms"]


def holders(api: Client, prefix: str) -> dict[str, str | None]:
    return {item["key"]: item.get("value") for item in api.get(f"lock?prefix={prefix}")["items"]}


def queued(api: Client, key: str) -> int:
    return len(api.scan("txn", f"prefix={key}%00waiter/"))


@contextmanager
def sent(api: Client, method: str, target: str, body: Any = None) -> Iterator[Receiver]:
    """Sends a request, and yields the function that receives its response."""
    with closing(api.connect()) as connection:
        connection.request(method, api.path(target), body and json.dumps(body))
        yield lambda: receive(method, target, connection.getresponse())


@contextmanager
def waiting(api: Client, key: str, owner: str) -> Iterator[Receiver]:
    """Joins the queue of a held lock."""
    before = queued(api, key)
    with sent(api, "POST", f"lock/{key}", {"owner": owner, "ttl": 900, "wait": 60}) as response:
        eventually(lambda: queued(api, key) > before)

        def decided() -> Response:
            # A repeated request would not be the one that has waited in the queue.
            if (found := response()).outcome in ("unavailable", "unknown"):
                raise UnknownOutcome(found)
            return found

        yield decided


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


def test_value_lasts_until_it_is_replaced_or_the_lock_passes_on(api: Client) -> None:
    key = api.prefix
    held = lock(api, 200, "a", value='{"é":"\\"}')
    equal(lock(api, "lock-held", "b", value="other")["owner"], "a")
    equal([lock(api, 200, "a"), lock(api, 200, "a", **held)], [held] * 2)
    equal(api.get(f"lock/{key}")["value"], '{"é":"\\"}')
    for value, token in (("", held), ("v" * 244, {})):
        equal(lock(api, 200, "a", value=value, **token), held)
        equal(holders(api.next_node(), key), {key: value})
        for invalid in ("v" * 245, "\n"):
            lock(api, "invalid", "a", value=invalid, **token)
    write(api, 200, held["token"])
    api.expect(204, "DELETE", f"lock/{key}?token={held['token']}")
    lock(api, 200, "a")
    equal(holders(api, key), {key: None})


def test_waiters_on_several_nodes_get_the_lock_in_order_unless_they_have_left(api: Client) -> None:
    key, token = api.prefix, lock(api, 200, "holder")["token"]
    api.expect("lock-held", "POST", f"lock/{key}", {"owner": "brief", "ttl": 3, "wait": 1})
    api.expect("invalid", "POST", f"lock/{key}", {"owner": "long", "ttl": 3, "wait": 61})
    equal(queued(api, key), 0)
    with ExitStack() as stack:
        with waiting(api, key, "gone"):
            nodes = [api, api.next_node(), api.next_node().next_node()]
            responses = [stack.enter_context(waiting(node, key, node.urls[0])) for node in nodes]
            equal(holders(api, key), {key: None})
            equal([*api.scan("txn", f"prefix={key}")], [key])
        eventually(lambda: queued(api, key) == len(nodes))
        places = map(json.loads, api.scan("txn", f"prefix={key}%00waiter/").values())
        by_ticket = sorted(places, key=lambda place: int(place["token"]))
        equal([place["owner"] for place in by_ticket], [node.urls[0] for node in nodes])
        # On a stalled machine, a waiter can miss its turn. The simulator checks the exact order.
        pending = {node.urls[0]: response for node, response in zip(nodes, responses, strict=True)}
        while pending:
            api.expect(204, "DELETE", f"lock/{key}?token={token}")
            owner = api.wait_for(200, "GET", f"lock/{key}").body["owner"]
            token = pending.pop(owner)().body["token"]
    equal(queued(api, key), 0)


def test_command_line_waits_in_the_same_queue(api: Client) -> None:
    key, token = api.prefix, lock(api, 200, "a")["token"]
    args = [os.environ.get("STRATA_BIN", "strata"), "--endpoints", urlsplit(api.urls[0]).netloc]
    args += ["lock", key, "--keyspace", "DEFAULT", "--ttl", "1h", "--value", "v", "--", "cat"]
    with subprocess.Popen(args, stdin=subprocess.PIPE) as command:
        try:
            eventually(lambda: queued(api, key) == 1)
            api.expect(204, "DELETE", f"lock/{key}?token={token}")
            eventually(lambda: holders(api, key) == {key: "v"})
            with waiting(api, key, "b") as response:
                command.communicate(timeout=HANG_SECONDS)
                equal((command.returncode, response().outcome), (0, 200))
        finally:
            command.kill()


def test_longest_key_can_be_waited_for_without_a_place(api: Client) -> None:
    target = f"lock/{api.prefix:k<8185}"
    api.expect(200, "POST", target, {"owner": "a", "ttl": 3})
    api.expect(200, "POST", target, {"owner": "b", "ttl": 3, "wait": 60})


def test_list_waits_for_everything_but_a_renewal(api: Client) -> None:
    key, other = api.prefix, api.next_node()
    listed = api.get(f"lock?prefix={key}&after=")

    def after(change: Callable[[], object]) -> list[Any]:
        nonlocal listed
        with sent(other, "GET", f"lock?prefix={key}&after={listed['version']}&wait=60") as get:
            change()
            listed = get().body
        return [(item["owner"], item["value"]) for item in listed["items"]]

    equal(after(lambda: lock(api, 200, "a", value="1")), [("a", "1")])
    held = lock(api, 200, "a")
    api.put(key + "data")
    with sent(other, "GET", f"lock?prefix={key}&after={listed['version']}&wait=2") as get:
        lock(api, 200, "a", **held)
        equal(get().outcome, 304)
    equal(after(lambda: lock(api, 200, "a", value="2", **held)), [("a", "2")])
    equal(after(lambda: api.expect(204, "DELETE", f"lock/{key}?token={held['token']}")), [])

    def write_lock() -> Any:
        """A client of 0.8.0 does not mark its lock, so nobody deletes it. Only its expiry can end a wait."""
        now = int(api.put(key + "data").split("-")[0])
        record = {"owner": "b", "token": str(now), "expires_ms": (now >> 18) + 2000}
        api.put(key, json.dumps(record, separators=(",", ":")).encode())
        return api.get(f"lock?prefix={key}")

    listed = eventually(write_lock, lambda found: found["items"])
    equal(after(lambda: None), [])
    api.expect(200, "GET", f"lock?prefix={key}&after={foreign(listed['version'])}&wait=60")


def test_keys_of_dead_holders_are_deleted_but_not_their_copies(api: Client) -> None:
    key = api.prefix
    tokens: dict[str, int] = {}
    records: dict[str, Any] = {}
    for name, value in (("plain", {}), ("valued", {"value": "v"}), ("live", {"ttl": 900})):
        request = {"owner": "a", "ttl": 3, **value}
        # On a stalled machine, the key can be gone before it is read.
        while not isinstance(records.get(name), bytes):
            tokens[name] = int(api.expect(200, "POST", f"lock/{key}{name}", request).body["token"])
            records[name] = api.send("GET", f"txn/{key}{name}").body
        api.put(f"{key}{name}.copy", records[name])
    kept = [key + name for name in ("live", "live.copy", "plain.copy", "valued.copy")]
    eventually(lambda: [*api.scan("txn", f"prefix={key}")] == kept)
    later = api.expect(200, "POST", f"lock/{key}valued", {"owner": "b", "ttl": 3}).body["token"]
    assert int(later) > tokens["valued"]
