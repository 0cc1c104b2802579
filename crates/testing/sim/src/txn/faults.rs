//! Injects splits, leader transfers and stalled proposals into a transactional run. These faults
//! target the regions that hold the clients' keys.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_keys::memcomparable;
use strata_raftstore::{Request, RequestBody, SYSTEM_REGION_ID};

use super::{conditions, expiry, prefixed};
use crate::cluster::Cluster;
use crate::world::network::between;

/// Maximum number of leader transfers in a burst, and the gap between them. Bursts let a store
/// regain leadership while its earlier commands are still running.
const BURST_TRANSFERS_MAX: u32 = 6;
const BURST_GAP: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(60));

/// How long a thread stalls before it proposes its changes.
const STALL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(700));

impl Cluster {
    /// Decides whether and how long a store's thread stalls before submitting this request. During
    /// the stall, the store may lose and regain leadership.
    pub(super) fn draw_stall(&mut self, store: u64, request: &Request) -> Option<Duration> {
        let permille = self.txn().settings.stalled_permille;
        let is_proposal = matches!(request.body, RequestBody::Changes(_));
        if self.healed || !is_proposal || !self.rng.random_ratio(permille, 1000) {
            return None;
        }
        let (stall, region_id) = (self.draw_time(STALL), request.header.region_id);
        if self.rng.random() {
            let choice = usize::from(self.rng.random::<u8>());
            self.transfer_away(region_id, choice);
            self.after(stall * 3 / 4, move |cluster| {
                cluster.transfer(region_id, store)
            });
        }
        self.journal().counters.stalled_proposals += 1;
        Some(stall)
    }

    /// Picks one of the clients' keys, encoded as a region boundary.
    fn draw_boundary(&self, rng: &mut ChaCha8Rng) -> Bytes {
        if self.txn().settings.has_conditions && rng.random_ratio(3, 4) {
            return memcomparable::encode(&conditions::draw_key(rng)).into();
        }
        if self.txn().settings.has_expiry && rng.random_ratio(3, 4) {
            return memcomparable::encode(&expiry::draw_key(rng)).into();
        }
        let api = self.journal().spaces.choose(rng).expect("a space").api;
        let key = self.txn().keys.choose(rng).expect("a key");
        memcomparable::encode(&prefixed(api, key)).into()
    }

    pub(crate) fn draw_txn_split(&mut self, rng: &mut ChaCha8Rng) {
        let boundary = self.draw_boundary(rng);
        let region = self.region_of(&boundary);
        if region.start_key != boundary {
            self.split_for_fault(region.id, &[boundary]);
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
        let region = self.current_region(region_id);
        let stores = region.peers.iter().map(|peer| peer.store_id);
        if let Some(to_store_id) = stores.filter(|id| *id != leader).cycle().nth(choice) {
            self.transfer(region_id, to_store_id);
        }
    }

    fn transfer(&mut self, region_id: u64, to_store_id: u64) {
        if let Some(leader) = self.leader_of(region_id) {
            let body = RequestBody::TransferLeader { to_store_id };
            self.call_and_forget(leader, region_id, None, body);
        }
    }
}
