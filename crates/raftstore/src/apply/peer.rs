//! The state that an apply shard keeps for a region.

use std::sync::Arc;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{MergeStatus, RaftApplyState};

use crate::apply::sessions::SessionTable;
use crate::error::Error;
use crate::message::apply::ApplyTask;
use crate::request::{RegionResponse, Reply};

/// What waits until an entry with a skipped command is durable. A replay never skips commands, so
/// it could not reproduce the outcome of this entry or of later ones.
#[derive(Debug)]
pub(super) struct Held {
    pub replies: Vec<(Reply, Result<RegionResponse, Error>)>,
    /// The region's later tasks, which `max_apply_backlog_bytes` limits.
    pub tasks: Vec<ApplyTask>,
}

/// A region as of its last executed entry.
#[derive(Debug)]
pub(crate) struct ApplyPeer {
    pub region: Arc<Region>,
    pub state: RaftApplyState,
    pub sessions: SessionTable,
    /// Set while the region takes part in a merge, either as a frozen source or as a target that
    /// expects a source.
    pub merge: Option<Box<MergeStatus>>,
    /// Whether an entry has removed this store's peer. Later entries are not applied on this store.
    pub removed: bool,
    /// Whether the replica has halted because its next entry needs a damaged file. Later entries
    /// are dropped.
    pub(super) is_halted: bool,
    pub(super) held: Option<Box<Held>>,
}

impl ApplyPeer {
    pub(super) fn new(region: Arc<Region>, state: RaftApplyState) -> Self {
        ApplyPeer {
            region,
            state,
            sessions: SessionTable::default(),
            merge: None,
            removed: false,
            is_halted: false,
            held: None,
        }
    }

    pub(crate) fn set_merge(&mut self, status: MergeStatus) {
        self.merge = status.expects.or(status.frozen).map(|_| Box::new(status));
    }

    pub(crate) fn is_frozen(&self) -> bool {
        (self.merge.as_ref()).is_some_and(|merge| merge.frozen.is_some())
    }

    /// Advances the region clock to an entry's time. The clock of a frozen merge source does not
    /// advance. If it did, a replica of the source could drop values as expired while the merged
    /// region still considers them live.
    pub(crate) fn advance_clock(&mut self, leader_clock_ms: u64) {
        if !self.is_frozen() || planted!(ClockRunsWhileFrozen) {
            self.state.region_clock_ms = self.state.region_clock_ms.max(leader_clock_ms);
        }
    }
}
