"""The limits on watchers and waiting requests. Select one test, and run no other at the same time."""

import selectors
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection

from support import MIB, Client, equal, eventually
from waits import response, sent
from watches import changes, written

WATCHERS_MAX = 4096
WAITERS_MAX = 4096


def watchers(api: Client) -> int:
    return int(api.metric("strata_http_api_watchers"))


def wait_for_watchers(api: Client, count: int) -> None:
    eventually(lambda: watchers(api), lambda found: found == count)


def test_excess_watcher_is_refused_until_another_leaves(api: Client) -> None:
    query = f"key={api.prefix}"
    with ExitStack() as stack:
        for _ in range(WATCHERS_MAX - 1):
            stack.enter_context(api.watch(query))
        with api.watch(query):
            refused = api.once("GET", f"watch?{query}")
            equal(refused.outcome, "unavailable")
            assert f"{WATCHERS_MAX} watchers" in refused.body["detail"], refused
            api.expect("not-found", "GET", f"kv/{api.prefix}")
        api.expect(200, "GET", f"watch?{query}")
    wait_for_watchers(api, 0)


def test_watcher_that_does_not_read_is_ended_and_others_continue(api: Client) -> None:
    key = api.prefix
    with api.watch(f"key={key}"), api.watch(f"key={key}") as reader:
        equal(watchers(api), 2)
        # JSON needs six bytes for each of these, and 18 MiB exceed the buffers of a socket.
        for _ in range(12):
            version = api.put(key, bytes(MIB // 4))
            equal(changes(reader, 1)[0]["version"], version)
        wait_for_watchers(api, 1)
        last = written(key, api.put(key))
        equal(changes(reader, 1), [last])


def count_waiting(api: Client, connections: list[HTTPConnection]) -> int:
    """Returns the node's count, and fails if one of the requests has ended."""
    with selectors.DefaultSelector() as selector:
        for connection in connections:
            selector.register(connection.sock, selectors.EVENT_READ, connection)
        equal([response(key.data) for key, _ in selector.select(0)], [])
    return watchers(api)


def test_waiting_requests_leave_other_requests_alone_and_end_with_their_callers(api: Client) -> None:
    key = api.prefix
    version = api.put(key)
    target = f"txn?prefix={key}&after={version}&wait=60"
    with ExitStack() as stack:
        waiting: list[HTTPConnection] = []
        while len(waiting) < WAITERS_MAX:
            # A request needs an ordinary slot until it waits.
            waiting += [stack.enter_context(sent(api, target)) for _ in range(512)]
            eventually(partial(count_waiting, api, waiting), len(waiting).__eq__)
        refused = api.once("GET", target)
        assert f"{WAITERS_MAX} waiting requests" in refused.body["detail"], refused
        equal(api.once("GET", f"txn/{key}").body, b"v")
        equal(api.once("GET", f"watch?key={key}").outcome, 200)
        for connection in waiting[:-100]:
            connection.close()
        wait_for_watchers(api, 100)
        api.put(key, b"new")
        for connection in waiting[-100:]:
            page = response(connection)
            assert page.outcome == 200 and page.body["items"][0]["value"] == "new", page
    wait_for_watchers(api, 0)


def test_stopping_node_ends_its_waits(api: Client) -> None:
    key = api.prefix
    with sent(api, f"txn/{key}?after={api.put(key)}&wait=60") as waiting:
        wait_for_watchers(api, 1)
        print("stop", flush=True)
        stopped = response(waiting, "txn/key")
    assert "the node is stopping" in stopped.body["detail"], stopped
