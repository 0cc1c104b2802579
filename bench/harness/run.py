"""The settings and the temporary directory that all parts of a run share."""
import contextlib
import dataclasses
import pathlib
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from bench.harness.clusters import CACHE, TOP, Etcd, Strata, first_line, fresh

T = TypeVar("T")


@dataclasses.dataclass
class Run:
    """Settings of a run: where it may write, etcd's binary, seconds of each load."""

    folder: pathlib.Path
    etcd: str
    seconds: int
    quick: bool
    # The most regions of a cluster, and whether `--update` was given.
    regions: int = 100_000
    updates: bool = False
    # If set, the data size of `recovery` and `grow`, and the puts per second that `recovery` offers.
    gigabytes: float | None = None
    rate: int | None = None

    def pick(self, full: T, quick: T) -> T:
        """`full` in a whole run, `quick` in a quick one."""
        return quick if self.quick else full

    def key_count(self, value_bytes: int, full: int, quick: int) -> int:
        """The number of keys whose values fill `gigabytes`, or else the default of this kind of run."""
        return int(self.gigabytes * 1e9 / value_bytes) if self.gigabytes else self.pick(full, quick)

    def strata(self, **settings: Any) -> AbstractContextManager[Strata]:
        return fresh(self.folder, lambda folder: Strata(folder, **settings))

    def etcd_cluster(self) -> AbstractContextManager[Etcd]:
        return fresh(self.folder, lambda folder: Etcd(folder, self.etcd))

    def both(self) -> Iterator[AbstractContextManager[Strata | Etcd]]:
        """A cluster of each system, one after the other."""
        yield self.strata()
        yield self.etcd_cluster()


@contextlib.contextmanager
def prepared(seconds: int, quick: bool, needs_etcd: bool = True) -> Iterator[Run]:
    """A `Run` whose folder is removed at the end, also when the script is stopped."""
    etcd = first_line(str(TOP / "bench" / "setup-etcd.sh")) if needs_etcd else ""
    if needs_etcd and not etcd:
        sys.exit("no etcd to compare with")
    for number in (signal.SIGTERM, signal.SIGINT):
        # Unlike `sys.exit`, which fails one part, an interrupt ends the run.
        signal.signal(number, signal.default_int_handler)
    CACHE.mkdir(parents=True, exist_ok=True)
    # Not in /tmp, which may be memory: the comparison is one of synced writes.
    with tempfile.TemporaryDirectory(prefix="bench-", dir=CACHE, ignore_cleanup_errors=True) as folder:
        yield Run(pathlib.Path(folder), etcd, seconds, quick)
