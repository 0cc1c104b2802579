//! Tracks which stores lack disk space, and decides which writes and snapshots this store must
//! refuse.
//!
//! A store is *short* of space when its free space is below the reserve. It is *paused* when its
//! free space is below a lower threshold, the floor. The space between the two thresholds lets the
//! store keep replicating until its replicas have moved, and lets it commit deletions.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::metapb::{Peer, PeerRole, Region};
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::snapshot::{SNAPSHOT_DIR, SnapshotError, total_bytes};

use crate::error::{DiskShortage, Error};
use crate::local_regions::SYSTEM_REGION_ID;
use crate::local_regions::voter_sets;

/// The stores that lack disk space. The default value means that all stores have enough space.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortages {
    /// Set while this store is short of space.
    pub own: Option<DiskShortage>,
    /// Whether this store is paused for lack of space. While it is paused, its replicas of user
    /// regions accept no new values.
    pub is_paused: bool,
    /// The other stores that are known to be short of space.
    pub short: BTreeSet<u64>,
    /// The other stores that are reachable from this store and have space. Empty if no store is
    /// short of space.
    pub with_space: BTreeSet<u64>,
}

impl Shortages {
    /// Checks whether `region` may accept writes that need disk space. Returns `None` if so, and
    /// otherwise the error for the client.
    ///
    /// Such writes are refused if committing them depends on a store that is short of space.
    /// Otherwise that store would eventually pause, and the region could then not even commit
    /// deletions.
    pub(crate) fn refusal(&self, own_id: u64, region: &Region) -> Option<Error> {
        let is_short = |id: u64| match id == own_id {
            true => self.own.is_some(),
            false => self.short.contains(&id),
        };
        let has_space = |id: u64| self.with_space.contains(&id) || (id == own_id && !is_short(id));
        if self.own.is_none() && self.short.is_empty() {
            return None;
        }
        voter_sets(region).into_iter().find_map(|voters| {
            let with_space = voters.clone().filter(|id| has_space(*id)).count();
            let has_majority = with_space > voters.clone().count() / 2;
            let short = voters.filter(|id| is_short(*id) && !has_majority);
            let store_id = short.min_by_key(|id| *id != own_id)?;
            let shortage = self.own.filter(|_| store_id == own_id);
            Some(Error::DiskFull { store_id, shortage })
        })
    }
}

/// The disk space that incoming snapshots may use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// The free space above the reserve. This is the limit for the snapshot of a replica that is
    /// moving to this store.
    pub above_reserve: u64,
    /// The free space above the floor. This is the limit for the snapshot of a voter that is
    /// catching up.
    pub above_floor: u64,
}

/// Grants disk space to incoming snapshots as long as they fit. There is no limit until the free
/// space has been measured.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotBudget(Arc<Mutex<SnapshotGrants>>);

#[derive(Debug, Default)]
struct SnapshotGrants {
    measured: Option<SnapshotSpace>,
    /// The space granted to the snapshots in flight. Bytes that have already been received also
    /// reduce the measured free space. They are therefore counted twice, which errs on the safe
    /// side.
    granted: u64,
    /// The space granted to snapshots that completed after the last measurement of free space.
    arrived: u64,
}

/// A reservation of disk space for an incoming snapshot. Dropping the grant ends the reservation.
#[derive(Debug, Default)]
pub struct SnapshotGrant {
    budget: SnapshotBudget,
    bytes: u64,
}

impl SnapshotBudget {
    pub(crate) fn set(&self, space: SnapshotSpace) {
        let mut budget = self.0.lock();
        (budget.measured, budget.arrived) = (Some(space), 0);
    }

    /// Reserves disk space for a snapshot. `received` is how many bytes of the snapshot are already
    /// on disk. Snapshots of region 1 need no reservation, because that region is small and the
    /// cluster depends on it.
    pub(crate) fn take(
        &self,
        meta: &SnapshotMeta,
        received: u64,
        to_peer: &Peer,
    ) -> Result<SnapshotGrant, SnapshotError> {
        let mut budget = self.0.lock();
        let region = (meta.region.as_ref()).filter(|region| region.id != SYSTEM_REGION_ID);
        let (Some(space), Some(region)) = (budget.measured, region) else {
            return Ok(SnapshotGrant::default());
        };
        let free = match region.peer(to_peer.id).map(|own| own.role()) {
            Some(PeerRole::Learner) if !planted!(DiskSpaceIgnored) => space.above_reserve,
            _ => space.above_floor,
        };
        let available = free.saturating_sub(budget.granted.saturating_add(budget.arrived));
        let bytes = total_bytes(meta).saturating_sub(received);
        if bytes > available {
            return Err(SnapshotError::DiskFull {
                path: SNAPSHOT_DIR.to_owned(),
                detail: format!("the snapshot needs {bytes} bytes, but may use only {available}"),
            });
        }
        budget.granted += bytes;
        Ok(SnapshotGrant {
            budget: self.clone(),
            bytes,
        })
    }
}

