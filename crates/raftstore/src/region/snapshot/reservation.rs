//! Reserves the ranges of snapshots that are about to be installed.
//!
//! Once all files of a snapshot have been received, the snapshot's range is reserved. Only then is
//! the snapshot passed to the Raft core, because the core cannot abandon a snapshot that it has
//! accepted. No other live region or earlier reservation may overlap the range.
//!
//! A reservation normally ends with `EndReservation`. The peer sends this request once
//! `LocalRegions` covers the range, or if the snapshot was not used. `SetRegion` alone does not end
//! a reservation, because a membership change may send `SetRegion` before the Raft core has seen
//! the snapshot.
//!
//! A reservation also ends when the peer is destroyed, and when the region splits. After a split,
//! the reserved snapshot is outdated, and the Raft core will refuse it.
//!
//! Invariants:
//! * No two reservations overlap. A reservation may overlap only two regions in `LocalRegions`: its
//!   own region, and a merge source that the snapshot has absorbed.
//! * A snapshot's files are kept for as long as its reservation lasts.

use std::collections::BTreeMap;

use strata_proto::metapb::{Peer, Region};
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::snapshot::{
    FileStore, MetaError, SnapshotError, SnapshotManager, SnapshotRef, check_install, from_raft,
    overlaps,
};
use strata_storage::supersedes;

use crate::local_regions::LocalRegions;

/// The reservations of a store.
pub(crate) struct Reservations<F: FileStore> {
    snapshots: SnapshotManager<F>,
    by_region: BTreeMap<u64, SnapshotRef<F>>,
}

impl<F: FileStore> Reservations<F> {
    /// Creates an empty set of reservations.
    pub(crate) fn new(snapshots: SnapshotManager<F>) -> Self {
        Reservations {
            snapshots,
            by_region: BTreeMap::new(),
        }
    }

    /// Reserves the range of the snapshot in a Raft message. A later reservation for the same
    /// region replaces the earlier one.
    ///
    /// # Errors
    /// `BadMeta`, `Overlapping`, or `FilesMissing` if the snapshot's files have not been fully
    /// received.
    pub(crate) fn reserve(
        &mut self,
        local_regions: &LocalRegions,
        message: &RaftMessage,
    ) -> Result<(), SnapshotError> {
        let snapshot = message.message.as_ref().and_then(|m| m.snapshot.as_ref());
        let meta = from_raft(&snapshot.cloned().unwrap_or_default(), F::FORM)?;
        let region_id = meta.region.as_ref().map_or(0, |region| region.id);
        if region_id != message.region_id {
            return Err(SnapshotError::NoSuchRegion {
                region_id: message.region_id,
            });
        }
        let region = meta.region.clone().unwrap_or_default();
        let live = obstacles(local_regions, &region);
        let reserved = self.by_region.values().map(SnapshotRef::region);
        check_install(&meta, None, live.chain(reserved))?;
        // Look up the files by snapshot ID rather than by index, because the store may also have
        // another leader's snapshot with the same index.
        let files =
            self.snapshots
                .find_received_by_meta(&meta)
                .ok_or(SnapshotError::FilesMissing {
                    region_id,
                    index: meta.index,
                    term: meta.term,
                })?;
        self.by_region.insert(region_id, files);
        Ok(())
    }

    /// Ends the reservation of a region, if there is one.
    pub(crate) fn release(&mut self, region_id: u64) {
        self.by_region.remove(&region_id);
    }

    /// Ends a region's reservation if the reserved range overlaps `part`, a region that was split
    /// off. Such an overlap means that the snapshot predates the split.
    pub(crate) fn release_before(&mut self, region_id: u64, part: &Region) {
        let reserved = self.by_region.get(&region_id);
        if reserved.is_some_and(|reserved| overlaps(reserved.region(), part)) {
            self.release(region_id);
        }
    }

    /// Returns the regions whose ranges are reserved.
    pub(crate) fn regions(&self) -> Vec<Region> {
        let reserved = self.by_region.values().map(SnapshotRef::region);
        reserved.cloned().collect()
    }
}

/// Returns the other regions that overlap a snapshot. If the snapshot is of a merge target and was
/// taken after the merge, the merge source is omitted.
fn obstacles<'a>(
    local_regions: &'a LocalRegions,
    snapshot: &'a Region,
) -> impl Iterator<Item = &'a Region> {
    let own = local_regions.get(snapshot.id);
    let source_id = own.map_or(0, |own| own.view.expected_source());
    let overlapping = local_regions.overlapping(snapshot);
    overlapping.filter(move |other| other.id != source_id || !supersedes(snapshot, other))
}

/// Checks whether a peer on this store can use an offered snapshot, given the regions in
/// `LocalRegions`.
///
/// # Errors
/// `NoSuchRegion`, `Stale`, `StaleEpoch`, `Overlapping`, `BadMeta`.
pub(crate) fn check_offer(
    local_regions: &LocalRegions,
    meta: &SnapshotMeta,
    to_peer: &Peer,
) -> Result<(), SnapshotError> {
    let region = meta.region.as_ref().ok_or(MetaError::Region)?;
    let region_id = region.id;
    let absent = SnapshotError::NoSuchRegion { region_id };
    if region
        .peer_on(to_peer.store_id)
        .is_none_or(|own| own.id != to_peer.id)
    {
        return Err(absent);
    }
    let others = obstacles(local_regions, region);
    match (
        local_regions.get(region_id),
        local_regions.creating.get(&region_id),
    ) {
        (Some(entry), _) if entry.peer.id == to_peer.id => {
            let applied = entry.view.numbers().applied;
            check_install(meta, Some((&entry.region, applied)), others)
        }
        (_, Some(creating)) if creating.id == to_peer.id => check_install(meta, None, others),
        _ => Err(absent),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At startup, a store finds its peer of a region by store ID. If an installed snapshot listed
    /// that peer under another store's ID, the store could not load the region after a restart.
    #[test]
    fn snapshot_that_places_the_peer_on_another_store_is_refused() {
        let peer = |id, store_id| Peer {
            id,
            store_id,
            ..Peer::default()
        };
        let named = |peers: Vec<Peer>| SnapshotMeta {
            region: Some(Region {
                id: 7,
                peers,
                ..Region::default()
            }),
            ..SnapshotMeta::default()
        };
        let mut local_regions = LocalRegions::default();
        local_regions.creating.insert(7, peer(74, 4));
        let check = |meta: &SnapshotMeta| check_offer(&local_regions, meta, &peer(74, 4));
        assert_eq!(check(&named(vec![peer(71, 1), peer(74, 4)])), Ok(()));
        let absent = Err(SnapshotError::NoSuchRegion { region_id: 7 });
        for wrong in [
            vec![peer(71, 1), peer(74, 5)],
            vec![peer(71, 1), peer(75, 4)],
            vec![peer(71, 4), peer(74, 4)],
        ] {
            assert_eq!(check(&named(wrong)), absent);
        }
    }
}
