//! Jobs that shards send to the two background workers, and their responses.
//!
//! The region worker generates and installs snapshots and clears region data. The log GC worker
//! deletes compacted entries and flushes the data engine. Both work in discrete steps
//! ([`RegionWorker`](crate::RegionWorker), [`LogGcWorker`](crate::LogGcWorker)). The runtime gives
//! each worker a thread, whereas the simulator runs their steps with delays in between.
//!
//! Invariant: a shard has at most one outstanding job of each kind per region. The length of each
//! worker's queue is therefore bounded by the number of regions.

use strata_proto::metapb::Region;
use strata_proto::stratapb::{MergeAttempt, SnapshotMeta};
use strata_storage::snapshot::SnapshotError;

use crate::message::split::{Measured, Uncompressed};

/// A job on a whole region. The response is the corresponding [`JobDone`] variant.
#[derive(Clone, Debug, PartialEq)]
pub enum RegionJob {
    /// Generates a snapshot. It contains whatever the region has applied by the time the job runs.
    Generate {
        /// The region.
        region_id: u64,
    },
    /// Checks that a generated snapshot still exists and has not been found corrupt. Runs before
    /// all other jobs.
    CheckGenerated {
        /// The region.
        region_id: u64,
        /// The snapshot's metadata.
        meta: Box<SnapshotMeta>,
    },
    /// Measures the region's size, and finds split keys if it exceeds `bytes_max`. Runs before all
    /// other jobs.
    Measure {
        /// The region.
        region_id: u64,
        /// Size above which the region should be split, in bytes.
        bytes_max: u64,
        /// Size of the largest response, which a scan of the region should fit.
        response_bytes_max: u64,
        /// What is known about the uncompressed size.
        uncompressed: Box<Uncompressed>,
    },
    /// Installs the received snapshot with this index and term. The region must be in state
    /// Applying, and its Raft log must have been emptied and synced (rule `install-repeated`).
    Install {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
        /// Term of the snapshot.
        term: u64,
    },
    /// Clears a destroyed peer's data, and then deletes its sessions and apply state. The job skips
    /// any range that belongs to a live region when the job runs. Before this job, the tombstone
    /// must have been synced and the region's Raft state deleted (rule `tombstone-before-log`).
    Clear {
        /// The region as it was before the peer was destroyed.
        region: Region,
    },
    /// Deletes compacted entries from the Raft engine, up to `to_index`. The deletion never goes
    /// beyond the truncated index that is durable in the data engine (rule
    /// `truncate-before-delete`).
    GcLog {
        /// The region.
        region_id: u64,
        /// The truncated index according to the shard.
        to_index: u64,
    },
    /// Checks that the source of a merge is frozen, and that the target has applied the merge's
    /// `Expect` command. Then makes the state of both regions durable (rule
    /// `frozen-before-confirm`).
    ConfirmMerge {
        /// The merge.
        attempt: MergeAttempt,
    },
    /// Makes a batch durable that an apply shard has written. The apply shard must not do so
    /// itself, because a flush may wait for a compaction.
    Flush {
        /// The region.
        region_id: u64,
        /// The step that waits for the flush.
        then: AfterFlush,
    },
}

/// The step that waits for a [`RegionJob::Flush`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterFlush {
    /// Empty the log, and install the snapshot (rule `install-repeated`).
    Install,
    /// Delete the destroyed peer's log (rule `tombstone-before-log`).
    Destroy,
    /// Respond to an entry with a skipped command, and apply the later entries.
    Resume,
}

impl RegionJob {
    /// Returns whether the job belongs to the log GC worker, rather than to the region worker.
    pub fn is_for_log_gc(&self) -> bool {
        matches!(
            self,
            Self::GcLog { .. } | Self::ConfirmMerge { .. } | Self::Flush { .. }
        )
    }

    /// Returns the ID of the job's region.
    pub fn region_id(&self) -> u64 {
        match self {
            RegionJob::Generate { region_id }
            | RegionJob::CheckGenerated { region_id, .. }
            | RegionJob::Measure { region_id, .. }
            | RegionJob::Install { region_id, .. }
            | RegionJob::Flush { region_id, .. }
            | RegionJob::GcLog { region_id, .. } => *region_id,
            RegionJob::Clear { region } => region.id,
            RegionJob::ConfirmMerge { attempt } => attempt.source_id,
        }
    }
}

/// Reports that a job has finished or made progress.
#[derive(Clone, Debug, PartialEq)]
pub enum JobDone {
    /// Periodic progress of [`RegionJob::Generate`], sent before its response.
    Generating {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
    },
    /// Response to [`RegionJob::Generate`].
    Generated {
        /// The region.
        region_id: u64,
        /// The snapshot's metadata. The snapshot manager holds its files.
        result: Result<Box<SnapshotMeta>, SnapshotError>,
    },
    /// Response to [`RegionJob::CheckGenerated`].
    GeneratedChecked {
        /// The region.
        region_id: u64,
        /// ID of the snapshot.
        id: u64,
        /// Whether the snapshot can still be sent.
        exists: bool,
    },
    /// Response to [`RegionJob::Measure`].
    Measured {
        /// The region.
        region_id: u64,
        /// The region's epoch `version` when it was measured, or 0 if the region was not found.
        version: u64,
        /// The region's size and split keys.
        measured: Measured,
    },
    /// Response to [`RegionJob::Install`]: the region is back in state Normal, and that state is
    /// synced. An install that cannot finish stops the process instead of responding.
    Installed {
        /// The region.
        region_id: u64,
        /// Index of the snapshot.
        index: u64,
    },
    /// Response to [`RegionJob::Clear`]: the deletion has been synced.
    Cleared {
        /// The region.
        region_id: u64,
    },
    /// Response to [`RegionJob::GcLog`].
    LogDeleted {
        /// The region.
        region_id: u64,
        /// Entries up to this index have been deleted from the Raft engine.
        index: u64,
    },
    /// Response to [`RegionJob::Flush`].
    Flushed {
        /// The region.
        region_id: u64,
        /// The step that may now run.
        then: AfterFlush,
    },
    /// Response to [`RegionJob::ConfirmMerge`].
    MergeChecked {
        /// The merge.
        attempt: MergeAttempt,
        /// Whether the check passed and the state of both regions was made durable.
        is_confirmed: bool,
    },
}

impl JobDone {
    /// Returns the ID of the job's region.
    pub fn region_id(&self) -> u64 {
        match self {
            JobDone::Generating { region_id, .. }
            | JobDone::Generated { region_id, .. }
            | JobDone::GeneratedChecked { region_id, .. }
            | JobDone::Measured { region_id, .. }
            | JobDone::Installed { region_id, .. }
            | JobDone::Cleared { region_id }
            | JobDone::Flushed { region_id, .. }
            | JobDone::LogDeleted { region_id, .. } => *region_id,
            JobDone::MergeChecked { attempt, .. } => attempt.source_id,
        }
    }
}
