"""A job queue that does not slow down with age.

    python3 job_queue.py http://localhost:2379 QUEUE push PRODUCER JOB...
    python3 job_queue.py http://localhost:2379 QUEUE drain SHARD...

A scan for the first job would read every deleted job until GC removes it. Each shard therefore
numbers its jobs, and has two cursors: `head` is the next job to run, and `tail` the next to add.
Give each shard (0 to 3) one worker, and each producer its own name.
"""

import random
import sys
from collections.abc import Callable

from strata_http import Api, attempts, put, unchanged
from transfer import commit

SHARDS = 4


def push(api: Api, queue: str, producer: str, job: str) -> None:
    """Adds a job exactly once."""
    for _ in attempts():
        shard = f"{queue}/{random.randrange(SHARDS)}"
        marker, tail = api.get(f"{queue}/marker/{producer}", f"{shard}/tail")
        number = int(tail["value"] or 0)
        puts = [put(f"{shard}/job/{number}", job), put(tail["key"], number + 1)]
        if commit(api, marker, [unchanged(tail)], puts):
            return


def drain(api: Api, shard: str, run: Callable[[str], None]) -> None:
    """Runs a shard's jobs in order. A job runs again if its worker dies before removing it."""
    while True:
        [head] = api.get(f"{shard}/head")
        number = int(head["value"] or 0)
        [job] = api.get(f"{shard}/job/{number}")
        if job["value"] is None:
            return
        run(job["value"])
        api.write(check=[unchanged(head)], put=[put(head["key"], number + 1)], delete=[job["key"]])


if __name__ == "__main__":
    match sys.argv[1:]:
        case [url, queue, "push", producer, *jobs]:
            for job in jobs:
                push(Api(url), queue, producer, job)
        case [url, queue, "drain", *shards]:
            for shard in shards:
                drain(Api(url), f"{queue}/{shard}", lambda job: print(job, flush=True))
        case _:
            sys.exit(__doc__)
