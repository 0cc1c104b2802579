//! The region that is split: its peer proposes the command, and gives up the range of the new regions.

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

/// Context of an entry that splits a region. It marks the entry as a change for the Raft core.
const CONTEXT: &[u8] = b"split";

impl<E: Engine> Peer<E> {
    /// Proposes to split the region; `Ok(None)`: not now.
    pub(crate) fn propose_split(
        &mut self,
        context: &StepContext<'_>,
        keys: &[Bytes],
        ids: Range<u64>,
    ) -> Result<Option<u64>, Error> {
        let region_id = self.region.id;
        let invalid = |fault| InvalidRequest::Split { region_id, fault };
        // Checked before the ids: a request without ids is a test of the keys.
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
        // Refused while an earlier change is not applied, during a leader transfer, or without the
        // leadership.
        let Ok(index) = proposed else {
            return Ok(None);
        };
        context.metrics.split_proposals.increment();
        self.changes.begin_split(index);
        Ok(Some(index))
    }

    /// The split is applied: this peer serves the last part from now on.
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
        // A snapshot from before the split holds data of the new regions.
        self.raft.storage_mut().drop_generated();
        context.out.store.push(StoreRequest::Split {
            region: split.region,
            created: split.created.clone(),
            campaign: leads,
        });
        if leads {
            self.report_if_leader(context);
            // They have no leader yet. The scheduler sends clients to the store that is about to lead them.
            let reports = split
                .created
                .iter()
                .map(|(region, peer)| RegionHeartbeatRequest {
                    region: Some((**region).clone()),
                    leader: Some(*peer),
                    term: BOOTSTRAP_TERM,
                    // Nothing is known of the followers, so no learner may be promoted yet.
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
