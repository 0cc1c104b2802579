//! Looks up the peers of regions, and reads and compares their epochs.

use crate::metapb::{Peer, PeerRole, Region, RegionEpoch};

impl Region {
    /// Returns the epoch. Both of its numbers are 0 if the region has none.
    #[inline]
    #[must_use]
    pub fn epoch(&self) -> RegionEpoch {
        self.region_epoch.unwrap_or_default()
    }

    /// Returns the `version` of the epoch, which grows with each split and merge.
    #[inline]
    #[must_use]
    pub fn range_version(&self) -> u64 {
        self.epoch().version
    }

    /// Returns the peer with the given ID, or `None` if the ID is 0 or unknown.
    #[must_use]
    pub fn peer(&self, peer_id: u64) -> Option<Peer> {
        self.peers.iter().find(|peer| peer.id == peer_id).cloned()
    }

    /// Returns the peer on the given store.
    #[must_use]
    pub fn peer_on(&self, store_id: u64) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store_id == store_id)
    }

    /// Iterates over the stores of all peers.
    pub fn stores(&self) -> impl Iterator<Item = u64> {
        self.peers.iter().map(|peer| peer.store_id)
    }

    /// Iterates over the peers that vote. In a joint membership, these are the old and the new voters.
    pub fn voters(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.peers
            .iter()
            .filter(|peer| peer.role() != PeerRole::Learner)
    }

    /// Iterates over the stores of the [`voters`](Self::voters).
    pub fn voter_stores(&self) -> impl Iterator<Item = u64> + Clone {
        self.voters().map(|peer| peer.store_id)
    }

    /// Iterates over the voters that are neither incoming nor being demoted.
    pub fn settled_voters(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.peers
            .iter()
            .filter(|peer| peer.role() == PeerRole::Voter)
    }

    /// Returns whether the region has a joint membership.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.peers.iter().any(|peer| {
            matches!(
                peer.role(),
                PeerRole::IncomingVoter | PeerRole::DemotingVoter
            )
        })
    }
}

impl RegionEpoch {
    /// Returns whether this epoch lacks a change of the range or of the members that `other` has.
    #[must_use]
    pub fn is_behind(self, other: Self) -> bool {
        self.version < other.version || self.conf_ver < other.conf_ver
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_is_behind_if_either_number_is_lower() {
        let epoch = |version, conf_ver| RegionEpoch { conf_ver, version };
        assert!(epoch(1, 3).is_behind(epoch(2, 2)));
        assert!(epoch(3, 1).is_behind(epoch(2, 2)));
        assert!(!epoch(2, 2).is_behind(epoch(2, 2)));
        assert!(!epoch(3, 2).is_behind(epoch(2, 2)));
    }
}
