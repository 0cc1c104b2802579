//! Computes the region after a membership change. The proposing leader and every replica use the
//! same pure function.
//!
//! A single change takes one step. Multiple changes enter a joint membership, in which a new voter
//! is an `IncomingVoter` and a demoted voter is a `DemotingVoter`. Until the region leaves the
//! joint membership, entries need a majority of both the old and the new voters.
//!
//! As in TiKV, `conf_ver` increases by the number of changes. When the region leaves the joint
//! membership, `conf_ver` increases again, by the number of peers whose role changes.
//!
//! Invariants:
//! * The roles determine the membership, so a replica that starts from the stored region has the
//!   same membership as a replica that applied the change.
//! * Every replica refuses the same changes. A refused change has no effect.

use strata_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};

use crate::error::PeerChangeError;
use crate::request::{PeerChange, PeerChangeKind};

/// Maximum number of changes in one request.
pub(crate) const MAX_PEER_CHANGES: usize = 32;

/// Validates membership changes as far as possible without the region's state.
pub(crate) fn check_changes(changes: &[PeerChange]) -> Result<(), PeerChangeError> {
    if changes.is_empty() {
        return Err(PeerChangeError::NoChange);
    }
    if changes.len() > MAX_PEER_CHANGES {
        return Err(PeerChangeError::TooMany {
            changes: changes.len(),
            limit: MAX_PEER_CHANGES,
        });
    }
    for (at, change) in changes.iter().enumerate() {
        let Peer { id, store_id, .. } = change.peer;
        if id == 0 || store_id == 0 {
            return Err(PeerChangeError::NoId);
        }
        let same = |other: &PeerChange| other.peer.id == id || other.peer.store_id == store_id;
        if changes[..at].iter().any(same) {
            return Err(PeerChangeError::NamedTwice { peer_id: id });
        }
    }
    Ok(())
}

/// Returns the region after `changes`. An empty list of changes makes the region exit its joint
/// membership.
pub(crate) fn change_region(
    region: &Region,
    changes: &[PeerChange],
) -> Result<Region, PeerChangeError> {
    if changes.is_empty() {
        return leave_joint(region);
    }
    check_changes(changes)?;
    if region.is_joint() {
        return Err(PeerChangeError::AlreadyJoint);
    }
    let joint = changes.len() > 1;
    let mut next = region.clone();
    for change in changes {
        apply_change(&mut next, change, joint)?;
    }
    if joint && !next.is_joint() {
        // Refuse a joint change that affects only learners. The Raft core would enter a joint
        // membership, but the region's record could not show this. The record marks a joint
        // membership only through the roles of its voters.
        return Err(PeerChangeError::OnlyLearners);
    }
    let votes = |peer: &Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter);
    if !next.peers.iter().any(votes) {
        return Err(PeerChangeError::NoVoterLeft);
    }
    raise_conf_ver(&mut next, changes.len() as u64);
    Ok(next)
}

fn apply_change(
    next: &mut Region,
    change: &PeerChange,
    joint: bool,
) -> Result<(), PeerChangeError> {
    use PeerChangeKind::{AddLearner, AddVoter, Remove};
    let Peer {
        id: peer_id,
        store_id,
        ..
    } = change.peer;
    if let Some(other) = next.peer_on(store_id).filter(|other| other.id != peer_id) {
        return Err(PeerChangeError::OtherPeerOnStore {
            store_id,
            peer_id: other.id,
        });
    }
    let known = next.peer(peer_id);
    if let Some(other) = known.filter(|known| known.store_id != store_id) {
        return Err(PeerChangeError::OtherStore {
            peer_id,
            store_id: other.store_id,
        });
    }
    let voter = if joint {
        PeerRole::IncomingVoter
    } else {
        PeerRole::Voter
    };
    let demoted = if joint {
        PeerRole::DemotingVoter
    } else {
        PeerRole::Learner
    };
    let role = match (change.kind, known.map(|known| known.role())) {
        (AddVoter, None | Some(PeerRole::Learner)) => voter,
        (AddLearner, None) => PeerRole::Learner,
        (AddLearner, Some(PeerRole::Voter)) => demoted,
        (Remove, None) => return Err(PeerChangeError::NoSuchPeer { peer_id }),
        (Remove, Some(PeerRole::Voter)) if joint => {
            return Err(PeerChangeError::VoterRemovedInJoint { peer_id });
        }
        (Remove, Some(_)) => {
            next.peers.retain(|peer| peer.id != peer_id);
            return Ok(());
        }
        (AddVoter | AddLearner, Some(_)) => {
            return Err(PeerChangeError::NothingToDo { peer_id });
        }
    };
    match next.peers.iter_mut().find(|peer| peer.id == peer_id) {
        Some(peer) => peer.role = role.into(),
        None => next.peers.push(Peer {
            id: peer_id,
            store_id,
            role: role.into(),
            ..Peer::default()
        }),
    }
    Ok(())
}

fn leave_joint(region: &Region) -> Result<Region, PeerChangeError> {
    if !region.is_joint() {
        return Err(PeerChangeError::NotJoint);
    }
    let mut next = region.clone();
    let mut changed = 0;
    for peer in &mut next.peers {
        let role = match peer.role() {
            PeerRole::IncomingVoter => PeerRole::Voter,
            PeerRole::DemotingVoter => PeerRole::Learner,
            PeerRole::Voter | PeerRole::Learner => continue,
        };
        peer.role = role.into();
        changed += 1;
    }
    raise_conf_ver(&mut next, changed);
    Ok(next)
}

