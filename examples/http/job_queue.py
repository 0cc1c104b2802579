"""Adds a job, or runs those that are due: job_queue.py URLS QUEUE [JOB DELAY].

A job is a number to invert. One that fails is due again after 30 s, and is tried five times.
It then becomes a dead letter, under QUEUE/dead/.
"""

import sys

import stratakv

queue = stratakv.Queue(stratakv.connect(sys.argv[1]), sys.argv[2], lease=30, tries=5)
if len(sys.argv) > 3:
    queue.push(sys.argv[3], delay=float(sys.argv[4]))
else:
    while job := queue.claim():
        try:
            print(1 / float(job.value), flush=True)
        except (ValueError, ZeroDivisionError) as error:
            print(f"try {job.tries} has failed: {error}", file=sys.stderr)
        else:
            queue.finish(job)
