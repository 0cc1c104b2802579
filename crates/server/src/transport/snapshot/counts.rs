//! Per-region counts of the snapshots sent and received since startup, and the transfers in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use strata_diagnosis::pages::region::Transfer;

/// Maximum number of regions tracked. Beyond this, a region with no transfer in flight is evicted.
const REGIONS_MAX: usize = 65_536;

/// Counters of all regions.
#[derive(Default)]
pub(crate) struct SnapshotCounts {
    regions: Mutex<BTreeMap<u64, RegionSnapshots>>,
    /// Identifies the next transfer.
    next_number: AtomicU64,
}

/// Counters of one region.
#[derive(Clone, Default)]
pub struct RegionSnapshots {
    /// Snapshots that another store received completely.
    pub sent: u64,
    /// Snapshots that this store received completely.
    pub received: u64,
    /// Chunks sent, including those on interrupted streams.
    pub chunks_sent: u64,
    /// Transfers in flight, numbered in the order in which they started.
    pub in_flight: BTreeMap<u64, Transfer>,
}

impl SnapshotCounts {
    /// Registers a transfer, which counts as in flight until the returned guard is dropped.
    pub(crate) fn begin(
        self: &Arc<Self>,
        region_id: u64,
        outgoing: bool,
        store_id: u64,
        total_bytes: u64,
    ) -> InFlight {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let transfer = Transfer {
            direction: if outgoing { "to" } else { "from" }.to_owned(),
            store_id,
            total_bytes,
            ..Transfer::default()
        };
        self.change(region_id, |region| {
            region.in_flight.insert(number, transfer);
        });
        InFlight {
            counts: self.clone(),
            region_id,
            number,
            outgoing,
        }
    }

    /// Returns a region's counters, which are zero if nothing was sent or received.
    pub(crate) fn of_region(&self, region_id: u64) -> RegionSnapshots {
        self.regions
            .lock()
            .get(&region_id)
            .cloned()
            .unwrap_or_default()
    }

    fn change(&self, region_id: u64, change: impl FnOnce(&mut RegionSnapshots)) {
        let mut regions = self.regions.lock();
        if regions.len() >= REGIONS_MAX && !regions.contains_key(&region_id) {
            let idle = |(_, region): &(&u64, &RegionSnapshots)| region.in_flight.is_empty();
            let idle = regions.iter().find(idle).map(|(id, _)| *id);
            idle.map(|id| regions.remove(&id));
        }
        change(regions.entry(region_id).or_default());
    }
}

/// A guard that keeps a transfer listed as in flight.
pub(crate) struct InFlight {
    counts: Arc<SnapshotCounts>,
    region_id: u64,
    number: u64,
    outgoing: bool,
}

impl InFlight {
    /// Records how many bytes the receiver holds.
    pub(crate) fn set_held(&self, bytes: u64) {
        self.counts.change(self.region_id, |region| {
            if let Some(transfer) = region.in_flight.get_mut(&self.number) {
                transfer.held_bytes = bytes;
            }
        });
    }

    /// Counts a chunk as sent.
    pub(crate) fn on_chunk_sent(&self) {
        let count = |region: &mut RegionSnapshots| region.chunks_sent += 1;
        self.counts.change(self.region_id, count);
    }

    /// Records that the receiver has the complete snapshot.
    pub(crate) fn on_complete(&self) {
        self.counts.change(self.region_id, |region| {
            if self.outgoing {
                region.sent += 1;
            } else {
                region.received += 1;
            }
        });
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.counts.change(self.region_id, |region| {
            region.in_flight.remove(&self.number);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_kept_after_transfers_end() {
        let counts = Arc::new(SnapshotCounts::default());
        assert_eq!(counts.of_region(7).chunks_sent, 0);
        let out = counts.begin(7, true, 2, 100);
        out.on_chunk_sent();
        out.on_chunk_sent();
        out.set_held(60);
        let into = counts.begin(7, false, 3, 50);
        let found = counts.of_region(7);
        assert_eq!((found.sent, found.received, found.chunks_sent), (0, 0, 2));
        let transfers = (found.in_flight.values())
            .map(|it| (&*it.direction, it.store_id, it.held_bytes, it.total_bytes));
        assert_eq!(
            Vec::from_iter(transfers),
            [("to", 2, 60, 100), ("from", 3, 0, 50)]
        );
        out.on_complete();
        into.on_complete();
        drop((out, into));
        let found = counts.of_region(7);
        assert_eq!((found.sent, found.received, found.chunks_sent), (1, 1, 2));
        assert!(found.in_flight.is_empty());
    }

    #[test]
    fn idle_regions_are_evicted_beyond_the_limit() {
        let counts = Arc::new(SnapshotCounts::default());
        let busy = counts.begin(1, true, 2, 100);
        for region_id in 2..=REGIONS_MAX as u64 + 5 {
            counts.begin(region_id, true, 2, 100).on_complete();
        }
        assert!(counts.regions.lock().len() <= REGIONS_MAX);
        assert_eq!(
            counts.of_region(1).in_flight.len(),
            1,
            "the transfer is in flight"
        );
        drop(busy);
    }
}
