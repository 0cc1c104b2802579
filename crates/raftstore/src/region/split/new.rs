//! The peers of the regions that a split creates.

use std::sync::Arc;

use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_storage::{Engine, PeerStorage, PeerStorageOptions};

use crate::local_regions::PeerView;
use crate::message::apply::ApplyTask;
use crate::peer::Peer;
use crate::shard::Shard;
use crate::time::Now;

/// A peer to be created after a split.
#[derive(Debug)]
pub struct NewPeer {
    /// Its region.
    pub region: Arc<Region>,
    /// The peer.
    pub peer: PeerMeta,
    /// Published state of the peer. The directory has it already.
    pub view: Arc<PeerView>,
    /// True: this store led the old region, so this peer campaigns at once.
    pub campaign: bool,
}

impl<E: Engine> Shard<E> {
    /// Creates the peer of a region that was split off. Its records are in the kv engine. The raft engine
    /// may hold votes and entries from before a crash.
    ///
    /// # Panics
    /// If the region has a peer here, or the engines hold what contradicts itself.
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
            "region {region_id}: made by a split where it has a peer"
        );
        let stop = |error: &dyn std::fmt::Display| -> ! {
            panic!("region {region_id}: its peer cannot start after the split: {error}")
        };
        let options = PeerStorageOptions::default();
        let storage = PeerStorage::open(&self.engines, (*region).clone(), peer.id, &options)
            .unwrap_or_else(|error| stop(&error));
        let state = *storage.apply_state();
        let mut made = Peer::new(&self.options, region.clone(), peer, storage, view, now)
            .unwrap_or_else(|error| stop(&error));
        made.campaigns_at_once(campaign);
        self.out.apply.push(ApplyTask::AddRegion { region, state });
        self.add_peer(made);
        if campaign {
            self.step(now, region_id, |peer, context| {
                // Refused if it may have voted before a crash: it campaigns after its election timeout.
                let _ = peer.raft.campaign(context.now.monotonic);
            });
        }
    }
}
