//! Splits regions while the clients are running.
//!
//! * A region is split only between the key groups that clients use, so every operation still
//!   touches only one region.
//! * The simulator learns the new ranges from the first replica that applies the split. Clients
//!   keep their cached routes until a store refuses them.
//! * For some time after each split, two checks run after every step of a store. The store's
//!   regions must not overlap. Across the cluster, peers of two different regions must never both
//!   be able to serve a lease read of the same key.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::Region;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_storage::WriteBatch;
use strata_storage::snapshot::overlaps;

use crate::checks::observers::regions_written;
use crate::checks::violation::Violation;
use crate::cluster::Cluster;

/// A byte that is appended to the last key of a key group. The result is a split key between that
/// group and the next.
const AFTER_GROUP: u8 = 0xff;
/// How long ranges are checked after a split or merge.
const RANGE_CHECK_TIME: Duration = Duration::from_secs(10);

impl Cluster {
    /// Picks a region that clients use, and asks its leader to split it at random keys.
    pub(crate) fn draw_split(&mut self, rng: &mut ChaCha8Rng) {
        let ends: Vec<&Bytes> = self.group_ends.iter().collect();
        if ends.is_empty() {
            return;
        }
        let end = ends[rng.random_range(0..ends.len())].clone();
        let mut cuts: Vec<Bytes> = (0..rng.random_range(1..=3))
            .map(|_| {
                [&end[..], &[AFTER_GROUP, rng.random(), rng.random()]]
                    .concat()
                    .into()
            })
            .collect();
        cuts.sort();
        cuts.dedup();
        let region_id = self.region_of(&end).id;
        self.split_for_fault(region_id, &cuts);
    }

    /// Updates the simulator's copy of the region ranges. `batch` was written to a data engine, and
    /// may create or change regions.
    pub(crate) fn learn_regions(&mut self, batch: &WriteBatch) {
        let version = |region: &Region| region.region_epoch.unwrap_or_default().version;
        for region in regions_written(batch) {
            let known = self.regions.iter_mut().find(|known| known.id == region.id);
            match known {
                Some(known) if version(known) >= version(&region) => {}
                Some(known) => {
                    let before = std::mem::replace(known, region.clone());
                    self.counters.splits += u64::from(region.start_key > before.start_key);
                    self.check_ranges_until = self.queue.now() + RANGE_CHECK_TIME;
                    self.on_range_changed(&before, &region);
                }
                None if self.merges.absorbed.contains_key(&region.id) => {}
                None => self.regions.push(region),
            }
        }
    }

    /// Checks that regions do not overlap after a store's step. The check runs only for a limited
    /// time after each split or merge.
    pub(crate) fn check_ranges(&mut self, id: u64) {
        if self.queue.now() >= self.check_ranges_until {
            return;
        }
        let found = [self.shared_keys_of(id), self.keys_served_twice()];
        self.checker.report_all(found.into_iter().flatten());
    }

    fn shared_keys_of(&self, store_id: u64) -> Option<Violation> {
        let core = self.store(store_id).core.as_ref()?;
        let local_regions = core.local_regions().load();
        let regions = Vec::from_iter(local_regions.iter().map(|entry| &*entry.region));
        let (first, second) = first_overlap(&regions)?;
        Some(Violation::RangesOverlap {
            store_id,
            first: regions[first].id,
            second: regions[second].id,
        })
    }

    fn keys_served_twice(&self) -> Option<Violation> {
        let now = self.queue.now();
        let mut serving = Vec::new();
        for (id, store) in &self.stores {
            let Some(core) = store.core.as_ref().filter(|_| store.paused_until <= now) else {
                continue;
            };
            let local = store.clock.now(now).monotonic;
            for entry in core.local_regions().load().iter() {
                let view = &entry.view;
                let serves =
                    entry.leads() && view.holds_lease(local) && view.is_applied_to_commit();
                let version = entry.region.region_epoch.unwrap_or_default().version;
                if serves && !view.is_frozen() && view.range_version() == version {
                    serving.push((*id, entry.region.clone()));
                }
            }
        }
        let regions: Vec<_> = serving.iter().map(|(_, region)| &**region).collect();
        let (first, second) = first_overlap(&regions)?;
        let named = |at: usize| (serving[at].0, serving[at].1.id);
        Some(Violation::ServedTwice {
            first: named(first),
            second: named(second),
        })
    }
}

/// Returns the indexes in `regions` of two different regions that overlap, if any.
pub(crate) fn first_overlap(regions: &[&Region]) -> Option<(usize, usize)> {
    let mut order: Vec<usize> = (0..regions.len())
        .filter(|at| regions[*at].id != SYSTEM_REGION_ID)
        .collect();
    order.sort_by(|one, other| regions[*one].start_key.cmp(&regions[*other].start_key));
    let pairs = order.windows(2).map(|pair| (pair[0], pair[1]));
    let mut sharing = pairs.filter(|(one, other)| {
        let (one, other) = (&regions[*one], &regions[*other]);
        // Nearly all neighbours are adjacent, which is much cheaper to check.
        let are_adjacent = !one.end_key.is_empty() && one.end_key == other.start_key;
        one.id != other.id && !are_adjacent && overlaps(one, other)
    });
    sharing.next()
}
