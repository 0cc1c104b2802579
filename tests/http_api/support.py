"""A client that validates every response, and tolerates elections."""

import json
import os
import re
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from contract import ROOT, check_head, parse

RECIPES = ROOT / "examples/http"
CACHE = Path(os.environ.get("STRATA_CACHE") or Path.home() / ".cache/strata")
# The package stratakv, and its library from `scripts/test-tools.sh urllib3`.
PACKAGE_PATHS = [str(ROOT / "clients/python/src"), str(CACHE / "python-client/lib")]
# This timeout only detects hangs.
HANG_SECONDS = 120
MIB = 1 << 20
Json = dict[str, Any]
Headers = dict[str, str] | None


class UnknownOutcome(Exception):
    """The test no longer knows the state of its keys, and must start again."""


def equal(found: object, expected: object) -> None:
    assert found == expected, f"{found!r:.600} instead of {expected!r:.600}"


def eventually(ask: Callable[[], Any], accept: Callable[[Any], object] = bool) -> Any:
    deadline = time.monotonic() + HANG_SECONDS
    while not accept(found := ask()):
        assert time.monotonic() < deadline, f"still {found!r:.600}"
        time.sleep(0.1)
    return found


def put(key: str, value: object) -> Json:
    return {"key": key, "value": str(value)}


def foreign(version: str) -> str:
    """Returns the same time in another history."""
    return version[:-1] + ("1" if version.endswith("0") else "0")


def routes(key: str) -> list[tuple[str, str, Any]]:
    """Returns a well-formed request for each operation on data."""
    return [
        ("PUT", f"txn/{key}", b"v"),
        ("GET", f"txn/{key}", None),
        ("GET", f"txn?prefix={key}", None),
        ("POST", "txn", {"get": [key]}),
        ("POST", "txn", {"put": [{"key": key, "value": "v"}]}),
        ("DELETE", f"txn/{key}", None),
        ("GET", f"history/{key}", None),
        ("GET", f"history?prefix={key}", None),
        ("PUT", f"kv/{key}", b"v"),
        ("GET", f"kv/{key}", None),
        ("GET", f"kv?prefix={key}", None),
        ("POST", "kv", {"key": key, "old": "v", "new": "w"}),
        ("DELETE", f"kv/{key}", None),
        ("POST", "kv", {"key": f"{key}.count", "add": 1}),
        ("GET", f"watch?prefix={key}", None),
        ("GET", f"watch?key={key}&snapshot=true", None),
        ("POST", f"lock/{key}.lock", {"owner": "me", "ttl": 3600}),
        ("DELETE", f"lock/{key}.lock?token=1", None),
    ]


@dataclass
class Response:
    # An error's code, or else the status.
    outcome: int | str
    # Bytes, JSON, or the first event of a watch.
    body: Any
    etag: str

    @property
    def version(self) -> str:
        return self.etag.strip('"')


def events(response: HTTPResponse, schema: Any) -> Iterator[Any]:
    equal(response.headers["X-Accel-Buffering"], "no")
    deadline = time.monotonic() + HANG_SECONDS
    for line in response:
        assert time.monotonic() < deadline, "the expected event did not arrive"
        event = parse(line, schema)
        if event["type"] != "stalled":
            yield event


def receive(method: str, target: str, response: HTTPResponse) -> Response:
    schema = check_head(method, target, response)
    if response.headers.get_content_type() == "application/x-ndjson":
        first = next(events(response, schema))
        return Response(first.get("code", 200), first, "")
    body: Any = parse(response.read(), schema) if schema else response.read()
    if response.status < 400:
        return Response(response.status, body, response.headers.get("ETag", ""))
    equal(body["status"], response.status)
    return Response(body["code"], body, response.headers.get("ETag", ""))


