"""A client for StrataKV's HTTP API. Start with `connect`."""

from ._database import Database, connect
from ._lock import Lock
from ._queue import Job, Queue
from ._transaction import Transaction
from ._watch import Commit
from ._wire import ConditionFailed, Error, LockHeld, LockLost, Unavailable, UnknownOutcome

__all__ = ["Commit", "Database", "Job", "Lock", "Queue", "Transaction", "connect"]
__all__ += ["ConditionFailed", "Error", "LockHeld", "LockLost", "Unavailable", "UnknownOutcome"]
