//! The list of hot paths, which are the benchmarks that this binary can run.

use std::path::Path;

use anyhow::Context;
use strata_storage::RaftEngineKind;

use crate::idle::IdleTick;
use crate::local_regions::RegionChange;
use crate::messages::{PutMessages, RaftMessageDecode, RaftMessageEncode};
use crate::peer_log::{LogAppend, LogRead};
use crate::raft_group::RaftCommit;
use crate::raft_log::RaftLogWrite;
use crate::rocks::{RocksGet, RocksWrite};
use crate::secure_server;
use crate::server::{self, Call};
use crate::store::{StoreGet, StorePut};
use crate::transfer::Transfer;

/// A benchmark of one hot path, set up and ready to run.
pub trait HotPath {
    /// Executes the operation `operations` times.
    ///
    /// # Errors
    /// An operation fails.
    fn run(&mut self, operations: u64) -> anyhow::Result<()>;

    /// Checks that the total number of operations that `run` has completed equals `operations`.
    ///
    /// # Errors
    /// Fewer operations were completed than expected.
    fn check(&self, operations: u64) -> anyhow::Result<()>;
}

/// Checks that `found` equals `expected`. The error message uses `what` as the name of the count.
///
/// # Errors
/// The count differs.
pub fn check_count(what: &str, found: u64, expected: u64) -> anyhow::Result<()> {
    anyhow::ensure!(
        found == expected,
        "found {found} {what}, expected {expected}"
    );
    Ok(())
}

/// Prepares a benchmark. Benchmarks that need a disk keep their files in the given directory.
type Prepare = fn(&Path) -> anyhow::Result<Box<dyn HotPath>>;

/// The name, operation count and constructor of one benchmark.
pub struct PathEntry {
    /// Name on the command line and in `bench/benchmarks.json`.
    pub name: &'static str,
    /// Number of operations in the measured run. It is fixed, because the cost of an operation
    /// depends on the size of memtables and maps.
    pub operations: u64,
    /// Description of one operation.
    pub operation: &'static str,
    /// The function that sets up the benchmark.
    pub prepare: Prepare,
}

/// The default paths. The benchmarks of the Raft core are listed first.
pub static PATHS: [PathEntry; 19] = [
    PathEntry {
        name: "raft-commit-1",
        operations: 4096,
        operation: "an entry proposed, replicated, committed on three replicas; one per Ready",
        prepare: |_| Ok(Box::new(RaftCommit::new(1))),
    },
    PathEntry {
        name: "raft-commit-16",
        operations: 16_384,
        operation: "an entry proposed, replicated, committed on three replicas; 16 per Ready",
        prepare: |_| Ok(Box::new(RaftCommit::new(16))),
    },
    PathEntry {
        name: "store-put",
        operations: 1024,
        operation: "a put through three stores, from the gate to the response; one at a time",
        prepare: |_| Ok(Box::new(StorePut::new(1)?)),
    },
    PathEntry {
        name: "store-put-16",
        operations: 4096,
        operation: "a put through three stores, from the gate to the response; 16 at a time",
        prepare: |_| Ok(Box::new(StorePut::new(16)?)),
    },
    PathEntry {
        name: "store-get",
        operations: 4096,
        operation: "a get that a follower confirms, from the gate to the response",
        prepare: |_| Ok(Box::new(StoreGet::new()?)),
    },
    PathEntry {
        name: "server-put",
        operations: 1024,
        operation: "a put to a node over a socket: its network, the metrics and the client",
        prepare: |dir| server::prepare(dir, Call::Put),
    },
    PathEntry {
        name: "server-get",
        operations: 4096,
        operation: "a get from a node over a socket: its network, the metrics and the client",
        prepare: |dir| server::prepare(dir, Call::Get),
    },
    PathEntry {
        name: "server-transfer",
        operations: 256,
        operation: "a transfer between two regions of a node over a socket, with the client",
        prepare: |dir| Ok(Box::new(Transfer::new(dir)?)),
    },
    PathEntry {
        name: "store-idle",
        operations: 4096,
        operation: "a tick of an idle region, on all three of its stores",
        prepare: |_| Ok(Box::new(IdleTick::new()?)),
    },
    PathEntry {
        name: "region-change",
        operations: 1024,
        operation: "a region that changes in a store of 50,000",
        prepare: |_| Ok(Box::new(RegionChange::new())),
    },
    PathEntry {
        name: "log-append-16",
        operations: 1024,
        operation: "16 entries appended to a replica's log, up to the engine's batch",
        prepare: |_| Ok(Box::new(LogAppend::new()?)),
    },
    PathEntry {
        name: "log-read-16",
        operations: 4096,
        operation: "16 entries read from a replica's log, from its cache",
        prepare: |_| Ok(Box::new(LogRead::new()?)),
    },
    PathEntry {
        name: "raft-log-write-16",
        operations: 2048,
        operation: "a batch of 16 entries written to the on-disk log, including GC; no sync",
        prepare: |dir| Ok(Box::new(RaftLogWrite::new(dir, RaftEngineKind::Log)?)),
    },
    PathEntry {
        name: "raft-db-write-16",
        operations: 512,
        operation: "a batch of 16 entries written to a raft engine in RocksDB; no flush",
        prepare: |dir| Ok(Box::new(RaftLogWrite::new(dir, RaftEngineKind::RocksDb)?)),
    },
    PathEntry {
        name: "rocks-write-16",
        operations: 512,
        operation: "a batch of 16 puts written to RocksDB without a sync",
        prepare: |dir| Ok(Box::new(RocksWrite::new(dir)?)),
    },
    PathEntry {
        name: "rocks-get",
        operations: 4096,
        operation: "a value read from a table of RocksDB in the block cache",
        prepare: |dir| Ok(Box::new(RocksGet::new(dir)?)),
    },
    PathEntry {
        name: "put-messages",
        operations: 8192,
        operation: "a RawPut request decoded, its response encoded",
        prepare: |_| Ok(Box::new(PutMessages::new())),
    },
    PathEntry {
        name: "raft-message-encode-16",
        operations: 4096,
        operation: "an append of 16 entries to another store encoded",
        prepare: |_| Ok(Box::new(RaftMessageEncode::new())),
    },
    PathEntry {
        name: "raft-message-decode-16",
        operations: 4096,
        operation: "an append of 16 entries from another store decoded",
        prepare: |_| Ok(Box::new(RaftMessageDecode::new())),
    },
];

