//! Benchmarks of one replica's log (`PeerStorage`). They build write batches, but do not write them
//! to an engine. The `raft_log` module measures that write.

use std::hint::black_box;

use anyhow::{Context, ensure};
use bytes::Bytes;
use strata_proto::eraftpb::{Entry, HardState};
use strata_raft::Storage;
use strata_storage::bootstrap::{ClusterSpec, peer_id, write_bootstrap};
use strata_storage::{MemEngine, PeerStorage, WriteBatch};

use crate::paths::{HotPath, check_count};

/// Entries per append and per read.
const ENTRIES: u64 = 16;
/// Size of an entry's data.
const ENTRY_BYTES: usize = 256;
/// Number of appends that fill the log before the read benchmark starts. All appended entries fit
/// in the cache.
const APPENDS_TO_READ: u64 = 64;
/// Term of all entries.
const TERM: u64 = 7;

/// The log of a region's only replica.
struct PeerLog {
    storage: PeerStorage<MemEngine>,
    data: Bytes,
    /// Index of the first entry that the benchmark appends.
    first: u64,
    /// Number of the last Ready.
    number: u64,
}

impl PeerLog {
    fn new() -> anyhow::Result<Self> {
        let spec = ClusterSpec::new(&[1], "hot-paths", 6, 1)?;
        let engines = MemEngine::new_pair();
        let regions = spec.layout();
        write_bootstrap(&engines, &spec.ident(1, 1), &regions)?;
        let region_id = regions[1].id;
        let storage = PeerStorage::load(&engines, region_id, peer_id(region_id, 0))?
            .context("the layout has no such region")?;
        Ok(Self {
            first: storage.last().index + 1,
            storage,
            data: Bytes::from(vec![b'd'; ENTRY_BYTES]),
            number: 0,
        })
    }

    /// Handles one Ready: appends new entries, commits all earlier entries, and reports the Ready
    /// as synced. Returns the batch that would be written.
    fn append(&mut self) -> WriteBatch {
        let last = self.storage.last().index;
        let entries: Vec<Entry> = (last + 1..=last + ENTRIES)
            .map(|index| Entry {
                term: TERM,
                index,
                data: self.data.clone(),
                ..Entry::default()
            })
            .collect();
        let hard_state = HardState {
            term: TERM,
            vote: self.storage.peer_id(),
            commit: last,
        };
        let mut batch = WriteBatch::new();
        self.number += 1;
        self.storage
            .append(self.number, &entries, Some(&hard_state), &mut batch);
        self.storage.on_persisted(self.number, 0);
        batch
    }

    fn appended(&self) -> u64 {
        (self.storage.last().index + 1 - self.first) / ENTRIES
    }
}

/// Benchmarks appending entries to a replica's log.
pub struct LogAppend {
    log: PeerLog,
    changes: usize,
}

impl LogAppend {
    /// Opens the log of a newly bootstrapped cluster.
    ///
    /// # Errors
    /// The replica does not open.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self {
            log: PeerLog::new()?,
            changes: 0,
        })
    }
}

impl HotPath for LogAppend {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        for _ in 0..operations {
            self.changes += self.log.append().len();
        }
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        check_count("appends", self.log.appended(), operations)?;
        // Each append writes its entries and one Raft state record.
        check_count("changes", self.changes as u64, operations * (ENTRIES + 1))
    }
}

/// Benchmarks reading cached entries from a replica's log.
pub struct LogRead {
    log: PeerLog,
    reads: u64,
    entries: u64,
}

impl LogRead {
    /// Creates a log whose entries are all cached.
    ///
    /// # Errors
    /// The replica fails to open, or an entry is missing from its cache.
    pub fn new() -> anyhow::Result<Self> {
        let mut log = PeerLog::new()?;
        for _ in 0..APPENDS_TO_READ {
            drop(log.append());
        }
        let cached = log.storage.cached_first_index();
        ensure!(cached == Some(log.first), "the cache begins at {cached:?}");
        Ok(Self {
            log,
            reads: 0,
            entries: 0,
        })
    }
}

impl HotPath for LogRead {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        for _ in 0..operations {
            let low = self.log.first + self.reads % APPENDS_TO_READ * ENTRIES;
            let read = self.log.storage.entries(low, low + ENTRIES, u64::MAX)?;
            self.entries += black_box(read).len() as u64;
            self.reads += 1;
        }
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        check_count("entries", self.entries, operations * ENTRIES)
    }
}
