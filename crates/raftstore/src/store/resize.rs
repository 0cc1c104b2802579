//! Finds regions whose files have shrunk or grown, so that their leaders can measure them again.
//!
//! A measurement counts only files, which change without any write: a flush adds earlier writes, and
//! a compaction drops expired and deleted values. So whenever the total size of the store's data
//! changes, a pass over the regions starts. The pass compares each region's last measured size with
//! the engine's current estimate. No pass runs on an idle store.

use std::mem;

use bytes::Bytes;
use strata_storage::{Engine, EngineError, keys};

use crate::admin::split::bytes_between;
use crate::local_regions::LocalRegions;

/// Maximum number of regions whose size is estimated in one round.
const REGIONS_MAX: usize = 1024;
/// A region is measured again once it has shrunk by more than 1/`LOST_PART` of its size.
const LOST_PART: u64 = 8;

/// The state of the search for resized regions, which is kept from one round to the next.
#[derive(Debug, Default)]
pub(crate) struct ResizeSearch {
    /// The total size of the store's data, as measured in the previous round.
    store_bytes: u64,
    /// Whether `store_bytes` has changed since the most recent pass started.
    has_changed: bool,
    /// The key at which the current pass continues.
    resume_at: Option<Bytes>,
}

impl ResizeSearch {
    /// Returns the regions that this store leads, and that have grown by `small_bytes` since they were
    /// last measured, or have shrunk from at least that size.
    pub(crate) fn round(
        &mut self,
        kv: &impl Engine,
        regions: &LocalRegions,
        small_bytes: u64,
    ) -> Result<Vec<u64>, EngineError> {
        let estimate = |start: &[u8], end: &[u8]| {
            let (start, end) = keys::data_range(start, end);
            bytes_between(kv, &start, &end)
        };
        // After detecting a size change, wait one round before scanning the regions. A leader may
        // have been measuring a region during the compaction. The delay gives that leader time to
        // publish its measurement.
        if self.resume_at.is_none() && mem::take(&mut self.has_changed) {
            self.resume_at = Some(Bytes::new());
        }
        let store_bytes = estimate(b"", b"")?;
        self.has_changed |= mem::replace(&mut self.store_bytes, store_bytes) != store_bytes;
        let Some(start) = self.resume_at.clone() else {
            return Ok(Vec::new());
        };
        let led = regions.between(&start, b"").filter(|entry| entry.leads());
        let mut sizes = led.map(|entry| (&entry.region, entry.view.numbers().size_bytes));
        let mut resized = Vec::new();
        for (region, measured) in sizes.by_ref().take(REGIONS_MAX) {
            let bytes = estimate(&region.start_key, &region.end_key)?;
            let has_shrunk =
                measured >= small_bytes && bytes < small_bytes.max(measured - measured / LOST_PART);
            if has_shrunk || (small_bytes > 0 && bytes.saturating_sub(measured) >= small_bytes) {
                resized.push(region.id);
            }
        }
        self.resume_at = sizes.next().map(|(region, _)| region.start_key.clone());
        Ok(resized)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use strata_proto::metapb::{Peer, Region};
    use strata_storage::{Cf, Durability, EngineKind, MemEngine, WriteBatch};

    use super::*;
    use crate::local_regions::{LocalRegion, PeerNumbers, PeerView};

    const BYTES: u64 = 1000;

    fn start_key(id: u64) -> Bytes {
        format!("{id:08}").into()
    }

    /// Returns a region whose peer on this store has ID 1.
    fn region(id: u64, leader: u64, size_bytes: u64) -> LocalRegion {
        let peer = Peer {
            id: 1,
            ..Peer::default()
        };
        let view = PeerView::default();
        let numbers = PeerNumbers {
            leader,
            size_bytes,
            ..PeerNumbers::default()
        };
        view.publish(&numbers, None, Duration::ZERO);
        LocalRegion {
            region: Arc::new(Region {
                id,
                start_key: start_key(id),
                end_key: start_key(id + 1),
                peers: vec![peer],
                ..Region::default()
            }),
            peer,
            shard: 0,
            view: Arc::new(view),
            split_off: Arc::default(),
        }
    }

    /// Writes one value of length `bytes` to each region in `ids`, replacing the previous value.
    fn resize(kv: &MemEngine, ids: impl IntoIterator<Item = u64>, bytes: u64) {
        let mut batch = WriteBatch::new();
        for id in ids {
            let value = vec![0; bytes as usize];
            batch.put(Cf::Raw, keys::data_key(&start_key(id)), value);
        }
        kv.write(&batch, Durability::Unsynced).unwrap();
    }

    #[test]
    fn leader_store_reports_a_region_once_after_it_shrinks_or_grows() {
        let kv = MemEngine::new(EngineKind::Kv);
        let (becomes_small, stays, follows, is_small, halves) = (2, 3, 4, 5, 6);
        let regions = vec![
            region(becomes_small, 1, BYTES),
            region(stays, 1, BYTES),
            region(follows, 9, BYTES),
            region(is_small, 1, BYTES - 1),
            region(halves, 1, 4 * BYTES),
        ];
        let (regions, mut search) = (LocalRegions::new(1, regions), ResizeSearch::default());
        let mut three_rounds = || [(); 3].map(|()| search.round(&kv, &regions, BYTES).unwrap());
        resize(&kv, 2..6, BYTES);
        resize(&kv, [halves], 4 * BYTES);
        assert!(three_rounds().iter().all(Vec::is_empty));
        resize(&kv, [becomes_small, follows, is_small], BYTES - 50);
        resize(&kv, [halves], 2 * BYTES);
        assert_eq!(
            three_rounds(),
            [vec![], vec![becomes_small, halves], vec![]]
        );
        resize(&kv, [follows, is_small], 2 * BYTES);
        assert_eq!(three_rounds()[1], [becomes_small, is_small, halves]);
    }

    #[test]
    fn search_of_many_regions_takes_several_rounds_and_skips_no_region() {
        let kv = MemEngine::new(EngineKind::Kv);
        let ids = 2..REGIONS_MAX as u64 + 12;
        let regions = ids.clone().map(|id| region(id, 1, BYTES)).collect();
        let (regions, mut search) = (LocalRegions::new(1, regions), ResizeSearch::default());
        resize(&kv, [2], 1);
        let found = [(); 4].map(|()| search.round(&kv, &regions, BYTES).unwrap());
        assert_eq!(found.each_ref().map(Vec::len), [0, REGIONS_MAX, 10, 0]);
        assert_eq!(found.concat(), Vec::from_iter(ids));
    }
}
