"""Elects one of several processes. `GET /api/lock/NAME` shows the leader's address as `value`.

python3 election.py http://localhost:2379 NAME ADDRESS
"""

import sys
import time
import uuid
from collections.abc import Iterator

from strata_http import Api, ApiError, Json


def lead(api: Api, name: str, address: str = "") -> Iterator[Json]:
    """Campaigns forever. While it holds the lock, yields the check that fences a write."""
    request = {"owner": uuid.uuid4().hex, "value": address, "ttl": 5, "wait": 10}
    while True:
        try:
            # The same request waits for the lock, and then renews it.
            yield {"lock": name, **api.repeat("POST", "lock/", request, key=name)}
            time.sleep(1.5)
        except ApiError as error:
            if error.code != "lock-held":
                raise


if __name__ == "__main__":
    for fence in lead(Api(sys.argv[1]), *sys.argv[2:]):
        print("leading with token", fence["token"], flush=True)
