"""What proxies, caches and HTTP/2 libraries send. Needs plaintext."""

import socket
import struct
import time
from contextlib import closing
from urllib.parse import quote, urlsplit

from support import Client, equal, put

DATA, HEADERS, RST_STREAM, SETTINGS = 0, 1, 3, 4
END_STREAM, END_HEADERS = 1, 4


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


def test_only_complete_http2_uploads_are_written(api: Client) -> None:
    url = urlsplit(api.urls[0])
    with socket.create_connection((url.hostname, url.port)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))

        def begin(stream: int, key: str, length: str | None) -> None:
            fields = {":method": "PUT", ":scheme": "http", ":authority": url.netloc}
            fields[":path"] = api.path(f"kv/{api.prefix}{key}")
            fields |= {"content-length": length} if length else {}
            # HPACK literals, each shorter than 127 bytes.
            block = "".join(f"\0{len(k):c}{k}{len(v):c}{v}" for k, v in fields.items()).encode()
            connection.sendall(frame(HEADERS, END_HEADERS, stream, block))
            connection.sendall(frame(DATA, 0, stream, b"part"))

        # The reset races with the cancellation of the handler, so one attempt proves little.
        for number in range(18):
            begin(2 * number + 1, "cancelled", "1000" if number % 2 else None)
            time.sleep(0.05)
            connection.sendall(frame(RST_STREAM, 0, 2 * number + 1, bytes(4)))
        for stream, key, length in ((101, "sized", "5"), (103, "streamed", None)):
            begin(stream, key, length)
            connection.sendall(frame(DATA, END_STREAM, stream, b"s"))
            equal(api.wait_for(200, "GET", f"kv/{api.prefix}{key}").body, b"parts")
        # A body can also end with an empty frame, or with trailers.
        trailers = frame(HEADERS, END_HEADERS | END_STREAM, 107, b"\0\1a\1b")
        for stream, end in ((105, frame(DATA, END_STREAM, 105)), (107, trailers)):
            begin(stream, str(stream), None)
            connection.sendall(end)
            equal(api.wait_for(200, "GET", f"kv/{api.prefix}{stream}").body, b"part")
    api.expect("not-found", "GET", f"kv/{api.prefix}cancelled")


def test_http1_uploads_are_written_however_they_begin(api: Client) -> None:
    url = urlsplit(api.urls[0])
    for number, (version, rest, value) in enumerate(
        [
            ("1.0", "Content-Length: 1\r\n\r\nv", b"v"),
            ("1.1", "Expect: 100-continue\r\nContent-Length: 1\r\n\r\nv", b"v"),
            ("1.1", "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", b""),
            ("1.1", "\r\n", b""),
        ]
    ):
        target = f"kv/{api.prefix}{number}"
        with socket.create_connection((url.hostname, url.port)) as connection:
            head = f"PUT {api.path(target)} HTTP/{version}\r\nHost: {url.netloc}\r\n"
            connection.sendall((head + rest).encode())
            equal(api.wait_for(200, "GET", target).body, value)


def test_every_route_takes_its_key_in_the_query(api: Client) -> None:
    key = f"{api.prefix}a//../b &+"
    query = f"/?key={quote(key, safe='')}"
    for route in ("txn", "kv"):
        api.expect(204, "PUT", route + query, [b"chun", b"ked"])
        equal(api.get(route + query), b"chunked")
        equal(api.scan(route, f"prefix={api.prefix}"), {key: "chunked"})
        api.expect(204, "DELETE", route + query)
        api.expect("not-found", "GET", route + query)
    token = api.expect(200, "POST", "lock" + query, {"owner": "a", "ttl": 900}).body["token"]
    equal(api.get(f"lock/{quote(key, safe='')}")["token"], token)
    api.expect(204, "DELETE", f"lock{query}&token={token}")


