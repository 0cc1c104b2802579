//! Chooses the leader of a region that a lookup returns.
//!
//! Published clients fail, or use up their whole time, when they are sent to a store that is down or to a
//! follower. So a lookup returns the leader that was last reported; before the first report, the one that
//! this store's own peer knows; and never one whose store is known to be down. If none is left, the
//! lookup waits for a report, and at its deadline names a substitute.

use strata_proto::metapb::{Peer, Region};

/// The leader to answer with, or `None`: wait for a report.
///
/// `reported`: the leader that was last reported; `own`: the one that this store's own peer of the region
/// knows. A peer that is no member of the region is ignored.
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

/// The peer to name as the leader of a region that has none, preferably the one on `own_store`.
///
/// PD names the last known leader, however old, and clients rely on getting one: the Python client caches a
/// region without a leader permanently. A follower holds a request until the election ends, or responds with
/// `NotLeader`, after which every client repeats the lookup.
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
    fn the_report_wins_then_the_own_peer_then_the_look_up_waits() {
        assert_eq!(choose(Some(1), Some(2), &[]), Some(1));
        assert_eq!(choose(None, Some(2), &[]), Some(2));
        assert_eq!(choose(None, None, &[]), None);
    }

    #[test]
    fn a_leader_on_a_dead_store_is_never_named() {
        assert_eq!(choose(Some(1), Some(2), &[1]), Some(2));
        assert_eq!(choose(Some(1), Some(1), &[1]), None);
        assert_eq!(choose(Some(1), Some(2), &[1, 2]), None);
    }

    #[test]
    fn the_substitute_is_the_own_peer_then_a_live_one_then_any() {
        let substitute = |own_store, down: &[u64]| {
            let is_down = |peer: &Peer| down.contains(&peer.store_id);
            substitute_leader(&region(2, "", "", 1, 1), own_store, is_down)
        };
        assert_eq!(substitute(3, &[3]), Some(peer(3)));
        assert_eq!(substitute(4, &[1]), Some(peer(2)));
        assert_eq!(substitute(4, &[1, 2, 3]), Some(peer(1)));
    }

    #[test]
    fn a_leader_outside_the_region_is_not_believed() {
        let region = region(2, "", "", 1, 1);
        // An unknown peer on a store of the region, and a peer of it on another store.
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
