//! Collects the store's samples of accessed keys once a second, for load-based splits and balancing
//! and for the key heat map.
//!
//! The node's summary contains the reads and writes of the last complete period by key range, and
//! names any busy region that is not being split.

mod counts;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::stratapb::{self, KeyLoad, KeyRangeLoad};
use strata_raftstore::{KeySample, SAMPLED_EVERY, StoreHandle};
use strata_scheduler::BusyRegion;

pub(crate) use counts::{COUNT_MAX, KeyCounts, RangeCounts, thin, truncate_key};

use crate::cluster::Cluster;
use crate::pd::ReportQueue;

/// Length of the period over which reads and writes are aggregated.
pub(crate) const PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of ranges in a period's summary.
const RANGES_MAX: usize = 64;
/// Maximum number of ranges tracked during a period.
const RANGES_KEPT_MAX: usize = 4096;

/// Consumes the store's key samples and keeps the load statistics.
pub(crate) struct Load {
    store: StoreHandle,
    cluster: Arc<Cluster>,
    reports: Arc<ReportQueue>,
    /// Requests per second above which a region is too busy. 0 means no limit.
    requests_max: u64,
    known: Mutex<Periods>,
}

#[derive(Default)]
struct Periods {
    period: Period,
    last_period: KeyLoad,
}

impl Load {
    pub(crate) fn new(
        store: StoreHandle,
        cluster: Arc<Cluster>,
        reports: Arc<ReportQueue>,
        requests_max: u64,
    ) -> Self {
        Load {
            store,
            cluster,
            reports,
            requests_max,
            known: Mutex::default(),
        }
    }

    /// Returns the busy region that is not being split, if there is one, and the load by key range
    /// in the last complete period.
    pub(crate) fn summary(&self) -> (Option<stratapb::BusyRegion>, KeyLoad) {
        let hot_range = self.reports.splits.lock().hot_range().map(summarise);
        (hot_range, self.known.lock().last_period.clone())
    }

    /// Processes the samples since the last call. Called once a second.
    pub(crate) fn tick(&self) {
        let samples = self.store.metrics().key_samples.take();
        let keys = samples
            .iter()
            .map(|sample| (sample.region_id, SAMPLED_EVERY));
        self.reports.on_load(self.store.now(), keys);
        let mut known = self.known.lock();
        if let Some(load) = known.period.add(&samples) {
            known.last_period = load;
        }
        let led = |region_id| {
            let state = self.store.region_state(region_id)?;
            (state.leader?.store_id == self.cluster.store_id).then_some(state.region)
        };
        let v1 = self.cluster.decisions().known().v1();
        let splits = &self.reports.splits;
        splits
            .lock()
            .on_samples(&samples, self.requests_max, v1, led);
        self.reports.split_proposed.notify_one();
    }
}

fn summarise(region: &BusyRegion) -> stratapb::BusyRegion {
    stratapb::BusyRegion {
        region_id: region.region_id,
        share: region.share,
        requests_per_second: region.requests as f64,
        busiest_key: truncate_key(&region.busiest_key),
        busiest_share: region.busiest_share,
        needs_plain_keys: region.needs_plain_keys,
    }
}

/// The reads and writes of the current period.
#[derive(Debug, Default)]
struct Period {
    number: u64,
    ticks: u64,
    counts: KeyCounts,
}

impl Period {
    /// Adds one second's samples. If that completes the period, returns its reads and writes.
    fn add(&mut self, samples: &[KeySample]) -> Option<KeyLoad> {
        for sample in samples {
            let key = truncate_key(&sample.key);
            // Count the key in an existing range if one contains it. Earlier merges may have
            // created ranges of many keys.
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
        self.ticks += 1;
        if self.ticks < PERIOD.as_secs() {
            if self.counts.len() > RANGES_KEPT_MAX {
                self.counts = thin(std::mem::take(&mut self.counts), RANGES_KEPT_MAX / 2);
            }
            return None;
        }
        self.ticks = 0;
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
    fn period_aggregates_reads_and_writes_into_few_ranges() {
        let mut period = Period::default();
        let mut loads = Vec::new();
        for second in 0..65 {
            let samples = (0..2000).map(|place| KeySample {
                region_id: 7,
                key: format!("{}{place:04}{second}", "k".repeat(80)).into(),
                is_write: place % 4 == 0,
                is_first: true,
            });
            loads.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert_eq!(loads.len(), 2);
        assert_eq!(loads[1].period, 2);
        // All keys are equal once they are truncated for the summary.
        assert_eq!(loads[0].ranges.len(), 1);
        let range = &loads[0].ranges[0];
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
                is_first: true,
            });
            loads.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert!(loads[2].ranges.len() <= RANGES_MAX);
    }
}