def test_head_cached_reads_and_weak_tags_work(api: Client) -> None:
    target = f"txn/{api.prefix}"
    old = f'W/"{api.put(api.prefix)}"'
    tag = api.expect(204, "PUT", target, b"value", {"If-Match": old}).etag
    api.expect("check-failed", "PUT", target, b"v", {"If-Match": old})
    for tags, status in ((tag, 304), (f"{old}, W/{tag}", 304), ("*", 304), (old, 200)):
        equal(api.expect(status, "GET", target, None, {"If-None-Match": tags}).etag, tag)
    with closing(api.connect()) as connection:
        for method, body in (("HEAD", b""), ("GET", b"value")):
            connection.request(method, api.path(target))
            response = connection.getresponse()
            headers = response.headers
            equal((headers["ETag"], headers["Content-Length"], response.read()), (tag, "5", body))


def test_failed_checks_return_what_they_found(api: Client) -> None:
    large, small, absent = (api.prefix + name for name in "abc")
    first, second = api.put(large, bytes(65 << 10)), api.put(small)
    versions = [(large, None), (absent, None), (small, first), (absent, first)]
    checks = [{"key": key, "version": version} for key, version in versions]
    expected = [
        {"key": large, "version": first},
        {"key": small, "value": "v", "version": second},
        {"key": absent, "value": None, "version": None},
    ]
    equal(api.txn("check-failed", check=checks, put=[put(small, 1)])["current"], expected)


def test_list_reads_a_whole_page_of_keys_at_an_earlier_version(api: Client) -> None:
    keys = [f"{api.prefix}{number}" for number in range(1000)]
    version = api.put(keys[0], b"old")
    api.txn(put=[put(key, "new") for key in keys[:2]])
    items = api.expect(200, "POST", f"txn?at={version}", {"get": keys}).body["items"]
    equal([item["value"] for item in items], ["old"] + [None] * 999)
    api.strata(f"txn delete-range --keyspace DEFAULT --prefix {keys[0]}")
    api.expect("gone", "POST", f"txn?at={version}", {"get": keys})


def test_list_ignores_a_range_deletion_between_its_keys(api: Client) -> None:
    first, between, last = (api.prefix + name for name in "abc")
    version = api.txn(put=[put(key, "old") for key in (first, between, last)])["version"]
    api.strata(f"txn delete-range --keyspace DEFAULT {between} {last}")
    items = api.expect(200, "POST", f"txn?at={version}", {"get": [last, first]}).body["items"]
    equal([item["value"] for item in items], ["old", "old"])
    api.expect("gone", "POST", f"txn?at={version}", {"get": [first, between, last]})


def test_content_range_is_refused_only_for_part_of_a_value(api: Client) -> None:
    for target in (f"txn/{api.prefix}", f"kv/{api.prefix}"):
        # `curl -C - -T FILE` sends these.
        for value, whole in ((b"", "bytes 0--1/0"), (b"hello", "bytes 0-4/5")):
            api.expect(204, "PUT", target, value, {"Content-Range": whole})
        part = {"Content-Range": "bytes 1-2/5"}
        equal(api.expect(200, "GET", target, None, part).body, b"hello")
        api.expect(204, "DELETE", target, None, part)


def test_null_counts_as_omitted_in_every_optional_field(api: Client) -> None:
    key, lock = api.prefix, api.prefix + "lock"
    api.expect(204, "POST", "kv", {"key": key, "old": None, "new": "1", "ttl": None})
    api.expect(204, "POST", "kv", {"key": key, "old": "1", "new": None, "ttl": None})
    acquire = {"owner": "a", "ttl": 900, "token": None}
    token = api.expect(200, "POST", f"lock/{lock}", acquire).body["token"]
    api.expect(200, "POST", f"lock/{lock}", {"owner": None, "ttl": 900, "token": token})
    nulls = dict.fromkeys(("key", "version", "lock", "token"))
    checks = [nulls | {"key": key}, nulls | {"lock": lock, "token": token}]
    api.txn(get=None, check=checks, put=[put(key, 1)], delete=None)
    api.txn(get=[key], check=None, put=None, delete=None)
