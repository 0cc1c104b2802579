#!/usr/bin/env python3
"""Tests the HTTP API of a disposable cluster, and enables it if necessary.

    tests/http_api/run.py URL[,URL...] MODULE[.PART_OF_A_TEST_NAME]...
    tests/http_api/run.py http://127.0.0.1:2379 routes bad_input watches locks.expired recipes

The selected tests run concurrently. Each module states what else it needs. STRATA_BIN names the
binary, and with TLS, STRATA_SECURITY_*_PATH name an administrator's files.
"""

import importlib
import math
import resource
import sys
import time
import traceback
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Lock

from support import PACKAGE_PATHS, RECIPES, Client, UnknownOutcome

# A stalled machine can leave an outcome unknown even without a fault. A run may have one stall,
# and one more per this many tests. More stalls indicate a defect.
TESTS_PER_STALL = 20
THREADS = 6


class Stalls:
    """A stall can interrupt all the tests that are running, and still counts only once."""

    def __init__(self, allowed: int) -> None:
        self.left, self.latest, self.lock = allowed, -math.inf, Lock()

    def excuses(self, started: float) -> bool:
        """Returns whether an attempt that has ended with an unknown outcome may be repeated."""
        with self.lock:
            if started > self.latest:
                self.left, self.latest = self.left - 1, time.monotonic()
            return self.left >= 0


def passes(test: Callable[[Client], None], urls: list[str], stalls: Stalls) -> bool:
    name = f"{test.__module__}.{test.__name__}"
    started = time.monotonic()
    while True:
        attempted = time.monotonic()
        try:
            test(Client(urls, f"{uuid.uuid4().hex[:12]}/"))
        except UnknownOutcome as error:
            if not stalls.excuses(attempted):
                print(f"too many unknown outcomes, the last in {name}: {error}", flush=True)
                return False
            print(f"repeating {name} with new keys: {error}", flush=True)
        except Exception:  # noqa: BLE001 - the other tests continue
            traceback.print_exc()
            return False
        else:
            print(f"ok {name} ({time.monotonic() - started:.1f} s)", flush=True)
            return True


def main(urls: list[str], names: list[str]) -> None:
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    sys.path = [*PACKAGE_PATHS, *sys.path, str(RECIPES)]
    tests = []
    for name in names:
        module, _, part = name.partition(".")
        members = vars(importlib.import_module(module)).items()
        found = [test for key, test in members if key.startswith("test_") and part in key]
        assert found, f"no test matches {name}"
        tests += found
    if not names[0].startswith("settings"):
        Client(urls, "").switch("on")
    stalls = Stalls(1 + len(tests) // TESTS_PER_STALL)
    with ThreadPoolExecutor(THREADS) as pool:
        results = pool.map(lambda test: passes(test, urls, stalls), tests)
        failed = [test.__name__ for test, ok in zip(tests, results, strict=True) if not ok]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1].split(","), sys.argv[2:])
