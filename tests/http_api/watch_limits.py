"""The limits on watchers. Select one test, and run no other at the same time."""

from contextlib import ExitStack

from support import MIB, Client, equal, eventually
from watches import changes, written

WATCHERS_MAX = 4096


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
