"""Fills a node to each of its limits. Select one test. The caller checks the node's resident size."""

import select
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection

from backlogs import has_unread_events
from support import MIB, Client, equal, eventually, receive
from waits import response, sent
from watch_limits import WAITERS_MAX, watchers

# So many callers arrive together. Each needs one of 1,024 slots at first.
BURST = 256


def has_response(connection: HTTPConnection) -> bool:
    poll = select.poll()
    poll.register(connection.sock, select.POLLIN)
    return bool(poll.poll(0))


def is_refused(connection: HTTPConnection) -> bool:
    return has_response(connection) and connection.sock.recv(12, socket.MSG_PEEK).endswith(b"503")


def have_left_their_slots(api: Client, callers: list[HTTPConnection], are_watches: bool) -> bool:
    """A watch leaves its slot with its response. A request leaves it once it is counted as waiting."""
    silent = sum(not has_response(it) for it in callers)
    return silent <= (0 if are_watches else watchers(api))


def fill(stack: ExitStack, api: Client, target: Callable[[int], str]) -> list[HTTPConnection]:
    """Adds callers until one is refused for lack of memory, and returns the others."""
    callers: list[HTTPConnection] = []
    for first in range(0, WAITERS_MAX, BURST):
        callers += [stack.enter_context(sent(api, target(first + n))) for n in range(BURST)]
        eventually(partial(have_left_their_slots, api, callers, target(0).startswith("watch")))
        refused = [it for it in callers if is_refused(it)]
        callers = [it for it in callers if it not in refused]
        if any("server.memory-limit" in response(it).body["detail"] for it in refused):
            print(f"{len(callers)} callers fit")
            equal(api.once("PUT", f"kv/{api.prefix}", b"v").outcome, 204)
            return callers
    raise AssertionError(f"{len(callers)} callers were accepted")


def test_waits_for_distinct_keys_are_refused_and_their_feeds_make_room(api: Client) -> None:
    version = api.put(api.prefix)
    with ExitStack() as stack:
        callers = fill(stack, api, lambda n: f"txn/{api.prefix}{n}?after={version}&wait=60")
        assert len(callers) > 1000
    eventually(lambda: watchers(api) == 0)
    # The feeds of those requests linger.
    with sent(api, f"txn?prefix={api.prefix}other&after={version}&wait=1") as later:
        assert response(later).outcome in (200, 304)


def test_watches_of_distinct_keys_are_refused(api: Client) -> None:
    with ExitStack() as stack:
        assert len(fill(stack, api, lambda n: f"watch?key={api.prefix}{n}")) > 1000


def test_thousands_wait_for_one_key(api: Client) -> None:
    target = f"txn/{api.prefix}?after={api.put(api.prefix)}&wait=60"
    with ExitStack() as stack:
        callers = fill(stack, api, lambda _: target)
        assert len(callers) > 2000
        api.put(api.prefix, b"new")
        equal(response(callers[-1], "txn/key").body, b"new")


def test_watchers_that_read_nothing(api: Client) -> None:
    with ExitStack() as stack:
        callers = fill(stack, api, lambda _: f"watch?key={api.prefix}")
        # In hexadecimal, this exceeds the buffers of a socket.
        api.put(api.prefix, b"\xff" * 200_000)
        for caller in callers:
            eventually(partial(has_unread_events, caller))


def test_most_ranges_fit_on_a_node_of_one_gibibyte(api: Client) -> None:
    with ExitStack() as stack:
        for number in range(WAITERS_MAX):
            stack.enter_context(api.watch(f"key={api.prefix}{number}"))
        equal(watchers(api), WAITERS_MAX)


def test_flood_of_large_gets(api: Client) -> None:
    target, value = f"kv/{api.prefix}", b"v" * 3 * MIB
    api.expect(204, "PUT", target, value)

    def outcome(connection: HTTPConnection) -> int | str:
        return receive("GET", target, connection.getresponse()).outcome

    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        callers = [stack.enter_context(sent(api, target)) for _ in range(BURST)]
        outcomes = set(pool.map(outcome, callers))
    assert 200 in outcomes and outcomes <= {200, "unavailable"}, outcomes


def test_idle_connections_are_refused(api: Client) -> None:
    with ExitStack() as stack:
        for _ in range(8192):
            connection = stack.enter_context(closing(api.connect()))
            connection.request("GET", api.path("none"))
            found = connection.getresponse()
            if b"server.max-connections" in found.read():
                return
    raise AssertionError("all connections were accepted")