impl SnapshotGrant {
    /// Marks the snapshot as complete. Its space stays reserved until the free disk space is
    /// measured again, because the previous measurement may not include all of the snapshot's
    /// files.
    pub fn complete(self) {
        let mut budget = self.budget.0.lock();
        budget.arrived = budget.arrived.saturating_add(self.bytes);
    }
}

impl Drop for SnapshotGrant {
    fn drop(&mut self) {
        self.budget.0.lock().granted -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::SnapshotFile;

    use super::*;
    use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};

    /// Returns a region whose peers have these roles, on stores 1, 2 and so on.
    fn region(roles: &[PeerRole]) -> Region {
        let peer = |(id, role): (u64, &PeerRole)| Peer {
            id,
            store_id: id,
            role: (*role).into(),
            ..Peer::default()
        };
        Region {
            id: 7,
            peers: (1..).zip(roles).map(peer).collect(),
            ..Region::default()
        }
    }

    /// Checks a write on store 1. Returns the store that the `DiskFull` error names, or `None` if
    /// the write is accepted.
    fn blamed(roles: &[PeerRole], short: &[u64], with_space: &[u64]) -> Option<u64> {
        let own = DiskShortage {
            free_bytes: 1,
            reserve_bytes: 2,
        };
        let shortages = Shortages {
            own: short.contains(&1).then_some(own),
            is_paused: false,
            short: short.iter().copied().filter(|id| *id != 1).collect(),
            with_space: with_space.iter().copied().collect(),
        };
        match shortages.refusal(1, &region(roles))? {
            Error::DiskFull { store_id, .. } => Some(store_id),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn write_is_refused_only_if_its_quorum_needs_a_store_that_lacks_space() {
        let three = [Voter; 3];
        assert_eq!(blamed(&three, &[1], &[2, 3]), None);
        assert_eq!(blamed(&three, &[3], &[2]), None);
        assert_eq!(blamed(&three, &[2, 3], &[]), Some(2));
        assert_eq!(blamed(&three, &[3, 1], &[2]), Some(1));
        // Store 2 is not known to have space, as happens when it is down or its health reports
        // (pulses) do not arrive. It therefore does not count towards the quorum.
        assert_eq!(blamed(&three, &[3], &[]), Some(3));
        assert_eq!(blamed(&three, &[1], &[]), Some(1));
        assert_eq!(blamed(&three, &[4], &[]), None);
        assert_eq!(blamed(&[Voter, Learner], &[2], &[]), None);
        let joint = [Voter, Voter, DemotingVoter, IncomingVoter];
        assert_eq!(blamed(&joint, &[3, 4], &[2]), None);
        assert_eq!(blamed(&joint, &[2, 3], &[4]), Some(2));
        assert_eq!(blamed(&joint, &[2, 4], &[3]), Some(2));
    }

    #[test]
    fn incoming_snapshots_are_granted_disk_space_only_while_they_all_fit() {
        let budget = SnapshotBudget::default();
        let resume = |region_id, role, length, received| {
            let region = Region {
                id: region_id,
                ..region(&[role])
            };
            let to_peer = region.peers[0];
            let meta = SnapshotMeta {
                region: Some(region),
                files: vec![SnapshotFile {
                    length,
                    ..SnapshotFile::default()
                }],
                ..SnapshotMeta::default()
            };
            budget.take(&meta, received, &to_peer).ok()
        };
        let take = |region_id, role, length| resume(region_id, role, length, 0);
        let fits = |region_id, role, length| take(region_id, role, length).is_some();
        assert!(fits(7, Learner, 1000));
        let space = SnapshotSpace {
            above_reserve: 100,
            above_floor: 200,
        };
        budget.set(space);
        let in_flight = take(7, Learner, 60).unwrap();
        budget.set(space);
        assert!(fits(8, Learner, 40) && !fits(8, Learner, 41));
        assert!(fits(8, Voter, 140) && !fits(8, Voter, 141));
        assert!(fits(SYSTEM_REGION_ID, Learner, 1000));
        in_flight.complete();
        assert!(!fits(8, Learner, 41));
        budget.set(space);
        assert!(fits(8, Learner, 100));
        assert!(resume(8, Learner, 150, 50).is_some() && resume(8, Learner, 150, 49).is_none());
    }
}
