"""Watches."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice, takewhile
from typing import Any

from support import Client, equal, foreign, put


def changes(stream: Iterator[Any], count: int) -> list[Any]:
    return list(islice((event for event in stream if event["type"] != "resolved"), count))


def written(key: str, version: str) -> dict[str, str]:
    return {"type": "put", "key": key, "value": "v", "version": version}


def test_snapshot_precedes_changes(api: Client) -> None:
    keys = [f"{api.prefix}{number:03}" for number in range(256)]
    version = api.txn(put=[put(key, "v") for key in keys])["version"]
    with api.watch(f"prefix={api.prefix}&snapshot=true") as stream:
        snapshot = [next(stream)]
        checks = [{"key": keys[0], "version": version}]
        deleted = api.txn(check=checks, delete=keys[-1:])["version"]
        snapshot += takewhile(lambda event: event["type"] != "resolved", stream)
        equal(snapshot, [written(key, version) for key in keys])
        equal(changes(stream, 1), [{"type": "delete", "key": keys[-1], "version": deleted}])


def test_watchers_of_a_key_get_only_its_later_changes(api: Client) -> None:
    key = api.prefix
    with api.watch(f"key={key}") as first, api.watch(f"key={key}") as second:
        equal([next(first)["type"], next(second)["type"]], ["resolved"] * 2)
        api.put(key + "longer")
        expected = [written(key, api.put(key)) for _ in range(3)]
        equal([changes(first, 3), changes(second, 3)], [expected] * 2)


def test_watch_resumes_on_another_node_without_gap_or_repeat(api: Client) -> None:
    key = api.prefix
    scanned = api.get(f"txn?prefix={key}")["version"]
    first = written(key, api.put(key))
    with api.watch(f"prefix={key}&since={scanned}") as stream:
        equal(changes(stream, 1), [first])
        resolved = next(stream)
        equal(resolved["type"], "resolved")
    missed = written(key, api.put(key))
    other = api.next_node()
    # The resumed watcher must catch up with the feed of this one.
    with other.watch(f"prefix={key}") as ahead:
        next(ahead)
        with other.watch(f"prefix={key}&since={resolved['version']}") as stream:
            live = written(key, api.put(key))
            equal(changes(stream, 2), [missed, live])


def test_foreign_version_is_gone(api: Client) -> None:
    api.expect("gone", "GET", f"watch?key={api.prefix}&since={foreign(api.put(api.prefix))}")


def test_range_deletion_is_reported_to_watchers_and_readers(api: Client) -> None:
    prefix = api.prefix
    version = api.txn(put=[put(prefix + name, 1) for name in "ab"])["version"]
    rest = api.get(f"txn?prefix={prefix}&limit=1")["next"]
    with api.watch(f"prefix={prefix}&since={version}") as stream:
        next(stream)
        api.strata(f"txn delete-range --keyspace DEFAULT {prefix}a {prefix}c")
        [event] = changes(stream, 1)
        equal([*map(event.get, ("type", "start", "end"))], ["erased", prefix + "a", prefix + "c"])
    api.expect("gone", "GET", f"txn/{prefix}a?at={version}")
    Client(api.urls, prefix, keyspace=None).expect("gone", "GET", f"txn{rest}")


def test_read_of_the_present_can_be_repeated_after_a_range_deletion(api: Client) -> None:
    command = f"txn delete-range --keyspace DEFAULT --prefix {api.prefix}"
    with ThreadPoolExecutor(1) as pool:
        for _ in range(20):
            api.put(api.prefix)
            deletion = pool.submit(api.strata, command)
            while not deletion.done():
                for route in ("history", "txn", "lock"):
                    api.get(f"{route}?prefix={api.prefix}")
            deletion.result()


def test_backlog_arrives_although_its_json_exceeds_the_memory_of_watches(api: Client) -> None:
    since = api.put(api.prefix)
    value = bytes(256 << 10)
    keys = [f"{api.prefix}/{number}" for number in range(24)]
    for key in keys:
        api.expect(204, "PUT", f"txn/{key}", value)
    with api.watch(f"prefix={api.prefix}&since={since}") as stream:
        events = changes(stream, len(keys))
    equal([(event["key"], len(event["value"])) for event in events], [(key, len(value)) for key in keys])


def test_watchers_of_many_keys_each_get_their_change(api: Client) -> None:
    keys = [f"{api.prefix}{number}" for number in range(30)]
    with ExitStack() as stack:
        streams = [stack.enter_context(api.watch(f"key={key}")) for key in keys]
        version = api.txn(put=[put(key, "v") for key in keys])["version"]
        equal([changes(stream, 1) for stream in streams], [[written(key, version)] for key in keys])
