//! The region that is being split. Its peer proposes the command, and stops serving the ranges of
//! the new regions.

use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_cmdpb::{AdminCmdType, AdminRequest};
use strata_proto::stratapb::EntryCommand;
use strata_storage::Engine;
use strata_storage::bootstrap::BOOTSTRAP_TERM;

use super::region::{check_split, split_region, split_request};
use crate::error::{Error, InvalidRequest};
use crate::message::apply::SplitApplied;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// The context of a split entry. It tells the Raft core to treat the entry like a conf change.
const CONTEXT: &[u8] = b"split";

impl<E: Engine> Peer<E> {
    /// Proposes a split. Returns `Ok(None)` if it must be retried later.
    pub(crate) fn propose_split(
        &mut self,
        context: &StepContext<'_>,
        keys: &[Bytes],
        ids: Range<u64>,
    ) -> Result<Option<u64>, Error> {
        let region_id = self.region.id;
        let invalid = |fault| InvalidRequest::Split { region_id, fault };
        // Check the keys before the IDs, so that a caller can validate split keys by sending a
        // request without IDs.
        check_split(&self.region, keys).map_err(invalid)?;
        let splits = split_request(&self.region, keys, ids).map_err(invalid)?;
        split_region(&self.region, &splits).map_err(invalid)?;
        let command = EntryCommand {
            leader_clock_ms: self.view.region_time_ms(context.now),
            region_epoch: self.region.region_epoch,
            commands: Vec::new(),
            admin: Some(AdminRequest {
                cmd_type: AdminCmdType::BatchSplit.into(),
                splits: Some(splits),
                ..AdminRequest::default()
            }),
        };
        let data = command.encode_to_vec().into();
        let proposed = self.raft.propose_change(Bytes::from_static(CONTEXT), data);
        // This fails while an earlier change is unapplied, during a leader transfer, or if this
        // peer is not the leader.
        let Ok(index) = proposed else {
            return Ok(None);
        };
        context.metrics.split_proposals.increment();
        self.changes.begin_split(index);
        Ok(Some(index))
    }

    /// Handles an applied split. From now on, this peer serves only the last part of the range.
    pub(crate) fn on_split(&mut self, context: &mut StepContext<'_>, split: SplitApplied) {
        let leads = self.leads();
        let (old, new) = (&self.region, &split.region);
        assert!(
            new.start_key >= old.start_key && new.end_key == old.end_key,
            "region {}: a split left it {:?} to {:?} of {:?} to {:?}",
            new.id,
            new.start_key,
            new.end_key,
            old.start_key,
            old.end_key
        );
        context.metrics.splits.increment();
        let created = split.created.iter();
        self.split_off = created.map(|(region, _)| (**region).clone()).collect();
        self.set_region(split.region.clone());
        self.size.forget();
        // Discard any snapshot from before the split, because it contains data of the new regions.
        self.raft.storage_mut().drop_generated();
        context.out.store.push(StoreRequest::Split {
            region: split.region,
            created: split.created.clone(),
            campaign: leads,
        });
        if leads {
            self.report_if_leader(context);
            // The new regions have no leader yet. Have the scheduler send clients to this store,
            // which is about to lead them.
            let reports = split
                .created
                .iter()
                .map(|(region, peer)| RegionHeartbeatRequest {
                    region: Some((**region).clone()),
                    leader: Some(*peer),
                    term: BOOTSTRAP_TERM,
                    // Report all followers as pending. Nothing is known about them yet, so the
                    // scheduler must not promote a learner.
                    pending_peers: region
                        .peers
                        .iter()
                        .filter(|other| other.id != peer.id)
                        .copied()
                        .collect(),
                    ..RegionHeartbeatRequest::default()
                });
            context.out.reports.extend(reports);
        }
        self.recheck_reads(context);
        for pending in self.writes.take() {
            self.on_request(context, pending);
        }
    }
}
