#!/usr/bin/env python3
"""Tests the HTTP API of a disposable cluster, and enables it if necessary.

    tests/http_api/run.py URL[,URL...] MODULE[.PART_OF_A_TEST_NAME]...
    tests/http_api/run.py http://127.0.0.1:2379 routes bad_input watches locks.expired recipes

The selected tests run concurrently. Each module states what else it needs. STRATA_BIN names the
binary, and with TLS, STRATA_SECURITY_*_PATH name an administrator's files.
"""

import importlib
import resource
import sys
import time
import traceback
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from support import RECIPES, Client, UnknownOutcome

ATTEMPTS_MAX = 5
THREADS = 6


def passes(test: Callable[[Client], None], urls: list[str]) -> bool:
    name = f"{test.__module__}.{test.__name__}"
    started = time.monotonic()
    for _ in range(ATTEMPTS_MAX):
        try:
            test(Client(urls, f"{uuid.uuid4().hex[:12]}/"))
        except UnknownOutcome as error:
            print(f"repeating {name} with new keys: {error}", flush=True)
        except Exception:  # noqa: BLE001 - the other tests continue
            traceback.print_exc()
            break
        else:
            print(f"ok {name} ({time.monotonic() - started:.1f} s)", flush=True)
            return True
    return False


def main(urls: list[str], names: list[str]) -> None:
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    sys.path.append(str(RECIPES))
    tests = []
    for name in names:
        module, _, part = name.partition(".")
        members = vars(importlib.import_module(module)).items()
        found = [test for key, test in members if key.startswith("test_") and part in key]
        assert found, f"no test matches {name}"
        tests += found
    if not names[0].startswith("settings"):
        Client(urls, "").switch("on")
    with ThreadPoolExecutor(THREADS) as pool:
        results = pool.map(lambda test: passes(test, urls), tests)
        failed = [test.__name__ for test, ok in zip(tests, results, strict=True) if not ok]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1].split(","), sys.argv[2:])