/// The paths that `bench/instructions/access_cost.py` compares. They run only on demand,
/// because their setup creates many users, which is slow.
pub static ACCESS_PATHS: [PathEntry; 4] = [
    PathEntry {
        name: "server-tls-get",
        operations: 4096,
        operation: "a get over TLS, without the client",
        prepare: |dir| secure_server::prepare(dir, Call::Get, 0),
    },
    PathEntry {
        name: "server-access-get",
        operations: 4096,
        operation: "a get over TLS among 1,000 users, without the client",
        prepare: |dir| secure_server::prepare(dir, Call::Get, 1000),
    },
    PathEntry {
        name: "server-tls-put",
        operations: 1024,
        operation: "a put over TLS, without the client",
        prepare: |dir| secure_server::prepare(dir, Call::Put, 0),
    },
    PathEntry {
        name: "server-access-put",
        operations: 1024,
        operation: "a put over TLS among 1,000 users, without the client",
        prepare: |dir| secure_server::prepare(dir, Call::Put, 1000),
    },
];

/// A benchmark with only two users, which [`check_all`] runs instead of the slow [`ACCESS_PATHS`].
static FEW_USERS: PathEntry = PathEntry {
    name: "server-few-users",
    operations: 0,
    operation: "a get over TLS among two users",
    prepare: |dir| secure_server::prepare(dir, Call::Get, 2),
};

/// Returns the path with this name.
pub fn find(name: &str) -> Option<&'static PathEntry> {
    PATHS
        .iter()
        .chain(&ACCESS_PATHS)
        .find(|path| path.name == name)
}

/// Runs each path for a few operations, and tests the path's `check` method. The method must accept
/// the actual number of operations, and reject a higher number.
///
/// # Errors
/// A path fails. The error names the first such path.
pub fn check_all(dir: &Path) -> anyhow::Result<()> {
    // A small count is enough, because the checks work with any number of operations.
    const OPERATIONS: u64 = 96;
    for path in PATHS.iter().chain([&FEW_USERS]) {
        let named = PATHS.iter().filter(|other| other.name == path.name);
        anyhow::ensure!(named.count() <= 1, "two paths are called {}", path.name);
        let dir = dir.join(path.name);
        std::fs::create_dir(&dir)?;
        let mut work = (path.prepare)(&dir).context(path.name)?;
        for runs in 1..=2 {
            work.run(OPERATIONS).context(path.name)?;
            work.check(runs * OPERATIONS).context(path.name)?;
        }
        let missing = work.check(3 * OPERATIONS);
        anyhow::ensure!(
            missing.is_err(),
            "the check of {} passes although a third of the work is missing",
            path.name
        );
    }
    Ok(())
}
