//! Publishes region clocks to the data engine, which removes expired raw values in the background.
//!
//! 1. The publisher collects each peer's region clock as of its applied index. If the data engine
//!    has no WAL, the publisher caps each clock at its last flushed value.
//! 2. Unless the clocks are already flushed, the publisher makes the data engine durable, so that
//!    no published clock can go backwards after a crash.
//! 3. The engine receives a function that maps an engine key to its region's clock, and starts
//!    using it once all older engine snapshots are closed.
//! 4. An idle region's clock does not advance, which can keep expired values on disk. The region's
//!    leader then proposes an entry whose only effect is to advance the clock.
//!
//! To save work, the clocks are collected again only after one of them has changed. A clock that is
//! known to be flushed is not read from the engine again.
//!
//! Invariant: the engine keeps every key that has no clock. A key has no clock if no region on this
//! store covers it, or if its region is installing a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strata_storage::{Cf, Engine, Error, ExpiredRange, keys, read_durable_apply_state};

use crate::local_regions::{LocalRegions, RegionsStamp, SYSTEM_REGION_ID};

/// Keeps the data engine's region clocks up to date.
#[derive(Debug, Default)]
pub struct ClockPublisher {
    published: Option<Arc<RegionClocks>>,
    /// The value of `LocalRegions::clocks_stamp` when `applied` was collected. A different value
    /// means that `applied` may be outdated.
    stamp: Option<RegionsStamp>,
    applied: Arc<RegionClocks>,
    /// A copy of `applied`. If the data engine has no WAL, each clock is capped at the value that
    /// was last flushed. Without the cap, publishing the clocks would need extra flushes, which
    /// would create small tables.
    durable: Arc<RegionClocks>,
    /// A region whose latest clock has not been flushed yet. A flush covers all regions, so polling
    /// this one region is enough to detect a flush. After detecting a flush, the publisher rereads
    /// the flushed clocks of all such regions.
    unflushed: Option<u64>,
}

impl ClockPublisher {
    /// Passes the region clocks to the engine if any clock has changed. Forces a flush only if a
    /// range in `expired` must be compacted and its region's clock is not flushed far enough for
    /// that.
    ///
    /// Returns the regions whose clocks must advance before their expired values can be removed.
    /// Only regions that this store leads are returned.
    ///
    /// # Errors
    /// An engine error, or `CorruptRecord`.
    pub fn publish(
        &mut self,
        kv: &impl Engine,
        local_regions: Arc<LocalRegions>,
        expired: &[ExpiredRange],
    ) -> Result<BTreeSet<u64>, Error> {
        self.refresh(kv, &local_regions)?;
        let (applied, durable) = (self.applied.clone(), self.durable.clone());
        let (mut behind, mut needs_flush) = (BTreeSet::new(), false);
        for expired in expired {
            // The range of an SST file that ends with a range tombstone may extend beyond all data
            // keys. If a bound is not a data key, treat that side as unbounded.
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
        let clocks = if needs_flush { applied } else { durable };
        if self
            .published
            .as_ref()
            .is_none_or(|older| !Arc::ptr_eq(older, &clocks) && clocks.differ_from(older))
        {
            if needs_flush || !kv.is_durable_by_flush() {
                kv.make_durable()?;
            }
            let clocks = clocks.clone();
            kv.publish_expiry_clocks(Arc::new(move |cf, key| clocks.clock_of(cf, key)));
        }
        self.published = Some(clocks);
        Ok(behind)
    }

    /// Brings `applied` and `durable` up to date.
    fn refresh(
        &mut self,
        kv: &impl Engine,
        local_regions: &Arc<LocalRegions>,
    ) -> Result<(), Error> {
        let stamp = Some(local_regions.clocks_stamp());
        let applied = match self.unflushed {
            _ if self.stamp != stamp => Arc::new(RegionClocks::collect(local_regions.clone())),
            Some(id) if flushed_clock(kv, id)? != self.durable.by_region.get(&id).copied() => {
                self.applied.clone()
            }
            _ => return Ok(()),
        };
        self.durable = match kv.is_durable_by_flush() {
            true => Arc::new(applied.flushed(kv, &self.durable)?),
            false => applied.clone(),
        };
        let mut clocks = applied.by_region.iter();
        let capped = clocks.find(|(id, clock_ms)| self.durable.by_region.get(id) != Some(clock_ms));
        self.unflushed = capped.map(|(id, _)| *id);
        (self.stamp, self.applied) = (stamp, applied);
        Ok(())
    }
}

fn flushed_clock(kv: &impl Engine, region_id: u64) -> Result<Option<u64>, Error> {
    Ok(read_durable_apply_state(kv, region_id)?.map(|state| state.region_clock_ms))
}

/// The clocks of all regions on a store at one point in time.
#[derive(Debug, Default)]
pub struct RegionClocks {
    local_regions: Arc<LocalRegions>,
    by_region: BTreeMap<u64, u64>,
}

impl RegionClocks {
    /// Collects the clocks that the peers have published.
    pub fn collect(local_regions: Arc<LocalRegions>) -> Self {
        let by_region = local_regions
            .iter()
            .filter(|entry| entry.region.id != SYSTEM_REGION_ID && !entry.view.is_installing())
            .filter_map(|entry| {
                let clock_ms = entry.view.numbers().clock_ms;
                // Check the region's epoch version after reading the clock. If the region was split
                // in the meantime, part of the range belongs to another region with its own clock.
                let is_whole = entry.view.range_version() == entry.region.range_version();
                is_whole.then_some((entry.region.id, clock_ms))
            })
            .collect();
        RegionClocks {
            local_regions,
            by_region,
        }
    }

