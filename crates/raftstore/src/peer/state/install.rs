//! Progress of a snapshot that this peer installs (`region::snapshot::install`).

use strata_storage::WriteBatch;

use crate::message::job::RegionJob;
use crate::peer::state::ready::UnsyncedReady;

/// Present step of an install.
#[derive(Debug)]
pub(crate) enum Phase {
    /// The kv batch is not synced yet. The raft batch and the messages of its Ready follow.
    Beginning {
        raft: WriteBatch,
        ready: UnsyncedReady,
    },
    /// The raft batch of this Ready is not synced yet.
    Emptying { number: u64 },
    /// The region worker has the job.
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
    /// Resumes the install of a region that a start has found in the state Applying.
    pub(crate) fn resumed(index: u64, term: u64) -> Self {
        Install {
            phase: Phase::Running,
            index,
            term,
        }
    }

    /// The job for the region worker.
    pub(crate) fn job(&self, region_id: u64) -> RegionJob {
        RegionJob::Install {
            region_id,
            index: self.index,
            term: self.term,
        }
    }

    /// True before the log is emptied: no Ready may be taken.
    pub(crate) fn bars_readys(&self) -> bool {
        !matches!(self.phase, Phase::Running)
    }
}
