"""Stores orders, and finds those of a customer through a secondary index.

python3 index.py http://localhost:2379 TABLE save ORDER CUSTOMER
python3 index.py http://localhost:2379 TABLE find CUSTOMER
"""

import json
import sys
from collections.abc import Iterator
from urllib.parse import parse_qsl, quote

from strata_http import Api, Json, attempts, put, unchanged


def entries(table: str, customer: str) -> str:
    """Returns the prefix of a customer's entries. No name can extend that of another."""
    return f"{table}/by-customer/{quote(customer, safe='')}/"


def save(api: Api, table: str, order: Json) -> None:
    """Changes an order and its index entry in one transaction."""
    key = f"{table}/order/{order['id']}"
    entry = entries(table, order["customer"]) + order["id"]
    for _ in attempts():
        [stored] = api.get(key)
        old = json.loads(stored["value"]) if stored["value"] else order
        stale = {entries(table, old["customer"]) + order["id"]} - {entry}
        puts = [put(key, json.dumps(order)), put(entry, key)]
        if api.write(check=[unchanged(stored)], put=puts, delete=[*stale]):
            return


def find(api: Api, table: str, customer: str) -> Iterator[Json]:
    """Reads the orders at the version of the index, so each still belongs to the customer."""
    query = {"prefix": entries(table, customer)}
    while query:
        page = api.repeat("GET", "txn", **query)
        keys = [entry["value"] for entry in page["items"]]
        yield from (json.loads(item["value"]) for item in api.get(*keys, at=page["version"]))
        query = dict(parse_qsl((page["next"] or "").removeprefix("?")))


if __name__ == "__main__":
    match sys.argv[1:]:
        case [url, table, "save", name, customer]:
            save(Api(url), table, {"id": name, "customer": customer})
        case [url, table, "find", customer]:
            for found in find(Api(url), table, customer):
                print(found["id"])
        case _:
            sys.exit(__doc__)
