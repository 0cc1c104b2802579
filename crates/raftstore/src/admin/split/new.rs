//! The peers of the regions that a split creates.

use strata_storage::{Engine, PeerStorage};

use crate::message::apply::ApplyTask;
use crate::message::split::NewPeer;
use crate::peer::Peer;
use crate::shard::Shard;
use crate::time::Now;

impl<E: Engine> Shard<E> {
    /// Creates the peer of a region that was split off. Its records are in the data engine. The
    /// Raft engine may hold votes and entries from before a crash.
    ///
    /// # Panics
    /// If the region already has a peer in this shard, or the stored state is inconsistent.
    pub(crate) fn on_new_peer(&mut self, now: Now, new: NewPeer) {
        let NewPeer {
            region,
            peer,
            view,
            campaign,
        } = new;
        let region_id = region.id;
        assert!(
            !self.peers.contains_key(&region_id) && !self.destroying.contains_key(&region_id),
            "region {region_id}: created by a split, but already has a peer"
        );
        let stop = |error: &dyn std::fmt::Display| -> ! {
            panic!("region {region_id}: its peer cannot start after the split: {error}")
        };
        let storage = PeerStorage::open(&self.engines, (*region).clone(), peer.id)
            .unwrap_or_else(|error| stop(&error));
        let state = *storage.apply_state();
        let mut new_peer = Peer::new(&self.options, region.clone(), peer, storage, view, now)
            .unwrap_or_else(|error| stop(&error));
        new_peer.set_campaign_first(campaign);
        self.out.apply.push(ApplyTask::AddRegion { region, state });
        self.add_peer(new_peer);
        if campaign {
            self.step(now, region_id, |peer, context| {
                // Campaigning fails if the peer may have voted before a crash. The peer then
                // campaigns after its election timeout instead.
                let _ = peer.raft.campaign(context.now.monotonic);
            });
        }
    }
}
