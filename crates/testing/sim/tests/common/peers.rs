//! Helpers that change a region's peers while a cluster runs.

use std::time::Duration;

use strata_proto::metapb::{Peer, PeerRole, Region};
use strata_raftstore::{PeerChange, PeerChangeKind, RegionResponse, RequestBody};
use strata_sim::{AttemptResult, CallOptions, Cluster};

use super::{SECOND, ms};

/// Returns the store that leads a region, and that store's version of the region.
pub fn region_at_leader(cluster: &Cluster, region_id: u64) -> Option<(u64, Region)> {
    let leader = cluster.leader_of(region_id)?;
    let entry = cluster.store(leader).entry(region_id)?;
    Some((leader, (*entry.region).clone()))
}

/// Sends membership changes to a region's leader, and returns whether they were acknowledged.
pub fn change_peers(
    cluster: &mut Cluster,
    leader: u64,
    region_id: u64,
    changes: Vec<PeerChange>,
) -> bool {
    let options = CallOptions {
        timeout: SECOND,
        ..CallOptions::default()
    };
    let body = RequestBody::ChangePeers { changes };
    let call = cluster.call(leader, region_id, body, &options);
    matches!(
        cluster.wait_for(call),
        AttemptResult::Responded(RegionResponse::Region(_))
    )
}

fn of_role(region: &Region, role: PeerRole) -> impl Iterator<Item = &Peer> {
    region.peers.iter().filter(move |peer| peer.role() == role)
}

fn change(kind: PeerChangeKind, peer: &Peer) -> PeerChange {
    PeerChange { kind, peer: *peer }
}

/// Returns changes that swap the roles of the learner and a voter, which may be the leader. If
/// there is no learner, the changes demote a follower instead.
pub fn swap_roles(region: &Region, leader: u64, turn: usize) -> Vec<PeerChange> {
    let voters: Vec<_> = of_role(region, PeerRole::Voter).collect();
    let chosen = voters[turn % voters.len()];
    match of_role(region, PeerRole::Learner).next() {
        Some(learner) => vec![
            change(PeerChangeKind::AddVoter, learner),
            change(PeerChangeKind::AddLearner, chosen),
        ],
        None => {
            let follower = voters.iter().find(|peer| peer.store_id != leader);
            let follower = follower.expect("a region of three peers has a follower");
            vec![change(PeerChangeKind::AddLearner, follower)]
        }
    }
}

/// Returns the next change that the region needs in order to have a voter on each of `stores`.
/// Returns `None` if it already has these voters. A new peer gets the ID `new_id`.
pub fn fill_up(region: &Region, stores: &[u64], new_id: u64) -> Option<Vec<PeerChange>> {
    if let Some(learner) = of_role(region, PeerRole::Learner).next() {
        return Some(vec![change(PeerChangeKind::AddVoter, learner)]);
    }
    let store_id = *stores
        .iter()
        .find(|store| region.peer_on(**store).is_none())?;
    let peer = Peer {
        id: new_id,
        store_id,
        ..Peer::default()
    };
    Some(vec![change(PeerChangeKind::AddLearner, &peer)])
}

/// If one of `stores` has no voter, returns a change that adds or promotes a peer there. Otherwise
/// returns a change that removes a follower.
pub fn replace(
    region: &Region,
    leader: u64,
    stores: &[u64],
    turn: usize,
    new_id: u64,
) -> Vec<PeerChange> {
    fill_up(region, stores, new_id).unwrap_or_else(|| {
        let followers: Vec<_> = of_role(region, PeerRole::Voter)
            .filter(|peer| peer.store_id != leader)
            .collect();
        let follower = followers[turn % followers.len()];
        vec![change(PeerChangeKind::Remove, follower)]
    })
}

/// Makes `turns` attempts to add or remove a peer. Returns the number of acknowledged changes.
pub fn replace_for(cluster: &mut Cluster, turns: usize, new_ids: &mut u64) -> u64 {
    let stores = cluster.store_ids();
    let mut applied = 0;
    for turn in 0..turns {
        cluster.run_for(ms(150));
        // Use only two regions, so that each peer is removed and added more than once.
        let region_id = cluster.regions()[1 + turn % 2].id;
        if let Some((leader, region)) = region_at_leader(cluster, region_id) {
            *new_ids += 1;
            let changes = replace(&region, leader, &stores, turn / 2, *new_ids);
            applied += u64::from(change_peers(cluster, leader, region_id, changes));
        }
    }
    applied
}

/// Waits until no region is in a joint configuration, and then gives every region a voter on every
/// store. Returns false if this takes more than a minute.
pub fn settle(cluster: &mut Cluster, new_ids: &mut u64) -> bool {
    let end = cluster.now() + Duration::from_secs(60);
    loop {
        // Repeat until a pass needs no change, because an earlier change that timed out may still
        // be applied later.
        match settle_once(cluster, new_ids, end) {
            Some(true) => {}
            Some(false) => return true,
            None => return false,
        }
    }
}

/// Makes one pass over all regions, adding missing voters. Returns whether any change was needed,
/// or `None` if the regions did not settle in time.
fn settle_once(cluster: &mut Cluster, new_ids: &mut u64, end: Duration) -> Option<bool> {
    cluster.run_for(2 * SECOND);
    let stores = cluster.store_ids();
    let regions: Vec<u64> = cluster.regions().iter().map(|region| region.id).collect();
    let mut asked = false;
    for region_id in regions {
        loop {
            let found = region_at_leader(cluster, region_id);
            if cluster.now() >= end {
                return None;
            }
            let plain = |peer: &Peer| matches!(peer.role(), PeerRole::Voter | PeerRole::Learner);
            let Some((leader, region)) = found.filter(|(_, region)| region.peers.iter().all(plain))
            else {
                cluster.run_for(ms(50));
                continue;
            };
            *new_ids += 1;
            let Some(changes) = fill_up(&region, &stores, *new_ids) else {
                break;
            };
            asked = true;
            if !change_peers(cluster, leader, region_id, changes) {
                cluster.run_for(ms(50));
            }
        }
    }
    Some(asked)
}
