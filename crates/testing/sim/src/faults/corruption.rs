//! Corrupts a store's data engine. Production code finds the damage when it reads the corrupt keys.

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_storage::{Cf, keys};

use crate::cluster::Cluster;
use crate::world::disk::Crash;

/// Text that appears in every error caused by injected corruption.
pub(crate) const CORRUPTION: &str = "checksum mismatch";

impl Cluster {
    /// Makes all user data of a store unreadable, whether the store is up or down. The records that
    /// it needs to start stay intact.
    pub fn corrupt(&mut self, store_id: u64) {
        self.corrupt_keys(store_id, b"", b"");
    }

    /// Makes a store's user data unreadable from `start` to `end`. Both keys have the format of
    /// region boundaries.
    pub fn corrupt_keys(&mut self, store_id: u64, start: &[u8], end: &[u8]) {
        let range = keys::data_range(start, end);
        for cf in Cf::DATA {
            self.corrupt_range(store_id, cf, &range);
        }
    }

    /// Makes a store's copy of a region's sessions unreadable. For region 1, makes the scheduler's
    /// state unreadable instead.
    pub fn corrupt_records(&mut self, store_id: u64, region_id: u64) {
        let range = match region_id {
            SYSTEM_REGION_ID => keys::system_range(),
            _ => keys::session_range(region_id),
        };
        self.corrupt_range(store_id, Cf::Raft, &range);
    }

    fn corrupt_range(&mut self, store_id: u64, cf: Cf, (start, end): &(Vec<u8>, Vec<u8>)) {
        self.store(store_id).engines.kv.corrupt(cf, start, end);
        self.has_corrupted = true;
    }

    pub(super) fn draw_corruption(&mut self, store_id: u64, rng: &mut ChaCha8Rng) {
        let region = self.regions.choose(rng).expect("there are regions").clone();
        match rng.random_range(0..4) {
            0 => self.corrupt(store_id),
            1 => self.corrupt_records(store_id, region.id),
            _ if region.id == SYSTEM_REGION_ID => self.corrupt_records(store_id, region.id),
            _ => self.corrupt_keys(store_id, &region.start_key, &region.end_key),
        }
    }

    /// Stops a corrupt store, undoes the corruption, and removes the record of the damage.
    pub(super) fn restore_files(&mut self, store_id: u64) {
        if !self.store(store_id).engines.kv.is_corrupt() {
            return;
        }
        if self.store(store_id).is_up() {
            self.crash_store(store_id, Crash::Kill);
        }
        let kv = &mut self.store_mut(store_id).engines.kv;
        *kv = kv.restored();
    }
}
