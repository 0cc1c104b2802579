//! Replaces `planted.rs` in builds without the cargo feature `planted-faults`. It has the same
//! functions, but they do nothing.

use strata_raftstore::{ApplyWork, JobDone, ReadTask, RegionJob};
use strata_storage::{EngineError, Engines, MemEngine};

/// An empty set of planted faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Planted {
    _nothing: (),
}

impl Planted {
    pub(crate) fn disks_lie(&self) -> bool {
        false
    }

    pub(crate) fn change_work(&mut self, _store_id: u64, _work: &mut ApplyWork) -> bool {
        false
    }

    pub(crate) fn change_read(&self, _task: &mut ReadTask) {}

    pub(crate) fn change_installed(
        &self,
        _engines: &Engines<MemEngine>,
        _region_id: u64,
    ) -> Result<(), EngineError> {
        Ok(())
    }

    pub(crate) fn bypass_worker(
        &self,
        _engines: &Engines<MemEngine>,
        _job: &RegionJob,
    ) -> Result<Option<JobDone>, EngineError> {
        Ok(None)
    }
}
