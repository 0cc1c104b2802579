"""Requests that wait for a lock or for a list, when they are many or have gone."""

import json
from contextlib import ExitStack, closing

from locks import lock, queued, sent
from support import Client, UnknownOutcome, equal, eventually


def test_waiter_that_has_sent_further_bytes_leaves_with_its_connection(api: Client) -> None:
    key = api.prefix
    lock(api, 200, "holder")
    body = json.dumps({"owner": "gone", "ttl": 3600, "wait": 60}).encode()
    for further in (b"\r\n", b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"):
        with closing(api.connect()) as connection:
            headers = {"Content-Length": str(len(body))}
            connection.request("POST", api.path(f"lock/{key}"), body + further, headers)
            eventually(lambda: queued(api, key) == 1)
        # This request comes later and ends sooner, so it outlasts only a wait that was cancelled.
        later = {"owner": "later", "ttl": 3, "wait": 50}
        with sent(api, "POST", f"lock/{key}", later):
            eventually(lambda: owners(api) == ["later"])
        eventually(lambda: not owners(api))


def owners(api: Client) -> list[str]:
    places = api.scan("txn", f"prefix={api.prefix}%00waiter/").values()
    return [json.loads(place)["owner"] for place in places]


def test_waiters_for_a_list_share_their_reads(api: Client) -> None:
    target = f"lock?prefix={api.prefix}"
    target += f"&after={api.get(target)['version']}"
    with ExitStack() as stack:
        waiters = [stack.enter_context(sent(api, "GET", f"{target}&wait=60")) for _ in range(40)]
        api.wait_for(304, "GET", f"{target}&wait=1")
        lock(api, 200, "a")
        responses = [response() for response in waiters]
    if any(response.outcome == "unavailable" for response in responses):
        raise UnknownOutcome(responses)
    lists = [response.body for response in responses]
    for found in lists:
        equal([item["owner"] for item in found["items"]], ["a"])
    assert len({found["version"] for found in lists}) < len(waiters)
