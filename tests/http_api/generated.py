"""Generates clients from the OpenAPI file, and runs the programs in tests/clients/openapi.

Needs plaintext, and `scripts/test-tools.sh go java openapi-generator`.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from contract import FILE, ROOT
from support import Client, equal

PROGRAMS = ROOT / "tests/clients/openapi"


@contextmanager
def generated(language: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        args = ["openapi-generator", "generate", "-i", str(FILE), "-g", language, "-o", directory]
        subprocess.run(args, check=True, stdout=subprocess.DEVNULL)
        yield Path(directory)


def run(api: Client, directory: Path, *command: str) -> None:
    subprocess.run([*command, f"{api.urls[0]}/api", api.prefix], cwd=directory, check=True)
    written = {"a/../b": {"hex": "ff00"}, "binary": {"hex": "fe01"}, "text": "é"}
    equal(api.scan("txn", f"prefix={api.prefix}"), {api.prefix + k: v for k, v in written.items()})


def test_python_client_reads_writes_and_runs_transactions(api: Client) -> None:
    with generated("python") as directory:
        shutil.copy(PROGRAMS / "main.py", directory)
        run(api, directory, "openapi-python", "main.py")


def test_go_client_reads_writes_and_runs_transactions(api: Client) -> None:
    with generated("go") as directory:
        (directory / "main").mkdir()
        shutil.copy(PROGRAMS / "main.go", directory / "main")
        run(api, directory, "go", "run", "-mod=mod", "./main")
