"""A service registry, in which an instance is listed for as long as it renews a lock.

    python3 registry.py http://localhost:2379 SERVICE serve ADDRESS
    python3 registry.py http://localhost:2379 SERVICE list

The key of an expired lock stays, and its expiry sends no watch event. Clients therefore poll, and
delete the keys of dead instances.
"""

import sys
from collections.abc import Iterator
from urllib.parse import parse_qsl

from election import lead
from strata_http import Api, ApiError, unchanged


def instances(api: Api, service: str) -> Iterator[str]:
    """Yields the addresses of the live instances."""
    query = {"prefix": f"{service}/"}
    while query:
        page = api.repeat("GET", "txn", **query)
        for item in page["items"]:
            try:
                # The cluster's clock decides, so this machine's may be wrong.
                api.repeat("GET", "lock/", key=item["key"])
                yield item["key"].removeprefix(f"{service}/")
            except ApiError as error:
                if error.code != "not-found":
                    raise
                # The check spares an instance that has registered again meanwhile.
                api.write(check=[unchanged(item)], delete=[item["key"]])
        query = dict(parse_qsl((page["next"] or "").removeprefix("?")))


if __name__ == "__main__":
    match sys.argv[1:]:
        case [url, service, "serve", address]:
            for fence in lead(Api(url), f"{service}/{address}"):
                print("registered with token", fence["token"], flush=True)
        case [url, service, "list"]:
            for address in instances(Api(url), service):
                print(address)
        case _:
            sys.exit(__doc__)
