"""Elects one of several processes: election.py URLS NAME ADDRESS.

`GET /api/lock/NAME` shows the leader's address as `value`.
"""

import sys
from contextlib import suppress

import stratakv

urls, name, address = sys.argv[1:]
db = stratakv.connect(urls)
TRANSIENT = stratakv.LockLost, stratakv.Unavailable, stratakv.UnknownOutcome
while True:
    with suppress(*TRANSIENT), db.lock(name, value=address) as lock:
        # A leader passes its lock to each transaction, so a deposed one cannot write.
        db.transact(lambda tx: tx.add(f"{name}/terms"), lock=lock)
        print("leading with token", lock.token, flush=True)
        lock.wait_lost()