    /// Caps each clock at the value in the region's flushed apply state. `known` caches clocks that
    /// are already flushed. If a region's current clock is in `known`, its apply state is not read.
    fn flushed(&self, kv: &impl Engine, known: &RegionClocks) -> Result<Self, Error> {
        let mut by_region = Vec::new();
        for (&region_id, &clock_ms) in &self.by_region {
            let flushed_ms = match known.by_region.get(&region_id) == Some(&clock_ms) {
                true => Some(clock_ms),
                false => flushed_clock(kv, region_id)?,
            };
            by_region.extend(flushed_ms.map(|flushed_ms| (region_id, clock_ms.min(flushed_ms))));
        }
        Ok(RegionClocks {
            local_regions: self.local_regions.clone(),
            by_region: by_region.into_iter().collect(),
        })
    }

    /// Returns whether any clock has changed since `older`.
    pub fn differ_from(&self, older: &RegionClocks) -> bool {
        self.by_region != older.by_region
    }

    /// Returns the clock of the region that covers `engine_key`, or `None` if the engine must keep
    /// the key. Keys outside the raw column families are always kept.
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
    fn clocks_are_capped_at_their_flushed_values() {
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
        // Region 2's flushed clock is behind its published clock, and region 3's is ahead.
        write(2, 100, Durability::Unsynced);
        write(3, 300, Durability::Synced);
        write(2, 150, Durability::Unsynced);
        // Region 4 has not been flushed at all.
        write(4, 100, Durability::Unsynced);
        let clocks = RegionClocks {
            local_regions: Arc::default(),
            by_region: [(2, 150), (3, 250), (4, 100)].into(),
        };
        let flushed = clocks.flushed(&kv, &RegionClocks::default()).unwrap();
        assert_eq!(flushed.by_region, [(2, 100), (3, 250)].into());
        // A clock that is known to be flushed is not read from the engine again. Region 3's clock
        // is therefore returned even though this engine is empty.
        let again = clocks.flushed(&MemEngine::new(EngineKind::Kv), &flushed);
        assert_eq!(again.unwrap().by_region, [(3, 250)].into());
    }
}
