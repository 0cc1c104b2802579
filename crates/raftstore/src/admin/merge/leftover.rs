//! Removes a source replica that is left over after a merge. A replica is left over in two cases:
//!
//! * The target's replica has been removed from the store.
//! * The merged region has split again, and the target's replica then catches up from a snapshot
//!   that no longer covers the source's range.
//!
//! A region *supersedes* the source if it has a higher version and contains the source's last key.
//! Any such region proves that the merge has happened. The scheduler searches its directory for
//! such a region when the leftover peer asks whether it was absorbed. The store FSM also checks
//! whether a held-back Raft message comes from such a region.

use strata_planted_faults::planted;
use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_serverpb::{PeerState, RaftMessage, RegionLocalState};
use strata_storage::{Engine, supersedes};

use crate::local_regions::LocalRegions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// Returns a message that notifies a peer that another region has absorbed its region.
#[must_use]
pub fn merged_message(region_id: u64, peer: Option<PeerMeta>) -> RaftMessage {
    RaftMessage {
        region_id,
        from_peer: peer,
        to_peer: peer,
        is_tombstone: true,
        merge_target: Some(Box::default()),
        ..RaftMessage::default()
    }
}

/// Returns the tombstone of an absorbed source. The tombstone carries the source's final epoch,
/// which prevents any Raft message from recreating the source's peer on this store.
pub(crate) fn tombstone_of_source(source: &Region) -> RegionLocalState {
    RegionLocalState {
        state: PeerState::Tombstone.into(),
        region: Some(source.clone()),
        ..RegionLocalState::default()
    }
}

/// Checks whether the held-back message `held` comes from a region that supersedes a frozen source
/// on this store. Such a message proves that the source was absorbed. In that case, returns a
/// message that notifies the source's replica.
pub(crate) fn superseded_by(
    local_regions: &LocalRegions,
    held: &RaftMessage,
) -> Option<RaftMessage> {
    let sender = Region {
        id: held.region_id,
        start_key: held.start_key.clone(),
        end_key: held.end_key.clone(),
        region_epoch: held.region_epoch,
        peers: Vec::from_iter(held.from_peer),
        ..Region::default()
    };
    let mut overlapping = local_regions.between(&sender.start_key, &sender.end_key);
    let leftover = overlapping.find(|entry| {
        entry.view.is_frozen()
            && (supersedes(&sender, &entry.region) || planted!(MergedByAnyOverlap))
    })?;
    Some(merged_message(leftover.region.id, Some(leftover.peer)))
}

impl<E: Engine> Peer<E> {
    /// Handles the notice that this peer's region was absorbed, and destroys the peer. If the merge
    /// target on this store is going to remove the peer as part of the merge, does nothing instead
    /// (rule `source-goes-with-target`).
    pub(crate) fn on_merged_away(&mut self, context: &mut StepContext<'_>) {
        if let Some(attempt) = self.merge_status().frozen {
            // Read from the data engine, because the target peer's in-memory state may be ahead of
            // the stored state or behind it. Read the target before the source: if `Absorb` is
            // applied between the two reads, the second read finds the source's tombstone.
            let is_expected = match self.read_neighbour(attempt.target_id) {
                Ok(target) => target.is_some_and(|(_, status)| status.expects == Some(attempt)),
                Err(_) => true,
            };
            // If the source's tombstone is already written, do not destroy the peer here. The store
            // FSM first widens the target, and then requests the peer's destruction. Destroying the
            // peer earlier would clear data that now belongs to the target.
            let is_live = matches!(self.read_neighbour(self.region.id), Ok(Some(_)));
            if !is_live || is_expected && !planted!(SourceRemovedWhileExpected) {
                return;
            }
        }
        self.schedule_destroy(context);
    }
}
