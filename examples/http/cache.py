"""Keeps a copy of the UTF-8 keys with a prefix in memory, and prints it when it changes.

python3 cache.py http://localhost:2379 PREFIX

The keys must fit in one page: 1,000 keys and 1 MiB. For more, follow `next`, or use a watch.
"""

import json
import sys
from collections.abc import Iterator

from strata_http import Api, Json


def follow(api: Api, prefix: str, version: str = "") -> Iterator[Json]:
    """Yields a snapshot of the keys at the start, and after changes."""
    while True:
        if page := api.repeat("GET", "txn", prefix=prefix, limit="1000", after=version):
            assert not page["next"], "the keys exceed one page"
            version = page["version"]
            yield {item["key"]: item["value"] for item in page["items"]}


if __name__ == "__main__":
    url, prefix = sys.argv[1:]
    printed = ""
    for text in map(json.dumps, follow(Api(url), prefix)):
        if text != printed:
            print(text, flush=True)
            printed = text
