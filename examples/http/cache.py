"""Keeps a copy of the keys with a prefix in memory: cache.py URLS PREFIX."""

import sys
from collections.abc import Iterator

import stratakv


def follow(db: stratakv.Database, prefix: str) -> Iterator[dict[bytes, bytes]]:
    """Yields all keys at the start, and after each commit."""
    cache: dict[bytes, bytes] = {}
    for commit in db.watch(prefix, snapshot=True):
        merged = commit.changes if commit.is_snapshot else cache | commit.changes
        cache = {key: value for key, value in merged.items() if value is not None}
        yield cache


if __name__ == "__main__":
    for keys in follow(stratakv.connect(sys.argv[1]), sys.argv[2]):
        print(keys, flush=True)
