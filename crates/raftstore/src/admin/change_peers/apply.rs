//! Applies a membership change. If the change removes this replica, the replica writes its
//! tombstone instead of the changed region, and ignores later entries.

use std::sync::Arc;

use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_storage::{Engine, write_region_state};

use super::{change_region, raft_change_of};
use crate::apply::{ApplyBatch, ApplyPeer};
use crate::error::{Error, InvalidRequest};
use crate::message::apply::RegionChange;
use crate::request::{PeerChange, RegionResponse};

/// Returns a peer's tombstone, which contains the peer's last copy of the region. If the peer is
/// missing from the region's members, it is added, so that the tombstone records its ID.
pub(crate) fn tombstone_of(region: &Region, own: PeerMeta) -> RegionLocalState {
    let mut region = region.clone();
    if region.peer_on(own.store_id).is_none() {
        region.peers.push(own);
    }
    RegionLocalState {
        state: PeerState::Tombstone.into(),
        region: Some(region),
        ..RegionLocalState::default()
    }
}

impl<E: Engine> ApplyBatch<'_, E> {
    /// Applies a membership change, or returns an error if the change is refused.
    pub(crate) fn apply_change_peers(
        &mut self,
        peer: &mut ApplyPeer,
        changes: &[PeerChange],
    ) -> Result<RegionResponse, Error> {
        let region_id = peer.region.id;
        let region = change_region(&peer.region, changes)
            .map_err(|cause| InvalidRequest::PeerChange { region_id, cause })?;
        let own = peer.region.peer_on(self.store_id).copied();
        peer.region = Arc::new(region.clone());
        self.changes.push(RegionChange::Conf {
            index: peer.state.applied_index,
            change: raft_change_of(changes),
            region: Some(peer.region.clone()),
        });
        if let (Some(own), None) = (own, region.peer_on(self.store_id)) {
            peer.removed = true;
            write_region_state(self.overlay.batch_mut(), &tombstone_of(&region, own));
            let region = peer.region.clone();
            self.changes.push(RegionChange::Removed { region });
        } else {
            self.write_region(&region);
        }
        Ok(RegionResponse::Region(region))
    }
}
