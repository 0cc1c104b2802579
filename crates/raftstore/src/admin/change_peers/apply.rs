//! Applies a membership change.
//!
//! The conf change entry carries the admin command. If the command's `conf_ver` and `version` match
//! the region's, the region is changed and its RegionLocalState is added to the batch. The batch is
//! not synced: after a crash, the change is replayed from the log, whose commit index is synced
//! (rule `change-committed-for-good`). A replica that is itself removed writes its tombstone
//! instead, and ignores later entries.

use std::sync::Arc;

use prost::Message as _;
use strata_proto::eraftpb::Entry;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_proto::stratapb::EntryCommand;
use strata_raft::conf_change_of;
use strata_storage::{Engine, write_region_state};

use super::{change_region, changes_of, raft_change_of};
use crate::apply::{ApplyBatch, ApplyPeer};
use crate::error::{Error, InvalidRequest};
use crate::fault::ApplyFault;
use crate::local_regions::find_peer_on;
use crate::message::apply::{RegionChange, Waiting};
use crate::region::destroy::tombstone_of;
use crate::request::RegionResponse;

impl<E: Engine> ApplyBatch<'_, E> {
    /// Applies a conf change entry.
    pub(crate) fn apply_conf_change(
        &mut self,
        peer: &mut ApplyPeer,
        entry: &Entry,
        waiting: Vec<Waiting>,
    ) -> Result<(), ApplyFault> {
        let (region_id, index) = (peer.region.id, entry.index);
        let corrupt = ApplyFault::CorruptEntry { region_id, index };
        let Ok(Some(change)) = conf_change_of(entry) else {
            return Err(corrupt);
        };
        let command = EntryCommand::decode(change.context.clone()).map_err(|_| corrupt.clone())?;
        let admin = command.admin.as_ref().ok_or(corrupt.clone())?;
        let changes = changes_of(admin).ok_or(ApplyFault::UnknownEntry { region_id, index })?;
        let expected = raft_change_of(&changes);
        if (expected.transition, &expected.changes) != (change.transition, &change.changes) {
            // The conf change and its admin command disagree, so applying both would give the Raft
            // core and the region different memberships.
            return Err(corrupt);
        }
        peer.state.region_clock_ms = peer.state.region_clock_ms.max(command.leader_clock_ms);
        let outcome = if command.region_epoch.unwrap_or_default()
            == peer.region.region_epoch.unwrap_or_default()
        {
            change_region(&peer.region, &changes)
                .map_err(|fault| InvalidRequest::PeerChange { region_id, fault }.into())
        } else {
            let current = vec![(*peer.region).clone()];
            Err(Error::EpochNotMatch { region_id, current })
        };
        let region = match outcome {
            Ok(region) => Some(self.take_region(peer, region)),
            Err(error) => {
                self.refuse(waiting, &error);
                self.changes.push(RegionChange::Conf {
                    index,
                    change,
                    region: None,
                });
                return Ok(());
            }
        };
        let response = RegionResponse::Region((*peer.region).clone());
        self.respond_admin(waiting, region_id, &response);
        self.changes.push(RegionChange::Conf {
            index,
            change,
            region,
        });
        if peer.removed {
            let region = peer.region.clone();
            self.changes.push(RegionChange::Removed { region });
        }
        Ok(())
    }

    /// Writes the changed region, or the tombstone if this store's peer was removed.
    fn take_region(&mut self, peer: &mut ApplyPeer, region: Region) -> Arc<Region> {
        let own = find_peer_on(&peer.region, self.store_id).copied();
        let state = match (own, find_peer_on(&region, self.store_id)) {
            (Some(own), None) => {
                peer.removed = true;
                tombstone_of(&region, own)
            }
            _ => RegionLocalState {
                state: PeerState::Normal.into(),
                region: Some(region.clone()),
                ..RegionLocalState::default()
            },
        };
        write_region_state(self.overlay.batch_mut(), &state);
        peer.region = Arc::new(region);
        peer.region.clone()
    }
}
