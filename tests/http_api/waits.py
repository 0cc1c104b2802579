"""Reads that wait for a change."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import quote

from support import Client, Response, equal, foreign, put, receive


@contextmanager
def sent(api: Client, target: str) -> Iterator[HTTPConnection]:
    with closing(api.connect()) as connection:
        connection.request("GET", api.path(target))
        yield connection


def response(connection: HTTPConnection, route: str = "txn") -> Response:
    return receive("GET", route, connection.getresponse())


def keys(page: Response) -> list[str]:
    equal(page.outcome, 200)
    return [item["key"] for item in page.body["items"]]


def unchanged(api: Client, target: str) -> Response:
    """A node that is too slow to rule out a change returns the current state instead of 304."""
    return api.wait_for(304, "GET", f"{target}&wait=1")


def test_scan_waits_for_a_commit_in_its_range_on_any_node(api: Client) -> None:
    scan = f"txn?prefix={api.prefix}in/"
    version = api.get(f"{scan}&after=&wait=60")["version"]
    api.put(api.prefix + "out")
    for node in (api, api.next_node()):
        equal(unchanged(node, f"{scan}&after={version}").version, version)
    with sent(api, f"{scan}&after={version}&wait=60") as waiting:
        api.next_node().put(api.prefix + "in/a")
        page = response(waiting)
    equal(keys(page), [api.prefix + "in/a"])
    # This node has no feed yet, and must find the earlier change.
    late = api.next_node().next_node()
    equal(keys(late.send("GET", f"{scan}&after={version}&wait=60")), keys(page))
    unchanged(late, f"{scan}&after={page.body['version']}")


def test_loop_follows_a_key_through_its_creation_and_deletion(api: Client) -> None:
    key = api.prefix
    equal(api.expect("not-found", "GET", f"txn/{key}").etag, "")
    found = api.expect("not-found", "GET", f"txn/{key}?wait=60")
    for method, body, outcome in (("PUT", b"1", 200), ("PUT", b"1", 200), ("DELETE", None, "not-found")):
        target = f"txn/{key}?after={quote(found.etag)}"
        api.put(key + "longer")
        equal(unchanged(api, target).etag, found.etag)
        with sent(api, f"{target}&wait=60") as waiting:
            api.expect(204, method, f"txn/{key}", body)
            previous, found = found, response(waiting, "txn/key")
        equal((found.outcome, found.etag == previous.etag), (outcome, False))
        api = api.next_node()
    unchanged(api, f"txn/{key}?after={found.version}")


def test_range_deletion_ends_a_wait(api: Client) -> None:
    key = api.prefix
    version = api.put(key)
    scan = f"txn?prefix={key}&after={version}"
    unchanged(api, scan)
    with sent(api, f"{scan}&wait=60"), sent(api, f"txn/{key}?after={version}&wait=60") as waiting:
        api.strata(f"txn delete-range --keyspace DEFAULT --prefix {key}")
        equal(response(waiting, "txn/key").outcome, "not-found")
    for node in (api, api.next_node()):
        page = node.send("GET", f"{scan}&wait=60")
        equal(keys(page), [])
    unchanged(api, f"txn?prefix={key}&after={page.body['version']}")


def test_version_of_another_history_gets_the_current_state(api: Client) -> None:
    key = api.prefix
    wait = f"after={foreign(api.put(key))}&wait=60"
    equal(keys(api.send("GET", f"txn?prefix={key}&{wait}")), [key])
    equal(api.get(f"txn/{key}?{wait}"), b"v")


def test_later_pages_do_not_wait(api: Client) -> None:
    version = api.get(f"txn?prefix={api.prefix}")["version"]
    pairs = {api.prefix + name: "v" for name in "abc"}
    api.txn(put=[put(*pair) for pair in pairs.items()])
    equal(api.scan("txn", f"prefix={api.prefix}&limit=1&after={version}&wait=60"), pairs)


def test_invalid_wait_is_refused(api: Client) -> None:
    after = f"after={api.put(api.prefix)}"
    for query in ("after=1", "wait=0", "wait=61", "wait=1s", f"{after}&wait=-1", f"{after}&at=-1s"):
        for route in ("txn", f"txn/{api.prefix}"):
            api.expect("invalid", "GET", f"{route}?{query}")
