"""Snapshots, resumed watches and large values. Select one test, on a single node of 256 MiB.

With SOAK in the environment, the tests are longer, and check limits on time.
"""

import json
import os
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from itertools import islice, takewhile

from support import MIB, Client, equal, eventually, put
from watches import changes, written

IS_SOAK = "SOAK" in os.environ


def load(api: Client, count: int, value: str) -> list[str]:
    keys = [f"{api.prefix}{number:06}" for number in range(count)]
    for first in range(0, count, 250):
        api.txn(put=[put(key, value) for key in keys[first : first + 250]])
    return keys


def open_together(stack: ExitStack, api: Client, query: str, count: int) -> list[HTTPConnection]:
    connections = [stack.enter_context(closing(api.connect())) for _ in range(count)]
    for connection in connections:
        connection.connect()
    for connection in connections:
        connection.request("GET", api.path(f"watch?{query}"))
    return connections


def has_unread_events(connection: HTTPConnection) -> bool:
    return len(connection.sock.recv(4096, socket.MSG_PEEK)) == 4096


def test_resumed_watchers_share_their_scans_and_stay_current(api: Client) -> None:
    keys = load(api, 300_000 if IS_SOAK else 20_000, "v")
    since = api.get(f"txn?prefix={api.prefix}&limit=1")["version"]
    before = api.metric("strata_feed_records_read_total")
    sent = {api.put(keys[0]): time.monotonic()}

    def follow(connection: HTTPConnection) -> list[tuple[str, float]]:
        events = map(json.loads, connection.getresponse())
        events_before_end = takewhile(lambda event: event["type"] != "delete", events)
        return [(it["version"], time.monotonic()) for it in events_before_end if "value" in it]

    with ExitStack() as stack, ThreadPoolExecutor(40) as pool:
        began = time.monotonic()
        watchers = open_together(stack, api, f"prefix={api.prefix}&since={since}", 40)
        results = pool.map(follow, watchers)
        try:
            for key in keys[: 800 if IS_SOAK else 60]:
                sent[api.put(key)] = time.monotonic()
                time.sleep(0.05)
        finally:
            api.txn(delete=keys[:1])
        received = list(results)
    scans = (api.metric("strata_feed_records_read_total") - before) / len(keys)
    lags = [at - sent[version] for one in received for version, at in one if at > began + 30]
    print(f"{scans:.1f} scans; lag after 30 s: {max(lags, default=None)}")
    for one in received:
        equal([version for version, _ in one], list(sent))
    assert 2 <= scans < len(watchers) / 2
    assert not IS_SOAK or max(lags) < 1


def test_blocked_watchers_delay_no_other_keyspace(api: Client) -> None:
    """Needs a prewrite of the API v1 key `held` that does not expire."""
    since = api.put(api.prefix)
    missed = written(api.prefix, api.put(api.prefix))
    with ExitStack() as stack:
        blocked = open_together(stack, replace(api, keyspace=None), f"key=held&since={since}", 12)
        streams = [connection.getresponse() for connection in blocked]
        began = time.monotonic()
        with api.watch(f"key={api.prefix}&since={since}") as stream:
            equal(changes(stream, 1), [missed])
        # A blocked catch-up has its first line after 10 s.
        assert not IS_SOAK or time.monotonic() - began < 5
        equal([json.loads(streams[0].readline())["type"] for _ in "12"], ["resolved", "stalled"])


def test_slow_reader_gets_its_whole_snapshot(api: Client) -> None:
    keys = load(api, 8000, "v" * 1000)
    with api.watch(f"prefix={api.prefix}&snapshot=true") as stream:
        for number, key in enumerate(keys):
            event = next(stream)
            assert event.get("key") == key, event
            time.sleep(0.01 if IS_SOAK or number < 1500 else 0)


