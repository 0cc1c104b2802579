//! Splits and leader transfers in a transactional run. They aim at the regions that hold the clients' keys.

use std::time::Duration;

use bytes::Bytes;
use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_raftstore::{RequestBody, SYSTEM_REGION_ID};
use strata_storage::memcomparable;

use super::key_prefix;
use crate::cluster::Cluster;
use crate::world::network::between;

/// Most transfers of a burst, and the time between two. A leader may return while its earlier commands still run.
const BURST_TRANSFERS_MAX: u32 = 6;
const BURST_GAP: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(60));

impl Cluster {
    /// One of the clients' keys, in the form of a region boundary.
    fn draw_boundary(&self, rng: &mut ChaCha8Rng) -> Bytes {
        let api = self.journal().spaces.choose(rng).expect("a space").api;
        let key = self.txn().keys.choose(rng).expect("a key");
        memcomparable::encode(&[key_prefix(api), key].concat()).into()
    }

    pub(crate) fn draw_txn_split(&mut self, rng: &mut ChaCha8Rng) {
        let boundary = self.draw_boundary(rng);
        let region = self.region_of(&boundary);
        if region.start_key != boundary {
            self.split_region(region.id, vec![boundary]);
        }
    }

    pub(crate) fn draw_txn_transfers(&mut self, rng: &mut ChaCha8Rng) {
        let region_id = match rng.random_ratio(1, 8) {
            true => SYSTEM_REGION_ID,
            false => self.region_of(&self.draw_boundary(rng)).id,
        };
        let mut delay = Duration::ZERO;
        for _ in 0..rng.random_range(1..=BURST_TRANSFERS_MAX) {
            let choice = usize::from(rng.random::<u8>());
            self.after(delay, move |cluster| {
                cluster.transfer_away(region_id, choice)
            });
            delay += between(rng, BURST_GAP);
        }
    }

    fn transfer_away(&mut self, region_id: u64, choice: usize) {
        let Some(leader) = self.leader_of(region_id) else {
            return;
        };
        let region = self.present_region(region_id);
        let stores = region.peers.iter().map(|peer| peer.store_id);
        if let Some(to_store_id) = stores.filter(|id| *id != leader).cycle().nth(choice) {
            let body = RequestBody::TransferLeader { to_store_id };
            self.call_and_forget(leader, region_id, None, body);
        }
    }
}