fn raise_conf_ver(region: &mut Region, by: u64) {
    let epoch = region.epoch();
    region.region_epoch = Some(RegionEpoch {
        conf_ver: epoch.conf_ver + by,
        ..epoch
    });
}

#[cfg(test)]
mod tests {
    use PeerChangeKind::{AddLearner, AddVoter, Remove};
    use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};

    use super::*;

    fn region(peers: &[(u64, PeerRole)]) -> Region {
        let peer = |&(id, role): &(u64, PeerRole)| Peer {
            id,
            store_id: id,
            role: role.into(),
            ..Peer::default()
        };
        Region {
            id: 7,
            peers: peers.iter().map(peer).collect(),
            region_epoch: Some(RegionEpoch {
                conf_ver: 3,
                version: 2,
            }),
            ..Region::default()
        }
    }

    fn change(kind: PeerChangeKind, id: u64) -> PeerChange {
        let peer = Peer {
            id,
            store_id: id,
            ..Peer::default()
        };
        PeerChange { kind, peer }
    }

    fn shown(region: &Region) -> (Vec<(u64, PeerRole)>, u64) {
        let peers = region.peers.iter().map(|peer| (peer.id, peer.role()));
        (peers.collect(), region.region_epoch.unwrap().conf_ver)
    }

    #[test]
    fn simple_conf_change_increments_conf_ver_by_one() {
        let start = region(&[(1, Voter), (2, Voter)]);
        let next = change_region(&start, &[change(AddLearner, 3)]).unwrap();
        assert_eq!(
            shown(&next),
            (vec![(1, Voter), (2, Voter), (3, Learner)], 4)
        );
        let next = change_region(&next, &[change(AddVoter, 3)]).unwrap();
        assert_eq!(shown(&next), (vec![(1, Voter), (2, Voter), (3, Voter)], 5));
        let next = change_region(&next, &[change(AddLearner, 1)]).unwrap();
        let next = change_region(&next, &[change(Remove, 1)]).unwrap();
        assert_eq!(shown(&next), (vec![(2, Voter), (3, Voter)], 7));
        assert_eq!(
            next.region_epoch.unwrap().version,
            2,
            "the range has not changed"
        );
    }

    #[test]
    fn joint_conf_change_raises_conf_ver_on_entering_and_leaving() {
        let start = region(&[(1, Voter), (2, Voter), (3, Learner)]);
        let changes = [
            change(AddVoter, 3),
            change(AddLearner, 1),
            change(AddLearner, 4),
        ];
        let joint = change_region(&start, &changes).unwrap();
        assert!(joint.is_joint());
        let roles = vec![
            (1, DemotingVoter),
            (2, Voter),
            (3, IncomingVoter),
            (4, Learner),
        ];
        assert_eq!(shown(&joint), (roles, 6));
        assert_eq!(
            change_region(&joint, &[change(Remove, 2)]),
            Err(PeerChangeError::AlreadyJoint)
        );
        let left = change_region(&joint, &[]).unwrap();
        let roles = vec![(1, Learner), (2, Voter), (3, Voter), (4, Learner)];
        assert_eq!(shown(&left), (roles, 8));
        assert_eq!(change_region(&left, &[]), Err(PeerChangeError::NotJoint));
    }

    #[test]
    fn invalid_conf_change_is_refused() {
        let start = region(&[(1, Voter), (2, Voter), (3, Learner)]);
        let refused = |changes: &[PeerChange]| change_region(&start, changes).unwrap_err();
        assert_eq!(
            refused(&[change(Remove, 9)]),
            PeerChangeError::NoSuchPeer { peer_id: 9 }
        );
        assert_eq!(
            refused(&[change(AddVoter, 1)]),
            PeerChangeError::NothingToDo { peer_id: 1 }
        );
        assert_eq!(
            refused(&[change(AddVoter, 4), change(Remove, 1)]),
            PeerChangeError::VoterRemovedInJoint { peer_id: 1 }
        );
        assert_eq!(
            refused(&[change(AddLearner, 4), change(AddLearner, 5)]),
            PeerChangeError::OnlyLearners
        );
        assert_eq!(
            refused(&[change(AddLearner, 1), change(AddLearner, 2)]),
            PeerChangeError::NoVoterLeft
        );
        assert_eq!(
            refused(&[change(AddVoter, 4), change(Remove, 4)]),
            PeerChangeError::NamedTwice { peer_id: 4 }
        );
        assert_eq!(refused(&[change(AddVoter, 0)]), PeerChangeError::NoId);
        let mut elsewhere = change(AddVoter, 3);
        elsewhere.peer.store_id = 8;
        let known = PeerChangeError::OtherStore {
            peer_id: 3,
            store_id: 3,
        };
        assert_eq!(refused(&[elsewhere]), known);
        let mut second = change(AddVoter, 8);
        second.peer.store_id = 3;
        let known = PeerChangeError::OtherPeerOnStore {
            store_id: 3,
            peer_id: 3,
        };
        assert_eq!(refused(&[second]), known);
        let alone = region(&[(1, Voter)]);
        assert_eq!(
            change_region(&alone, &[change(Remove, 1)]),
            Err(PeerChangeError::NoVoterLeft)
        );
        let many: Vec<_> = (10..10 + MAX_PEER_CHANGES as u64 + 1)
            .map(|id| change(AddVoter, id))
            .collect();
        assert!(matches!(refused(&many), PeerChangeError::TooMany { .. }));
    }
}
