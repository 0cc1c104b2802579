//! Cache of store IDs for peers that are not in the region's peer list.
//!
//! The cache is needed in two cases. A peer that waits for its first snapshot has no peer list, and
//! knows only the senders of its messages. A leader must still respond to a removed member.
//!
//! When the cache is full, the oldest address is evicted. An evicted address is cached again when
//! its peer sends another message.

use std::collections::VecDeque;

use strata_proto::metapb::Peer;

/// Maximum number of addresses that one peer caches.
const MAX_ADDRESSES: usize = 16;

/// Peer addresses, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    known: VecDeque<Peer>,
}

impl Addresses {
    /// Records a peer's store.
    pub(crate) fn note(&mut self, peer: Peer) {
        self.known.retain(|known| known.id != peer.id);
        if self.known.len() >= MAX_ADDRESSES {
            self.known.pop_front();
        }
        self.known.push_back(peer);
    }

    /// Returns the peer with the given ID.
    pub(crate) fn find(&self, peer_id: u64) -> Option<Peer> {
        self.known.iter().find(|known| known.id == peer_id).copied()
    }

    /// Returns all cached peers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.known.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_address_is_evicted_when_the_cache_is_full() {
        let peer = |id| Peer {
            id,
            store_id: id + 1,
            ..Peer::default()
        };
        let mut addresses = Addresses::default();
        for id in 1..=MAX_ADDRESSES as u64 {
            addresses.note(peer(id));
        }
        addresses.note(peer(1));
        addresses.note(peer(100));
        assert_eq!(addresses.find(2), None, "the oldest was evicted");
        assert_eq!(
            addresses.find(1),
            Some(peer(1)),
            "a refreshed address is kept"
        );
        assert_eq!(addresses.find(100), Some(peer(100)));
        assert_eq!(addresses.iter().count(), MAX_ADDRESSES);
    }
}
