"""Elects one of several processes, which publishes its address under NAME/leader.

python3 election.py http://localhost:2379 NAME ADDRESS
"""

import sys
import time
import uuid
from collections.abc import Iterator

from strata_http import TRANSIENT, Api, ApiError, Json, put

TTL_SECONDS = 5


def lead(api: Api, name: str) -> Iterator[Json]:
    """Campaigns forever. While it holds the lock, yields the check that fences a write."""
    request: Json = {"owner": uuid.uuid4().hex, "ttl": TTL_SECONDS}
    while True:
        try:
            request["token"] = api.call("POST", "lock/", request, key=name)["token"]
            yield {"lock": name, "token": request["token"]}
        except ApiError as error:
            if error.code in ("lock-held", "lock-lost"):
                request.pop("token", None)
            elif error.code not in TRANSIENT:
                raise
        time.sleep(TTL_SECONDS / 3)


if __name__ == "__main__":
    url, name, address = sys.argv[1:]
    api = Api(url)
    for fence in lead(api, name):
        # If this process pauses here and loses the lock, the check rejects its write.
        if api.write(check=[fence], put=[put(f"{name}/leader", address)]):
            print("leading with token", fence["token"], flush=True)
