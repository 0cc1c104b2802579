"""The work that a write causes on all nodes together: log batches, syncs, messages.

The nodes' counters on `/metrics` are read before and after a run, and their growth is divided by the
number of writes. Heartbeats and other work in the background are included.
"""
import re

from bench.harness.clusters import NODES, http

LINE = re.compile(r"(\w+) (\d+)")
# The number of writes.
WRITES = "strata_store_proposed_commands_total"
COUNTED = {
    "strata_store_proposals_total": "entries",
    "strata_store_log_batches_total": "log batches written, on three nodes",
    "strata_store_log_syncs_total": "log batches synced, on three nodes",
    "strata_store_messages_sent_total": "raft messages sent",
    "strata_transport_frames_total": "frames in which they travelled",
    "strata_store_apply_batches_total": "batches applied, on three nodes",
}


def read(text):
    """`WRITES` and `COUNTED` from the text of a `/metrics` page."""
    found = {name: int(value) for name, value in LINE.findall(text)}
    return {name: found.get(name, 0) for name in (WRITES, *COUNTED)}


def scrape(cluster):
    """The counters of each node."""
    return [read(http(cluster.port + node, "/metrics").decode()) for node in range(NODES)]


def between(before, after):
    """The growth of each counter per write between two scrapes. Empty without writes."""
    def grown(name):
        return sum(late[name] - early[name] for early, late in zip(before, after))
    writes = grown(WRITES)
    return {name: grown(name) / writes for name in COUNTED} if writes else {}
