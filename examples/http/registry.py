"""Lists the instances of a service, or registers one: registry.py URLS SERVICE [ADDRESS]."""

import sys
import uuid
from contextlib import suppress

import stratakv

db, prefix = stratakv.connect(sys.argv[1]), f"{sys.argv[2]}/"
while True:
    with suppress(stratakv.LockLost, stratakv.Unavailable):
        if len(sys.argv) > 3:
            with db.lock(prefix + uuid.uuid4().hex, value=sys.argv[3]) as lock:
                lock.wait_lost()
        else:
            for holders in db.holders(prefix):
                print(*sorted(set(holders.values())), flush=True)
