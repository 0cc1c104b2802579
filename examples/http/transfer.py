"""Moves money exactly once, even if a response is lost. A new account starts with 100.

    python3 transfer.py http://localhost:2379 WORKER PAYER PAYEE AMOUNT

No two processes may use the same WORKER name at once.
"""

import sys
import uuid

from strata_http import Api, ApiError, Json, attempts, put, unchanged


def commit(api: Api, marker: Json, checks: list[Json], puts: list[Json]) -> bool:
    """Returns whether the transaction committed. After False, it never will."""
    key = marker["key"]
    attempt = uuid.uuid4().hex
    txn = {"check": [unchanged(marker), *checks], "put": [put(key, attempt), *puts]}
    try:
        api.call("POST", "txn", txn)
        return True
    except ApiError as error:
        if error.code in ("check-failed", "conflict", "unavailable"):
            return False
        if error.code != "unknown":
            raise
    # The request may still arrive. Only one of it and this write can pass the check.
    api.write(check=[unchanged(marker)], put=[put(key, "cancelled")])
    return api.get(key)[0]["value"] == attempt


def balance(account: Json) -> int:
    return int(account["value"] or 100)


def transfer(api: Api, worker: str, payer: str, payee: str, amount: int) -> None:
    for _ in attempts():
        marker, source, target = api.get(f"marker/{worker}", payer, payee)
        if not 0 < amount <= balance(source):
            raise ValueError(f"cannot pay {amount} out of {balance(source)}")
        puts = [put(payer, balance(source) - amount), put(payee, balance(target) + amount)]
        if commit(api, marker, [unchanged(source), unchanged(target)], puts):
            return


if __name__ == "__main__":
    url, worker, payer, payee, amount = sys.argv[1:]
    transfer(Api(url), worker, payer, payee, int(amount))
    print("paid")
