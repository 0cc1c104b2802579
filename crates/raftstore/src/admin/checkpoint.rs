//! Applies a checkpoint, which marks the log index at which a region's replicas are compared.

use std::sync::Arc;

use strata_proto::raft_cmdpb::AdminCmdType;
use strata_proto::stratapb::EntryCommand;
use strata_storage::Engine;

use crate::apply::{ApplyBatch, ApplyPeer};
use crate::local_regions::Checkpoint;
use crate::message::apply::RegionChange;
use crate::request::RegionResponse;

impl<E: Engine> ApplyBatch<'_, E> {
    /// Returns whether this batch must be written before a command is applied. The engine snapshot
    /// of a checkpoint would otherwise lack the batch's writes.
    pub(crate) fn must_end_before(&mut self, command: Option<&EntryCommand>) -> bool {
        let admin = command.and_then(|command| command.admin.as_ref());
        admin.is_some_and(|admin| admin.cmd_type() == AdminCmdType::StrataCheckpoint)
            && !self.overlay.batch_mut().is_empty()
    }

    pub(super) fn apply_checkpoint(
        &mut self,
        peer: &ApplyPeer,
        comparison_id: u64,
    ) -> RegionResponse {
        self.changes.push(RegionChange::Checkpoint(Checkpoint {
            comparison_id,
            index: peer.state.applied_index,
            clock_ms: peer.state.region_clock_ms,
            region: peer.region.clone(),
            data: Arc::new(self.kv.snapshot()),
        }));
        RegionResponse::Done
    }
}
