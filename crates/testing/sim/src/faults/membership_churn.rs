//! Random membership changes, injected alongside other faults.
//!
//! Each change is valid for the membership that the region's leader currently has. The simulator
//! sends it without waiting for the response. A region may therefore end up with a learner, or with
//! members on different stores than it started with. The final checks use the membership at the end
//! of the run.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::{Peer, PeerRole, Region};
use strata_raftstore::{PeerChange, PeerChangeKind, RequestBody};

use crate::cluster::Cluster;

impl Cluster {
    /// Asks the leader of a random region to change its members.
    pub(crate) fn draw_membership_change(&mut self, rng: &mut ChaCha8Rng) {
        let region_id = self.regions[rng.random_range(0..self.regions.len())].id;
        self.change_members(region_id, rng);
    }

    /// Allocates an ID for a peer that a test adds without the scheduler.
    pub fn take_peer_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Asks the leader of a region to change its members.
    pub(crate) fn change_members(&mut self, region_id: u64, rng: &mut ChaCha8Rng) {
        let Some(leader) = self.leader_of(region_id) else {
            return;
        };
        let region = self.current_region(region_id);
        let plain = |peer: &Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::Learner);
        if !region.peers.iter().all(plain) {
            return;
        }
        let changes = self.choose_changes(&region, leader, rng);
        if !changes.is_empty() {
            // The changes are valid only for the region's current membership, so the request
            // specifies the current epoch.
            let body = RequestBody::ChangePeers { changes };
            self.call_and_forget(leader, region_id, region.region_epoch, body);
        }
    }

    fn choose_changes(
        &mut self,
        region: &Region,
        leader: u64,
        rng: &mut ChaCha8Rng,
    ) -> Vec<PeerChange> {
        let of_role = |role| -> Vec<Peer> {
            let peers = region.peers.iter();
            peers.filter(|peer| peer.role() == role).copied().collect()
        };
        let (voters, learners) = (of_role(PeerRole::Voter), of_role(PeerRole::Learner));
        let pick = |peers: &[Peer], rng: &mut ChaCha8Rng| {
            (!peers.is_empty()).then(|| peers[rng.random_range(0..peers.len())])
        };
        let followers: Vec<Peer> = voters
            .iter()
            .filter(|peer| peer.store_id != leader)
            .copied()
            .collect();
        let free: Vec<u64> = self
            .store_ids()
            .into_iter()
            .filter(|store| region.peers.iter().all(|peer| peer.store_id != *store))
            .collect();
        let replicas = self.options.replicas as usize;
        if let Some(learner) = pick(&learners, rng) {
            let promote = change(PeerChangeKind::AddVoter, learner);
            return match (rng.random_range(0..4), pick(&voters, rng)) {
                // The leader itself may be demoted to a learner. It keeps leading until the change
                // is applied.
                (0 | 1, Some(voter)) if voters.len() >= replicas => {
                    vec![promote, change(PeerChangeKind::AddLearner, voter)]
                }
                (2, _) => vec![change(PeerChangeKind::Remove, learner)],
                _ => vec![promote],
            };
        }
        if voters.len() > replicas || (free.is_empty() && voters.len() == replicas) {
            let kind = if rng.random() {
                PeerChangeKind::Remove
            } else {
                PeerChangeKind::AddLearner
            };
            return pick(&followers, rng)
                .map(|peer| vec![change(kind, peer)])
                .unwrap_or_default();
        }
        if free.is_empty() {
            return Vec::new();
        }
        let peer = Peer {
            id: self.take_peer_id(),
            store_id: free[rng.random_range(0..free.len())],
            ..Peer::default()
        };
        // Sometimes add the peer directly as a voter. Such a peer may vote before it receives its
        // snapshot, when its only persistent state is the hard state.
        let kind = if rng.random_bool(0.4) {
            PeerChangeKind::AddVoter
        } else {
            PeerChangeKind::AddLearner
        };
        vec![change(kind, peer)]
    }
}

fn change(kind: PeerChangeKind, peer: Peer) -> PeerChange {
    PeerChange { kind, peer }
}