@dataclass(frozen=True)
class Client:
    # Requests go to the first node.
    urls: list[str]
    # Unique to one run of one test.
    prefix: str
    keyspace: str | None = "DEFAULT"
    # The variables IDENTITY_CERT_PATH and IDENTITY_KEY_PATH name the certificate.
    identity: str | None = "STRATA_SECURITY"

    def next_node(self) -> "Client":
        return replace(self, urls=self.urls[1:] + self.urls[:1])

    def connect(self) -> HTTPConnection:
        url = urlsplit(self.urls[0])
        if url.scheme == "http":
            return HTTPConnection(url.netloc, timeout=HANG_SECONDS)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(os.environ["STRATA_SECURITY_CA_PATH"])
        if name := self.identity:
            tls.load_cert_chain(os.environ[f"{name}_CERT_PATH"], os.environ[f"{name}_KEY_PATH"])
        return HTTPSConnection(url.netloc, timeout=HANG_SECONDS, context=tls)

    def path(self, target: str) -> str:
        separator = "&" if "?" in target else "?"
        return f"/api/{target}" + (f"{separator}keyspace={self.keyspace}" if self.keyspace else "")

    def once(self, method: str, target: str, body: Any = None, headers: Headers = None) -> Response:
        data = json.dumps(body) if isinstance(body, dict) else body
        with closing(self.connect()) as connection:
            # A node can refuse a request without reading all of it.
            with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                connection.request(method, self.path(target), data, headers or {})
            return receive(method, target, connection.getresponse())

    def send(self, method: str, target: str, body: Any = None, headers: Headers = None) -> Response:
        response = eventually(
            lambda: self.once(method, target, body, headers),
            lambda response: response.outcome not in ("unavailable", "conflict"),
        )
        if response.outcome == "unknown":
            assert method != "GET", response
            raise UnknownOutcome(response)
        return response

    def expect(self, outcome: int | str, *request: Any) -> Response:
        response = self.send(*request)
        assert response.outcome == outcome, f"{request!r:.300}: {response!r:.500}, not {outcome}"
        return response

    def wait_for(self, outcome: int | str, *request: Any) -> Response:
        return eventually(lambda: self.once(*request), lambda found: found.outcome == outcome)

    def get(self, target: str) -> Any:
        return self.expect(200, "GET", target).body

    def put(self, key: str, value: bytes = b"v") -> str:
        return self.expect(204, "PUT", f"txn/{key}", value).version

    def txn(self, outcome: int | str = 200, **fields: Any) -> Any:
        return self.expect(outcome, "POST", "txn", fields).body

    def pages(self, route: str, query: str) -> Iterator[Any]:
        """Reads each page from another node."""
        page = self.get(f"{route}?{query}")
        node = replace(self, keyspace=None)
        yield page
        while page["next"]:
            node = node.next_node()
            page = node.get(route + page["next"])
            yield page

    def scan(self, route: str, query: str) -> dict[str, Any]:
        items = [item for page in self.pages(route, query) for item in page["items"]]
        pairs = {item["key"]: item.get("value") for item in items}
        equal(len(pairs), len(items))
        return pairs

    @contextmanager
    def watch(self, query: str) -> Iterator[Iterator[Any]]:
        with closing(self.connect()) as connection:

            def request() -> HTTPResponse:
                connection.close()
                connection.request("GET", self.path(f"watch?{query}"))
                return connection.getresponse()

            response = eventually(request, lambda response: response.status != 503)
            assert response.status == 200, response.read()
            yield events(response, check_head("GET", "watch", response))

    def metric(self, name: str) -> float:
        with closing(self.connect()) as connection:
            connection.request("GET", "/metrics")
            [value] = re.findall(rf"\n{name} (\S+)", connection.getresponse().read().decode())
            return float(value)

    def strata(self, command: str, lines: str = "") -> str:
        """Runs a command that is safe to repeat."""
        endpoints = ",".join(urlsplit(url).netloc for url in self.urls)
        args = [os.environ.get("STRATA_BIN", "strata"), "--endpoints", endpoints, *command.split()]
        done = eventually(
            lambda: subprocess.run(args, input=lines, capture_output=True, text=True, check=False),
            lambda done: done.returncode != 3,
        )
        assert done.returncode in (0, 1), done
        return done.stdout

    def switch(self, state: str) -> None:
        """Sets `http-api`, and waits until every node has applied it."""
        outcome: int | str = "not-found" if state == "on" else "disabled"
        if self.send("GET", "kv/absent").outcome != outcome:
            self.strata(f"cluster set http-api {state}")
        for url in self.urls:
            replace(self, urls=[url]).wait_for(outcome, "GET", "kv/absent")
