"""Needs plaintext, an idle machine, and `scripts/test-tools.sh schemathesis`."""

import subprocess
import tempfile

from contract import FILE
from support import Client

CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
]


def test_generated_requests_get_documented_responses(api: Client) -> None:
    args = ["schemathesis", "run", str(FILE), "--url", f"{api.urls[0]}/api"]
    args += ["--checks", ",".join(CHECKS), "--phases", "examples,coverage,fuzzing"]
    # Schemathesis waits for the end of each response, which a watch does not have.
    args += ["--exclude-path", "/watch", "--max-examples", "200"]
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(args, cwd=directory, check=True)
