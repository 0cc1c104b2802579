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
        /// ID of the merge source whose range the snapshot includes, if any. The source's tombstone
        /// is in the data engine batch.
        absorbed: Option<u64>,
        ready: UnsyncedReady,
    },
    /// The install is waiting for the sync of the Raft batch that empties the log. That batch
    /// belongs to Ready `number`.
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

    /// Returns whether the install has yet to empty the log. The peer must not take a Ready until
    /// the log is empty.
    pub(crate) fn blocks_readys(&self) -> bool {
        !matches!(self.phase, Phase::Running)
    }
}
