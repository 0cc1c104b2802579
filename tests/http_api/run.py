#!/usr/bin/env python3
"""Tests the HTTP API of a disposable cluster, and enables it if necessary.

    tests/http_api/run.py URL[,URL...] MODULE[.PART_OF_A_TEST_NAME]...
    tests/http_api/run.py http://127.0.0.1:2379 routes bad_input watches locks.expired recipes

The selected tests run concurrently. Each module states what else it needs. STRATA_BIN names the
binary, and with TLS, STRATA_SECURITY_*_PATH name an administrator's files.
"""

import importlib
import os
import resource
import sys
import time
import traceback
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Semaphore

from support import RECIPES, Client, UnknownOutcome

# A stalled machine can leave an outcome unknown even without a fault. A run may repeat one test,
# and one more per this many tests. More repetitions indicate a defect.
TESTS_PER_REPETITION = 20
THREADS = 6


def passes(test: Callable[[Client], None], urls: list[str], repetitions: Semaphore) -> bool:
    name = f"{test.__module__}.{test.__name__}"
    started = time.monotonic()
    while True:
        try:
            test(Client(urls, f"{uuid.uuid4().hex[:12]}/"))
        except UnknownOutcome as error:
            if not repetitions.acquire(blocking=False):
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
    sys.path.append(str(RECIPES))
    os.environ["KEYSPACE"] = "DEFAULT"
    tests = []
    for name in names:
        module, _, part = name.partition(".")
        members = vars(importlib.import_module(module)).items()
        found = [test for key, test in members if key.startswith("test_") and part in key]
        assert found, f"no test matches {name}"
        tests += found
    if not names[0].startswith("settings"):
        Client(urls, "").switch("on")
    repetitions = Semaphore(1 + len(tests) // TESTS_PER_REPETITION)
    with ThreadPoolExecutor(THREADS) as pool:
        results = pool.map(lambda test: passes(test, urls, repetitions), tests)
        failed = [test.__name__ for test, ok in zip(tests, results, strict=True) if not ok]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1].split(","), sys.argv[2:])
