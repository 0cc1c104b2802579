"""Slow and numerous callers. Run this alone, in plaintext."""

from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection

from support import MIB, Client, UnknownOutcome, equal, receive

REQUESTS_MAX = 1024


def probe(api: Client) -> None:
    for path in ("/healthz", "/readyz", "/metrics"):
        with closing(api.connect()) as connection:
            connection.request("GET", path)
            equal((path, connection.getresponse().status), (path, 200))


def test_slow_callers_are_shed_and_fail_no_probe(api: Client) -> None:
    target = f"kv/{api.prefix}"
    value = b"v" * 3 * MIB
    api.expect(204, "PUT", target, value)
    with ExitStack() as stack:

        def connect() -> HTTPConnection:
            connection = stack.enter_context(closing(api.connect()))
            connection.connect()
            return connection

        def begin(connection: HTTPConnection, method: str, body: bytes, length: int) -> None:
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, api.path(target), body, {"Content-Length": str(length)})

        # Connecting can take longer than the node waits for a body, so it precedes all requests.
        writers = [connect() for _ in range(REQUESTS_MAX + 50)]
        # These callers never read, and the writers never finish. They ask for twice the node's memory.
        for _ in range(60):
            begin(connect(), "GET", b"", 0)
            begin(connect(), "GET", b"", 0)
            begin(connect(), "PUT", value, len(value) + 1)
        probe(api)
        for writer in writers:
            begin(writer, "PUT", b"", 1)
        probe(api)
        responses = [receive("PUT", target, writer.getresponse()) for writer in writers]
        outcomes = {response.outcome for response in responses}
        assert outcomes <= {"invalid", "unavailable"}, outcomes
        if not any(str(REQUESTS_MAX) in response.body["detail"] for response in responses):
            raise UnknownOutcome("the first callers timed out before the limit was reached")
        probe(api)
    equal(api.get(target), value)
    api.expect(204, "PUT", target, value)
