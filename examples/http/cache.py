"""Keeps a copy of the UTF-8 keys with a prefix in memory, and prints it when it changes.

python3 cache.py http://localhost:2379 PREFIX
"""

import json
import sys
import time
from collections.abc import Iterator

from strata_http import TRANSIENT, Api, ApiError, Json

SNAPSHOT = {"snapshot": "true"}


def follow(api: Api, prefix: str) -> Iterator[Json]:
    """Yields the cache whenever it equals a snapshot of the cluster."""
    cache: Json = {}
    position = SNAPSHOT
    while True:
        # Changes wait for `resolved`, so that the cache never has half of a transaction.
        pending: Json = dict.fromkeys(cache) if position == SNAPSHOT else {}
        try:
            with api.open("GET", "watch", None, prefix=prefix, **position) as stream:
                while (line := stream.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    match event["type"]:
                        case "put" | "delete":
                            pending[event["key"]] = event.get("value")
                        case "resolved":
                            apply(cache, pending)
                            position = {"since": event["version"]}
                            yield cache
                        case "erased":
                            position = SNAPSHOT
                            break
                        case "stalled":
                            print("the cache may be stale:", event["detail"], file=sys.stderr)
                        case "error":
                            raise ApiError(event)
        except ApiError as error:
            if error.code == "gone":
                position = SNAPSHOT
            elif error.code not in TRANSIENT:
                raise
        time.sleep(0.5)


def apply(cache: Json, pending: Json) -> None:
    for key, value in pending.items():
        if value is None:
            cache.pop(key, None)
        else:
            cache[key] = value
    pending.clear()


if __name__ == "__main__":
    url, prefix = sys.argv[1:]
    printed = ""
    for text in map(json.dumps, follow(Api(url), prefix)):
        if text != printed:
            print(text, flush=True)
            printed = text
