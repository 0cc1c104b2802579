//! Region clocks for the kv engine, which removes expired raw values in the background.
//!
//! Collect   Takes the clocks that the peers have published, which are those of applied entries. If the
//!           engine flushes by itself, takes those in its tables.
//! Sync      The kv engine is made durable, unless the clocks were read from tables. So no clock
//!           can go back after a crash.
//! Publish   The engine gets a function from engine key to clock. It uses it once all older snapshots are
//!           closed.
//! Advance   The clock of an idle region stands still. If that keeps expired values on disk, its leader
//!           proposes a clock entry.
//!
//! Invariant: a key has no clock, and is kept, if no region of this store covers it, or if its region is
//! installing a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strata_storage::{Cf, Engine, Error, ExpiredRange, keys, read_durable_apply_state};

use crate::local_regions::{LocalRegions, SYSTEM_REGION_ID, range_version};

/// Keeps the kv engine's region clocks current.
#[derive(Debug, Default)]
pub struct ClockPublisher {
    published: Option<Arc<RegionClocks>>,
}

impl ClockPublisher {
    /// Publishes the clocks if one has moved. The engine is flushed for that only if a compaction of
    /// `expired` waits for it. Returns the regions that are led here and need a clock entry.
    ///
    /// # Errors
    /// Errors of the engine, `CorruptRecord`.
    pub fn publish(
        &mut self,
        kv: &impl Engine,
        local_regions: Arc<LocalRegions>,
        expired: &[ExpiredRange],
    ) -> Result<BTreeSet<u64>, Error> {
        let applied = RegionClocks::collect(local_regions.clone());
        let durable = RegionClocks::collect_durable(local_regions.clone(), kv)?;
        let (mut behind, mut needs_flush) = (BTreeSet::new(), false);
        for expired in expired {
            // A table may end beyond all data keys, with the end of a range tombstone.
            let bound = |key| keys::parse_data_key(key).unwrap_or_default();
            for entry in
                local_regions.between(bound(&expired.range.start), bound(&expired.range.end))
            {
                let id = entry.region.id;
                let [applied, durable] =
                    [&applied, &durable].map(|c| c.by_region.get(&id).copied());
                let needed = Some(expired.expired_at_ms);
                if applied < needed && entry.leads() {
                    behind.insert(id);
                }
                needs_flush |= expired.is_due && durable < applied.min(needed);
            }
        }
        let clocks = Arc::new(if needs_flush { applied } else { durable });
        if self
            .published
            .as_ref()
            .is_none_or(|older| clocks.differ_from(older))
        {
            if needs_flush || !kv.is_durable_by_flush() {
                kv.make_durable()?;
            }
            self.published = Some(clocks.clone());
            kv.publish_expiry_clocks(Arc::new(move |cf, key| clocks.clock_of(cf, key)));
        }
        Ok(behind)
    }
}

/// The clocks of all regions of a store at one moment.
#[derive(Debug)]
pub struct RegionClocks {
    local_regions: Arc<LocalRegions>,
    by_region: BTreeMap<u64, u64>,
}

impl RegionClocks {
    /// Takes the clocks that the peers have published.
    pub fn collect(local_regions: Arc<LocalRegions>) -> Self {
        let by_region = local_regions
            .iter()
            .filter(|entry| entry.region.id != SYSTEM_REGION_ID && !entry.view.is_installing())
            .filter_map(|entry| {
                let clock_ms = entry.view.numbers().clock_ms;
                // Read after the clock: if the region was split meanwhile, another region with a clock of
                // its own has a part of the range.
                let is_whole = entry.view.range_version() == range_version(&entry.region);
                is_whole.then_some((entry.region.id, clock_ms))
            })
            .collect();
        RegionClocks {
            local_regions,
            by_region,
        }
    }

    /// As [`RegionClocks::collect`], but if the kv engine flushes by itself, no clock is later than the
    /// flushed one. A flush for the clocks would make small tables, and values in memory are not compacted
    /// anyway.
    ///
    /// # Errors
    /// Errors of the engine, `CorruptRecord`.
    pub fn collect_durable(
        local_regions: Arc<LocalRegions>,
        kv: &impl Engine,
    ) -> Result<Self, Error> {
        let clocks = Self::collect(local_regions);
        match kv.is_durable_by_flush() {
            true => clocks.into_flushed(kv),
            false => Ok(clocks),
        }
    }

    /// Limits each clock to that of the region's flushed apply state.
    fn into_flushed(mut self, kv: &impl Engine) -> Result<Self, Error> {
        let mut flushed = BTreeMap::new();
        for (region_id, clock_ms) in self.by_region {
            if let Some(state) = read_durable_apply_state(kv, region_id)? {
                flushed.insert(region_id, clock_ms.min(state.region_clock_ms));
            }
        }
        self.by_region = flushed;
        Ok(self)
    }

    /// True if a clock has moved since `older`.
    pub fn differ_from(&self, older: &RegionClocks) -> bool {
        self.by_region != older.by_region
    }

    /// The clock of the region that covers an engine key of a raw column family; `None`: keep the key.
    pub fn clock_of(&self, cf: Cf, engine_key: &[u8]) -> Option<u64> {
        if !matches!(cf, Cf::Raw | Cf::Raw2) {
            return None;
        }
        let region = &self
            .local_regions
            .covering(keys::parse_data_key(engine_key)?)?
            .region;
        self.by_region.get(&region.id).copied()
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::RaftApplyState;
    use strata_storage::{Durability, EngineKind, MemEngine, WriteBatch, write_apply_state};

    use super::*;

    #[test]
    fn clocks_are_no_further_than_what_was_flushed() {
        let kv = MemEngine::new(EngineKind::Kv);
        let write = |region_id, region_clock_ms, durability| {
            let state = RaftApplyState {
                region_clock_ms,
                ..RaftApplyState::default()
            };
            let mut batch = WriteBatch::new();
            write_apply_state(&mut batch, region_id, &state);
            kv.write(&batch, durability).unwrap();
        };
        // Flushed behind what was published, and ahead of it.
        write(2, 100, Durability::Unsynced);
        write(3, 300, Durability::Synced);
        write(2, 150, Durability::Unsynced);
        // Not flushed at all.
        write(4, 100, Durability::Unsynced);
        let clocks = RegionClocks {
            local_regions: Arc::default(),
            by_region: [(2, 150), (3, 250), (4, 100)].into(),
        };
        let flushed = clocks.into_flushed(&kv).unwrap();
        assert_eq!(flushed.by_region, [(2, 100), (3, 250)].into());
    }
}
