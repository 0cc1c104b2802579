"""Stores orders, and finds a customer's through a secondary index. Call these in `db.transact`."""

import json
from urllib.parse import quote

from stratakv import Transaction


def entries(table: str, customer: str) -> str:
    return f"{table}/by-customer/{quote(customer, safe='')}/"  # No name can extend another.


def save(tx: Transaction, table: str, order: dict[str, str]) -> None:
    if old := tx.get(key := f"{table}/order/{order['id']}"):
        tx.delete(entries(table, json.loads(old)["customer"]) + order["id"])
    tx.put(key, json.dumps(order))
    tx.put(entries(table, order["customer"]) + order["id"], key)


def find(tx: Transaction, table: str, customer: str) -> list[dict[str, str]]:
    keys = [key for _, key in tx.scan(entries(table, customer))]
    return [json.loads(order) for order in tx.get_many(keys) if order]
