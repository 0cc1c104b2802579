//! Jobs from shards to the two background workers, and the answers.
//!
//! The region worker generates and installs snapshots and clears the data of regions.
//! The log gc worker deletes compacted entries. Both are stepped ([`RegionWorker`](crate::RegionWorker),
//! [`LogGcWorker`](crate::LogGcWorker)): the runtime gives each a thread, the simulator steps them with
//! delays.
//!
//! Invariant: a shard has at most one job of a kind per region outstanding, which bounds
//! both queues by the number of regions.

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::snapshot::SnapshotError;

/// Work on a whole region. Answer: the [`JobDone`] of the same kind.
#[derive(Clone, Debug, PartialEq)]
pub enum RegionJob {
    /// Make a snapshot of the region as it is applied when the job runs.
    Generate {
        /// The region.
        region_id: u64,
    },
    /// Check whether a snapshot that was made still exists and was not found damaged. Runs before all other
    /// jobs.
    CheckGenerated {
        /// The region.
        region_id: u64,
        /// Its description.
        meta: Box<SnapshotMeta>,
    },
    /// Measure the region, and find keys to split it at if it has more than `bytes_max` bytes. Runs before
    /// all other jobs.
    Measure {
        /// The region.
        region_id: u64,
        /// Size from which on the region is to be split, in bytes.
        bytes_max: u64,
    },
    /// Install the received snapshot at this position. Precondition: the region is in
    /// Applying, and its raft engine is emptied and synced (rule `install-repeated`).
    Install {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
        /// Its term.
        term: u64,
    },
    /// Clear the data of a destroyed peer, without the ranges that live regions cover when the job runs,
    /// then its sessions and apply state. Precondition: the tombstone is synced and the region's raft state
    /// deleted (rule `tombstone-before-log`).
    Clear {
        /// The region as it was.
        region: Region,
    },
    /// Delete compacted entries from the raft engine, up to `to_index` and no further than
    /// the truncated index that the kv engine holds durably (rule `truncate-before-delete`).
    GcLog {
        /// The region.
        region_id: u64,
        /// Truncated index as the shard knows it.
        to_index: u64,
    },
}

impl RegionJob {
    /// The region that the job is about.
    pub fn region_id(&self) -> u64 {
        match self {
            RegionJob::Generate { region_id }
            | RegionJob::CheckGenerated { region_id, .. }
            | RegionJob::Measure { region_id, .. }
            | RegionJob::Install { region_id, .. }
            | RegionJob::GcLog { region_id, .. } => *region_id,
            RegionJob::Clear { region } => region.id,
        }
    }
}

/// A job has ended or made progress.
#[derive(Clone, Debug, PartialEq)]
pub enum JobDone {
    /// Progress of [`RegionJob::Generate`], from time to time before its answer.
    Generating {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
    },
    /// Answer to [`RegionJob::Generate`].
    Generated {
        /// The region.
        region_id: u64,
        /// Description of the snapshot. The snapshot manager has its files.
        result: Result<Box<SnapshotMeta>, SnapshotError>,
    },
    /// Answer to [`RegionJob::CheckGenerated`].
    GeneratedChecked {
        /// The region.
        region_id: u64,
        /// Id of the snapshot.
        id: u64,
        /// False: it can no longer be sent.
        here: bool,
    },
    /// Answer to [`RegionJob::Measure`].
    Measured {
        /// The region.
        region_id: u64,
        /// Version of the range that was measured; 0: the region was not there.
        version: u64,
        /// Approximate bytes on disk.
        bytes: u64,
        /// Keys to split the region at, ascending.
        cuts: Vec<Bytes>,
        /// True: the search for keys gave up, because too many deleted keys are next to each other.
        gave_up: bool,
    },
    /// Answer to [`RegionJob::Install`]: Normal is synced. An install that cannot be
    /// finished has no answer, it ends the process.
    Installed {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
    },
    /// Answer to [`RegionJob::Clear`]: the removal is synced.
    Cleared {
        /// The region.
        region_id: u64,
    },
    /// Answer to [`RegionJob::GcLog`].
    LogDeleted {
        /// The region.
        region_id: u64,
        /// Entries up to this index are deleted from the raft engine.
        index: u64,
    },
}

impl JobDone {
    /// The region that the job was about.
    pub fn region_id(&self) -> u64 {
        match self {
            JobDone::Generating { region_id, .. }
            | JobDone::Generated { region_id, .. }
            | JobDone::GeneratedChecked { region_id, .. }
            | JobDone::Measured { region_id, .. }
            | JobDone::Installed { region_id, .. }
            | JobDone::Cleared { region_id }
            | JobDone::LogDeleted { region_id, .. } => *region_id,
        }
    }
}
