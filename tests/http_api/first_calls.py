"""Select one test, on a cluster that has served no transactional call."""

from datetime import UTC, datetime

from support import Client, equal
from watches import changes, written

# This date precedes even the request that checks whether the API is enabled.
STARTED = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def test_watch_begins(api: Client) -> None:
    with api.watch(f"key={api.prefix}&snapshot=true") as stream:
        equal(next(stream)["type"], "resolved")
        put = written(api.prefix, api.put(api.prefix))
        equal(changes(stream, 1), [put])


def test_earlier_date_is_readable(api: Client) -> None:
    api.put(api.prefix)
    api.expect("not-found", "GET", f"txn/{api.prefix}?at={STARTED}")
