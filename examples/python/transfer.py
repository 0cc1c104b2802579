"""Moves 10 from Alice to Bob, at most once for each transfer ID: transfer.py ID HOST:PORT..."""

import contextlib
import os
import random
import sys
import time
from typing import Any

from tikv_client import TransactionClient  # type: ignore[import-not-found]

AMOUNT = 10
ATTEMPTS_MAX = 10


def balance(txn: Any, account: bytes) -> int:
    """Reads a balance, which is stored as decimal text. A new account starts with 100."""
    return int(txn.get(account) or 100)


def pay(txn: Any, receipt: bytes) -> str:
    if txn.get(receipt) is not None:
        return "paid"  # An earlier attempt has committed.
    alice, bob = balance(txn, b"account/alice"), balance(txn, b"account/bob")
    if alice < AMOUNT:
        return "insufficient funds"
    txn.put(b"account/alice", b"%d" % (alice - AMOUNT))
    txn.put(b"account/bob", b"%d" % (bob + AMOUNT))
    txn.put(receipt, b"paid")
    return "paid"


def transfer(client: Any, transfer_id: str) -> str:
    for attempt in range(ATTEMPTS_MAX):
        txn = result = None
        try:
            txn = client.begin(pessimistic=False)
            result = pay(txn, f"receipt/{transfer_id}".encode())
            txn.commit()
            return result
        except Exception as error:  # The client has no exception types.
            last = error
            # Roll back only after a certain failure.
            if txn and (result is None or "WriteConflict" in str(error)):
                with contextlib.suppress(Exception):
                    txn.rollback()
            if isinstance(error, ValueError):
                raise  # A balance is not a number.
            time.sleep(random.uniform(0, 0.02 * 2**attempt))
    raise RuntimeError(f"outcome unknown, repeat transfer {transfer_id} later") from last


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit("usage: transfer.py ID HOST:PORT...")
    print("transfer:", transfer(TransactionClient.connect(sys.argv[2:]), sys.argv[1]), flush=True)
    os._exit(0)  # The client can crash during a normal shutdown.
