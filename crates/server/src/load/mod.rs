//! The load of this node by keys: turns key samples of the store into splits, reports and statistics.
//!
//! The samples are processed once a second. A region that is busier than all others together is split if a
//! split can spread its load; if not, the summary of the node names it. The summary also has the reads and
//! writes of the last whole period by key ranges.

mod counts;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::stratapb::{self, KeyLoad, KeyRangeLoad};
use strata_raftstore::{
    BusyRegion, BusyRegions, KeySample, ReportSink, SAMPLED_EVERY, SplitCause, SplitProposal,
    StoreHandle,
};

pub(crate) use counts::{COUNT_MAX, KeyCounts, RangeCounts, beginning, thin};

use crate::pd::ReportQueue;

/// Seconds for which a busy region that no split helps stays in the summary. After a quiet second it takes
/// ten to find it again.
const HOT_RANGE_LOOKS: u64 = 20;
/// Time over which reads and writes are counted together.
pub(crate) const PERIOD: Duration = Duration::from_secs(30);
/// Most ranges in the summary of a period.
const RANGES_MAX: usize = 64;
/// Most ranges that are kept until the period ends.
const RANGES_KEPT_MAX: usize = 4096;

/// See the module.
pub(crate) struct Load {
    store: StoreHandle,
    store_id: u64,
    reports: Arc<ReportQueue>,
    /// Keys a second from which on a region is too busy; 0: no limit.
    keys_max: u64,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    busy: BusyRegions,
    period: Period,
    /// The busy region that no split helps, and for how many seconds the summary still names it.
    hot_range: Option<(stratapb::BusyRegion, u64)>,
    last_period: KeyLoad,
}

impl Load {
    pub(crate) fn new(
        store: StoreHandle,
        store_id: u64,
        reports: Arc<ReportQueue>,
        keys_max: u64,
    ) -> Self {
        Load {
            store,
            store_id,
            reports,
            keys_max,
            known: Mutex::default(),
        }
    }

    /// The busy region that no split helps, and the reads and writes of the last whole period.
    pub(crate) fn told(&self) -> (Option<stratapb::BusyRegion>, KeyLoad) {
        let known = self.known.lock();
        let hot_range = known.hot_range.as_ref().map(|(region, _)| region.clone());
        (hot_range, known.last_period.clone())
    }

    /// Processes the samples since the last call. Called once a second.
    pub(crate) fn look(&self) {
        let samples = self.store.metrics().key_samples.take();
        let keys = samples
            .iter()
            .map(|sample| (sample.region_id, SAMPLED_EVERY));
        self.reports.on_load(self.store.now(), keys);
        let mut known = self.known.lock();
        if let Some(load) = known.period.add(&samples) {
            known.last_period = load;
        }
        if self.reports.take_busy_splits() > 0 {
            known.busy.was_cut();
        }
        let found = match self.keys_max {
            0 => None,
            _ => known.busy.look(samples, self.keys_max),
        };
        // Followers serve reads, too, but only the leader's store splits the region.
        let led = |region: &BusyRegion| {
            let state = self.store.region_state(region.region_id)?;
            let leader = state.leader.as_ref()?;
            (leader.store_id == self.store_id).then_some(state.region)
        };
        match found.and_then(|found| Some((led(&found)?, found))) {
            Some((_, found)) if found.cuts.is_empty() => {
                known.hot_range = Some((told(&found), HOT_RANGE_LOOKS));
            }
            Some((region, found)) => self.reports.request_split(SplitProposal {
                region_id: region.id,
                epoch: region.region_epoch,
                keys: found.cuts,
                cause: SplitCause::Load,
            }),
            None => {
                let left = known.hot_range.take();
                let left = left.filter(|(_, looks)| *looks > 1);
                known.hot_range = left.map(|(region, looks)| (region, looks - 1));
            }
        }
    }
}

/// A busy region as the summary has it.
fn told(region: &BusyRegion) -> stratapb::BusyRegion {
    stratapb::BusyRegion {
        region_id: region.region_id,
        share: region.share,
        keys_per_second: region.keys as f64,
        busiest_key: beginning(&region.busiest_key),
        busiest_share: region.busiest_share,
    }
}

/// The reads and writes of a period that has not ended.
#[derive(Debug, Default)]
struct Period {
    number: u64,
    looks: u64,
    counts: KeyCounts,
}

impl Period {
    /// Adds the samples of one second. Returns the reads and writes of the period if that has ended.
    fn add(&mut self, samples: &[KeySample]) -> Option<KeyLoad> {
        for sample in samples {
            let key = beginning(&sample.key);
            // Ranges may have been merged already, and the key may lie in one of them.
            let before = self.counts.range_mut(..=key.clone()).next_back();
            let range = match before {
                Some((_, range)) if key <= range.last => range,
                _ => {
                    let range = RangeCounts::new(key.clone());
                    self.counts.entry(key).or_insert(range)
                }
            };
            range.counts[usize::from(sample.is_write)] += SAMPLED_EVERY;
        }
        self.looks += 1;
        if self.looks < PERIOD.as_secs() {
            if self.counts.len() > RANGES_KEPT_MAX {
                self.counts = thin(std::mem::take(&mut self.counts), RANGES_KEPT_MAX / 2);
            }
            return None;
        }
        self.looks = 0;
        self.number += 1;
        let counts = thin(std::mem::take(&mut self.counts), RANGES_MAX);
        let range = |(first_key, range): (Bytes, RangeCounts)| KeyRangeLoad {
            first_key,
            last_key: range.last,
            reads: range.counts[0],
            writes: range.counts[1],
        };
        Some(KeyLoad {
            period: self.number,
            ranges: counts.into_iter().map(range).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::counts::KEY_BYTES_MAX;
    use super::*;

    #[test]
    fn period_tells_what_was_read_and_written_in_a_few_ranges() {
        let mut period = Period::default();
        let mut told = Vec::new();
        for second in 0..65 {
            let samples = (0..2000).map(|place| KeySample {
                region_id: 7,
                key: format!("{}{place:04}{second}", "k".repeat(80)).into(),
                is_write: place % 4 == 0,
            });
            told.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert_eq!(told.len(), 2);
        assert_eq!(told[1].period, 2);
        // All keys begin alike, further than is told.
        assert_eq!(told[0].ranges.len(), 1);
        let range = &told[0].ranges[0];
        assert_eq!(range.first_key.len(), KEY_BYTES_MAX);
        let seconds = PERIOD.as_secs();
        let (reads, writes) = (1500 * seconds, 500 * seconds);
        assert_eq!(
            (range.reads, range.writes),
            (reads * SAMPLED_EVERY, writes * SAMPLED_EVERY)
        );
        for second in 0..30 {
            let samples = (0..2000).map(|place| KeySample {
                region_id: 7,
                key: format!("{place:04}{second}").into(),
                is_write: false,
            });
            told.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert!(told[2].ranges.len() <= RANGES_MAX);
    }
}
