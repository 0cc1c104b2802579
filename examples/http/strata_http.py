"""The HTTP calls that the recipes share. See docs/http-api.md.

Each recipe takes one URL, or those of several nodes, separated by commas.
KEYSPACE in the environment selects a keyspace. Like the command line, they use none by default.
An https URL needs STRATA_SECURITY_CA_PATH, STRATA_SECURITY_CERT_PATH and STRATA_SECURITY_KEY_PATH.
"""

import itertools
import json
import os
import random
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Any
from urllib.parse import urlencode, urlsplit

Json = dict[str, Any]
TRANSIENT = ("conflict", "unavailable", "unknown", "disk-full", "quota")
RETRY_SECONDS = 120


class ApiError(Exception):
    def __init__(self, problem: Json) -> None:
        super().__init__(problem)
        self.code: str = problem["code"]
        self.current: list[Json] = problem.get("current", [])


def attempts() -> Iterator[None]:
    """Paces a retry loop, and raises TimeoutError if it does not end."""
    deadline = time.monotonic() + RETRY_SECONDS
    while time.monotonic() < deadline:
        yield
        time.sleep(random.uniform(0, 0.2))
    raise TimeoutError(f"no success in {RETRY_SECONDS} s")


def unchanged(item: Json) -> Json:
    """Returns the check that a key is still as it was read."""
    return {"key": item["key"], "version": item["version"]}


def put(key: str, value: object) -> Json:
    return {"key": key, "value": str(value)}


def is_safe_to_repeat(body: Json) -> bool:
    """Returns whether a transaction only reads, or replaces a version that it checks."""
    written = [item["key"] for item in body.get("put", [])] + [*body.get("delete", [])]
    checked = [check["key"] for check in body.get("check", []) if check.get("version")]
    return "get" in body or any(key in written for key in checked)


class Api:
    def __init__(self, urls: str, keyspace: str | None = None, timeout: float = 30) -> None:
        self.urls = itertools.cycle([urlsplit(url) for url in urls.split(",")])
        self.url = next(self.urls)
        self.keyspace = keyspace or os.environ.get("KEYSPACE")
        self.timeout = timeout

    def connect(self) -> HTTPConnection:
        if self.url.scheme != "https":
            return HTTPConnection(self.url.netloc, timeout=self.timeout)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(os.environ["STRATA_SECURITY_CA_PATH"])
        tls.load_cert_chain(
            os.environ["STRATA_SECURITY_CERT_PATH"], os.environ["STRATA_SECURITY_KEY_PATH"]
        )
        return HTTPSConnection(self.url.netloc, timeout=self.timeout, context=tls)

    @contextmanager
    def open(self, method: str, path: str, body: Any, **query: str) -> Iterator[HTTPResponse]:
        if self.keyspace:
            query.setdefault("keyspace", self.keyspace)
        target = f"/api/{path}?{urlencode(query)}"
        # Nodes ignore this header. It is for the proxies of nginx.conf and haproxy.cfg.
        is_safe = path == "txn" and body and is_safe_to_repeat(body)
        headers = {"Safe-To-Repeat": "yes"} if is_safe else {}
        with closing(self.connect()) as connection:
            try:
                connection.request(method, target, json.dumps(body) if body else None, headers)
                response = connection.getresponse()
                if response.headers.get_content_type() == "application/problem+json":
                    raise ApiError(json.load(response))
                if response.status in (400, 401, 403, 404, 413, 414):
                    raise ApiError({"code": "invalid", "detail": f"proxy: {response.status}"})
                if response.status >= 300 and response.status != 304:
                    # A proxy can fail after it has forwarded the request.
                    raise HTTPException(response.status)
                yield response
            except ssl.SSLCertVerificationError:
                raise
            except ApiError as error:
                if error.code in ("unavailable", "unknown"):
                    self.url = next(self.urls)
                raise
            except (OSError, HTTPException) as error:
                self.url = next(self.urls)
                raise ApiError({"code": "unknown", "detail": repr(error)}) from error

    def call(self, method: str, path: str, body: Any = None, **query: str) -> Json:
        with self.open(method, path, body, **query) as response:
            return json.loads(response.read() or "{}")

    def repeat(self, method: str, path: str, body: Any = None, **query: str) -> Json:
        """Sends a request that is safe to repeat, until the response is definite."""
        pace = attempts()
        while True:
            try:
                return self.call(method, path, body, **query)
            except ApiError as error:
                if error.code not in TRANSIENT:
                    raise
                next(pace)

    def get(self, *keys: str, **query: str) -> list[Json]:
        return self.repeat("POST", "txn", {"get": keys}, **query)["items"]

    def write(self, **txn: list[Any]) -> bool:
        """Repeats a transaction. After False, an earlier repetition may have committed."""
        try:
            self.repeat("POST", "txn", txn)
        except ApiError as error:
            if error.code != "check-failed":
                raise
            return False
        return True
