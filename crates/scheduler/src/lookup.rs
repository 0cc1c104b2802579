//! Chooses which peer a region lookup names as the leader.
//!
//! The official clients fail, or retry until they time out, when they are sent to a follower or to
//! a store that is down. A lookup therefore prefers the last reported leader, and falls back to the
//! leader that this store's own peer knows. It skips a leader whose store is known to be down. If
//! no candidate remains, the lookup waits for a report. At its deadline, it names another peer as a
//! substitute.

use strata_proto::metapb::{Peer, Region};

/// Returns the leader to respond with, or `None` if the lookup must wait for a report.
///
/// `reported` is the last reported leader, and `own` is the leader known to this store's peer of
/// the region. A peer that is not a member of the region is ignored.
pub fn choose_leader(
    region: &Region,
    reported: Option<&Peer>,
    own: Option<&Peer>,
    is_down: impl Fn(u64) -> bool,
) -> Option<Peer> {
    [reported, own]
        .into_iter()
        .flatten()
        .find(|leader| {
            let member = region
                .peers
                .iter()
                .any(|peer| peer.id == leader.id && peer.store_id == leader.store_id);
            member && !is_down(leader.store_id)
        })
        .copied()
}

/// Returns the peer to present as the leader of a leaderless region, preferably the one on
/// `own_store`.
///
/// Clients rely on always getting a leader, because PD names the last known one, however old. In
/// particular, the Python client permanently caches a region that has no leader.
///
/// Naming a follower is safe. The follower either holds a request until the election ends, or
/// responds with `NotLeader`, which makes every client repeat the lookup.
pub fn substitute_leader(
    region: &Region,
    own_store: u64,
    is_down: impl Fn(&Peer) -> bool,
) -> Option<Peer> {
    let peers = region.peers.iter();
    peers
        .min_by_key(|peer| (peer.store_id != own_store, is_down(peer)))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::region;

    fn peer(store_id: u64) -> Peer {
        region(2, "", "", 1, 1)
            .peers
            .into_iter()
            .find(|peer| peer.store_id == store_id)
            .unwrap()
    }

    fn choose(reported: Option<u64>, own: Option<u64>, down: &[u64]) -> Option<u64> {
        choose_leader(
            &region(2, "", "", 1, 1),
            reported.map(peer).as_ref(),
            own.map(peer).as_ref(),
            |store| down.contains(&store),
        )
        .map(|peer| peer.store_id)
    }

    #[test]
    fn lookup_prefers_the_reported_leader_over_the_local_one() {
        assert_eq!(choose(Some(1), Some(2), &[]), Some(1));
        assert_eq!(choose(None, Some(2), &[]), Some(2));
        assert_eq!(choose(None, None, &[]), None);
    }

    #[test]
    fn leader_on_a_dead_store_is_never_returned() {
        assert_eq!(choose(Some(1), Some(2), &[1]), Some(2));
        assert_eq!(choose(Some(1), Some(1), &[1]), None);
        assert_eq!(choose(Some(1), Some(2), &[1, 2]), None);
    }

    #[test]
    fn substitute_leader_is_the_local_peer_or_else_a_live_peer() {
        let substitute = |own_store, down: &[u64]| {
            let is_down = |peer: &Peer| down.contains(&peer.store_id);
            substitute_leader(&region(2, "", "", 1, 1), own_store, is_down)
        };
        assert_eq!(substitute(3, &[3]), Some(peer(3)));
        assert_eq!(substitute(4, &[1]), Some(peer(2)));
        assert_eq!(substitute(4, &[1, 2, 3]), Some(peer(1)));
    }

    #[test]
    fn leader_that_is_not_a_member_is_ignored() {
        let region = region(2, "", "", 1, 1);
        // The cases are an unknown peer on one of the region's stores, and a known peer on the
        // wrong store.
        for (id, store_id) in [(999, 1), (peer(1).id, 9)] {
            let stranger = Peer {
                id,
                store_id,
                ..Default::default()
            };
            let chosen = choose_leader(&region, Some(&stranger), None, |_| false);
            assert_eq!(chosen, None, "peer {id} on store {store_id}");
        }
    }
}
