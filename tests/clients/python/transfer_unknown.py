"""Runs transfer.py, but loses the response to its first successful commit."""

import os
import sys
from typing import Any

from tikv_client import Transaction, TransactionClient  # type: ignore[import-not-found]
from transfer import transfer

commit = Transaction.commit


def lose_response(txn: Any) -> None:
    commit(txn)
    Transaction.commit = commit
    print("lost a response")
    raise TimeoutError


Transaction.commit = lose_response
print("transfer:", transfer(TransactionClient.connect(sys.argv[2:]), sys.argv[1]), flush=True)
os._exit(0)