def test_unread_snapshots_wait_and_end_no_watch(api: Client) -> None:
    # An unread snapshot holds at least one value.
    keys = [f"{api.prefix}{number:06}" for number in range(8)]
    for key in keys:
        api.put(key, b"v" * 600_000)
    other = replace(api, keyspace=None)
    with other.watch(f"key={api.prefix}") as running, ExitStack() as stack:
        unread = open_together(stack, api, f"prefix={api.prefix}&snapshot=true", 24)
        responses = [connection.getresponse() for connection in unread]
        eventually(lambda: api.metric("strata_http_api_memory_bytes") > 6 * MIB)
        version = other.put(api.prefix, b"v" * MIB)
        equal(changes(running, 1)[0].get("version"), version)
        equal(other.get(f"watch?key={api.prefix}&snapshot=true")["version"], version)

        def read(index: int) -> list[str]:
            events = map(json.loads, responses[index])
            snapshot = takewhile(lambda event: event["type"] != "resolved", events)
            return [event.get("key", event) for event in snapshot if event["type"] != "stalled"]

        with ThreadPoolExecutor(len(unread)) as pool:
            for found in pool.map(read, range(len(unread))):
                equal(found, keys)


def test_idle_callers_delay_no_catch_up_and_later_get_every_event(api: Client) -> None:
    since = api.put(api.prefix)
    # Each of these catch-ups has more changes than fit in its buffer.
    keys = [f"{api.prefix}k{number:03}" for number in range(120)]
    for key in keys:
        api.put(key, b"v" * 100_000)

    def read(response: HTTPResponse) -> list[str]:
        events = (it for it in map(json.loads, response) if it["type"] in ("put", "error"))
        return [event.get("key", event) for event in islice(events, len(keys))]

    with ExitStack() as stack:
        idle = []
        for start in [f"since={since}"] * 4 + ["snapshot=true"] * 12:
            [connection] = open_together(stack, api, f"prefix={api.prefix}k&{start}", 1)
            idle.append(connection.getresponse())
            # The next watch then cannot share this one's catch-up.
            eventually(partial(has_unread_events, connection))
        [connection] = open_together(stack, api, f"prefix={api.prefix}k&since={since}", 1)
        equal(read(connection.getresponse()), keys)
        # If these had been in the way, the node would have closed them first.
        for response in idle[:5]:
            equal(read(response), keys)


def test_transaction_of_small_binary_values_reaches_every_watcher(api: Client) -> None:
    # These values nearly fill a watch's buffer, and JSON doubles their size.
    keys, value = [f"{api.prefix}{number:04}" for number in range(8000)], "ff" * 900
    since = api.put(api.prefix)
    script = "".join(f"put {key.encode().hex()} {value}\n" for key in keys)
    with api.watch(f"prefix={api.prefix}") as running:
        next(running)
        api.strata("txn --keyspace DEFAULT --hex", script)
        first = changes(running, 1)
        # The running watch can now hold this transaction, and so the memory that the resumed one
        # needs. Both streams must therefore be read at the same time.
        with api.watch(f"prefix={api.prefix}&since={since}") as resumed, ThreadPoolExecutor() as pool:
            rest, again = pool.map(changes, (running, resumed), (len(keys) - 1, len(keys)))
            for events in (first + rest, again):
                equal([event.get("key", event) for event in events], keys)
                equal(len({event["version"] for event in events}), 1)
                assert all(event["value"] == {"hex": value} for event in events)


def test_largest_value_can_be_read_and_watched(api: Client) -> None:
    # Only gRPC takes such a value. JSON makes it six times as large.
    key, value = api.prefix, "\0" * (8 * MIB - 4096)
    since = api.put(key)
    with tempfile.NamedTemporaryFile("w") as file:
        print(key, value, sep="\t", file=file, flush=True)
        api.strata(f"kv --keyspace DEFAULT import --rows tsv {file.name}")
        with api.watch(f"key={key}") as stream:
            api.strata(f"txn --keyspace DEFAULT import --rows tsv {file.name}")
            equal(changes(stream, 1)[0].get("value"), value)
    for start in ("snapshot=true", f"since={since}"):
        with api.watch(f"prefix={key}&{start}") as stream:
            equal(changes(stream, 1)[0].get("value"), value)
    for route in ("txn", "kv"):
        equal(api.get(f"{route}/{key}").decode(), value)
        equal(api.scan(route, f"prefix={key}"), {key: value})
    equal(api.txn(get=[key])["items"][0]["value"], value)
