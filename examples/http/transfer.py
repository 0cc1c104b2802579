"""Moves money exactly once, even if a response is lost or a request is repeated.

    python3 transfer.py http://localhost:2379 WORKER PAYER PAYEE AMOUNT

A new account starts with 100. No two processes may use the same WORKER name at once.
"""

import sys
import uuid

from strata_http import TRANSIENT, Api, ApiError, Json, attempts, put, unchanged


def commit(api: Api, marker: Json, checks: list[Json], puts: list[Json]) -> bool:
    """Returns whether the transaction committed. After False, it never will."""
    key = marker["key"]
    attempt = uuid.uuid4().hex
    txn = {"check": [unchanged(marker), *checks], "put": [put(key, attempt), *puts]}
    try:
        api.call("POST", "txn", txn)
        return True
    except ApiError as error:
        # Any error may be the response to a repetition, which a library or proxy has sent.
        if error.current and all(check["version"] for check in checks):
            # A version never returns, so no other copy of the request can still commit.
            return any(item.get("value") == attempt for item in error.current)
        if error.code not in ("check-failed", *TRANSIENT):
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
