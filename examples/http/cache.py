"""Keeps a copy of the UTF-8 keys with a prefix in memory, and prints it when it changes.

python3 cache.py http://localhost:2379 PREFIX
"""

import json
import sys
import time
from collections.abc import Iterator

from strata_http import TRANSIENT, Api, ApiError, Json

SNAPSHOT = {"snapshot": "true"}
# Less than the 10 s after which a node sends `stalled`.
PATIENCE_SECONDS = 8


def follow(api: Api, prefix: str) -> Iterator[Json]:
    """Yields the cache whenever it equals a snapshot of the cluster."""
    cache: Json = {}
    position = SNAPSHOT
    patience = PATIENCE_SECONDS
    while True:
        # Changes wait for `resolved`, so that the cache never has half of a transaction.
        pending: Json = dict.fromkeys(cache) if position == SNAPSHOT else {}
        try:
            with api.open("GET", "watch", None, prefix=prefix, **position) as stream:
                progressed = time.monotonic()
                while (line := stream.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    is_repeated = position == {"since": event.get("version")}
                    match event["type"]:
                        case kind if kind == "stalled" or (kind == "resolved" and is_repeated):
                            if time.monotonic() - progressed < patience:
                                continue
                            print("the cache may be stale, reconnecting:", event, file=sys.stderr)
                            # If every node is slow, one of them must get the time to catch up.
                            patience *= 2
                            # This error, like silence, makes `api` select its next URL.
                            raise ApiError({"code": "unavailable"})
                        case "put" | "delete":
                            pending[event["key"]] = event.get("value")
                        case "resolved":
                            apply(cache, pending)
                            position = {"since": event["version"]}
                            patience = PATIENCE_SECONDS
                            yield cache
                        case "erased":
                            position = SNAPSHOT
                            break
                        case "error":
                            raise ApiError(event)
                    progressed = time.monotonic()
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
