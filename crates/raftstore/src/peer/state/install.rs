//! Progress of a snapshot that this peer is installing (`region::snapshot::install`).

use strata_storage::WriteBatch;

use crate::message::job::RegionJob;
use crate::peer::state::ready::UnsyncedReady;

/// The current phase of an install.
#[derive(Debug)]
pub(crate) enum Phase {
    /// Waiting for the data engine batch to be synced. The Raft batch and the Ready's messages are
    /// held back until then.
    Beginning {
        raft: WriteBatch,
        /// ID of the merge source that the snapshot has absorbed, if any. The source's tombstone is
        /// in the data engine batch.
        absorbed: Option<u64>,
        ready: UnsyncedReady,
    },
    /// The Raft batch of Ready `number` empties the log. The install is waiting for that batch to
    /// be synced.
    Emptying { number: u64 },
    /// The region worker is installing the data.
    Running,
}

/// An install in progress.
#[derive(Debug)]
pub(crate) struct Install {
    pub phase: Phase,
    pub index: u64,
    pub term: u64,
}

impl Install {
    /// Resumes the install of a region that was in state Applying at startup.
    pub(crate) fn resumed(index: u64, term: u64) -> Self {
        Install {
            phase: Phase::Running,
            index,
            term,
        }
    }

    /// Returns the job for the region worker.
    pub(crate) fn job(&self, region_id: u64) -> RegionJob {
        RegionJob::Install {
            region_id,
            index: self.index,
            term: self.term,
        }
    }

    /// Returns whether the log has not been emptied yet, in which case no Ready may be taken.
    pub(crate) fn blocks_readys(&self) -> bool {
        !matches!(self.phase, Phase::Running)
    }
}
