"""Errors that need a fault. Select one test, and inject what it describes."""

import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

from support import Client, equal, eventually


def test_live_transaction_causes_a_conflict(api: Client) -> None:
    """Needs a prewrite of the API v1 key `held` that does not expire."""
    replace(api, keyspace=None).wait_for("conflict", "PUT", "txn/held", b"v")


def test_collected_version_is_gone(api: Client) -> None:
    """Needs a `gc.life-time` of a few seconds."""
    key = api.prefix
    # Any request can outlast the life time, so each one is repeated.
    version = api.wait_for(204, "PUT", f"txn/{key}", b"old").version
    api.wait_for(204, "PUT", f"txn/{key}", b"new")
    for target in (f"txn/{key}?at=", f"txn?prefix={key}&at=", f"watch?key={key}&since="):
        detail = api.wait_for("gone", "GET", target + version).body["detail"]
        assert "gc.life-time" in detail, detail
    equal(api.wait_for(200, "GET", f"txn/{key}").body, b"new")


def test_stalled_watch_stays_open_while_a_minority_is_down(api: Client) -> None:
    """Needs a prewrite of the API v1 key `held` that does not expire. Asks to kill another node."""
    api = replace(api, keyspace=None)
    with closing(api.connect()) as connection:
        api.wait_for(200, "GET", "watch?key=held")
        input("kill\n")
        connection.request("GET", api.path("watch?key=held"))
        for event in map(json.loads, connection.getresponse()):
            assert event["type"] != "error", event
            if "is locked" in event.get("detail", ""):
                return
    raise AssertionError("the watch has ended")


def test_only_unknown_writes_survive_an_outage(api: Client) -> None:
    """Prints what to do with all nodes but the first, and waits for a line of input."""
    api = replace(api, keyspace=None)
    targets = [f"{route}/{api.prefix}" for route in ("kv", "txn")]
    for target in targets:
        api.wait_for(204, "PUT", target + "warm", b"v")
    with api.watch(f"prefix={api.prefix}") as events, ThreadPoolExecutor() as pool:
        next(events)
        input("freeze\n")
        writes = pool.map(lambda target: api.once("PUT", target, b"v").outcome, targets)
        read = eventually(
            lambda: api.once("GET", targets[1] + "warm"), lambda found: found.outcome != 200
        )
        outcomes = dict(zip(targets, writes, strict=True))
        *_, last = events
    input("resume\n")
    equal(last["code"], "unavailable")
    equal(read.outcome, "unavailable")
    # The first node has sent this write to a leader, which cannot have responded.
    equal(outcomes[targets[0]], "unknown")
    for target, outcome in outcomes.items():
        api.wait_for(204, "PUT", target + "warm", b"v")
        if outcome != "unknown":
            equal(outcome, "unavailable")
            api.expect("not-found", "GET", target)


def test_version_that_is_too_old_ends_a_wait_only_for_a_range(api: Client) -> None:
    """Needs a `gc.life-time` of a few seconds."""
    key = api.prefix
    version = api.wait_for(204, "PUT", f"txn/{key}", b"v").version
    api.wait_for("gone", "GET", f"txn/{key}?at={version}")
    # Otherwise the key's loop would get the same version again, and never wait.
    api.wait_for(304, "GET", f"txn/{key}?after={version}&wait=1")
    # A feed remembers that its range was quiet, so each attempt has a new range.
    ends = itertools.count()
    page = eventually(
        lambda: api.once("GET", f"txn?start={key}&end={key}{next(ends)}&after={version}&wait=5"),
        lambda page: page.outcome == 200,
    )
    equal([item["key"] for item in page.body["items"]], [key])
