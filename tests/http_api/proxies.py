"""Runs nginx and HAProxy with the configurations in examples/http, and calls them over HTTP/2."""

import io
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPException, HTTPMessage, parse_headers
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from recipes import connect
from stratakv import Unavailable
from stratakv._transport import Node, error_of
from support import HANG_SECONDS, RECIPES, Headers, equal, eventually

# A client that gave up before its proxy would keep that from noticing a frozen node.
PROXY_TIMEOUT = 30
# Replaces the distribution's main file, whose paths only root can write.
NGINX_MAIN = """
daemon off; master_process off; pid pid; events {}
http {
    access_log off; client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path unused; scgi_temp_path unused; uwsgi_temp_path unused;
    include nginx.conf;
}
"""

# One self-signed certificate serves the authority, the proxies and their clients.
TLS = tempfile.TemporaryDirectory()
CERT, KEY = f"{TLS.name}/proxy.pem", f"{TLS.name}/proxy.pem.key"
OPENSSL = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
subprocess.run([*OPENSSL.split(), "-out", CERT, "-keyout", KEY], check=True, capture_output=True)
os.symlink(CERT, f"{TLS.name}/ca.pem")


@contextmanager
def proxy(name: str, nodes: list[str]) -> Iterator[str]:
    """Yields the proxy's URL. From then on, the command line cannot reach plaintext nodes."""
    for kind, path in (("CA", CERT), ("CERT", CERT), ("KEY", KEY)):
        os.environ[f"STRATA_SECURITY_{kind}_PATH"] = path
    with tempfile.TemporaryDirectory() as directory, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        [file] = RECIPES.glob(f"{name}.c*[fg]")
        text = file.read_text().replace("0.0.0.0:8443", address).replace("/etc/strata", TLS.name)
        text = text.replace("/run/haproxy", directory)
        for number, url in enumerate(nodes, 1):
            text = text.replace(f"192.0.2.{number}:2379", urlsplit(url).netloc)
        assert address in text and "192.0.2." not in text, text
        Path(directory, file.name).write_text(text)
        args = ["haproxy", "-db", "-f", file.name]
        if name == "nginx":
            Path(directory, "main").write_text(NGINX_MAIN)
            args = ["nginx", "-e", "stderr", "-p", directory, "-c", "main"]
        with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *args], cwd=directory) as process:

            def listens() -> bool:
                equal(process.poll(), None)
                with socket.socket() as probe:
                    return probe.connect_ex(reserved.getsockname()) == 0

            try:
                eventually(listens)
                yield f"https://{address}"
            finally:
                process.kill()


@dataclass
class Reply:
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def data(self) -> bytes:
        return self.body

    def json(self) -> Any:
        return json.loads(self.body)


def curl(
    method: str, url: str, body: bytes = b"", headers: Headers = None, timeout: float = HANG_SECONDS
) -> Reply:
    """Sends a request over HTTP/2, and accepts a compressed response."""
    args = ["curl", "-qsSi", "--http2", "--compressed", "--path-as-is", "--noproxy", "*"]
    args += ["--cacert", CERT, "--cert", CERT, "--key", KEY, "-m", f"{timeout:.1f}"]
    args += ["-X", method, url, *(f"-H{name}: {value}" for name, value in (headers or {}).items())]
    args += ["--data-binary", "@-"] if body else []
    done = subprocess.run(args, input=body, capture_output=True, check=False)
    if done.returncode:
        raise HTTPException(done.stderr)
    output = io.BytesIO(done.stdout)
    version, status = output.readline().split()[:2]
    equal(version, b"HTTP/2")
    return Reply(int(status), parse_headers(output), output.read())


class Http2(Node):
    """Has a client `db` whose requests go through curl."""

    compressed = 0

    def __init__(self, url: str) -> None:
        super().__init__(urlsplit(url), None, None)
        self.db = connect(url, PROXY_TIMEOUT)
        self.db._transport.node = self.db._transport.nodes[0] = self

    @contextmanager
    def open(self, method: str, target: str, body: bytes | None, timeout: float) -> Generator[Any]:
        try:
            reply: Any = curl(method, self.url.geturl() + target, body or b"", timeout=timeout)
        except HTTPException as error:
            raise Unavailable("unreachable", str(error)) from error
        self.compressed += reply.headers["Content-Encoding"] == "gzip"
        if reply.status >= 400:
            raise error_of(reply)
        yield reply
