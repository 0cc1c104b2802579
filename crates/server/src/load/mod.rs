//! Passes the store's key samples to the control plane once a second, and keeps statistics of them.
//!
//! The node's summary has the reads and writes of the last whole period by key ranges, and names a busy region
//! that is not split.

mod counts;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::stratapb::{self, KeyLoad, KeyRangeLoad};
use strata_raftstore::{KeySample, SAMPLED_EVERY, StoreHandle};
use strata_scheduler::BusyRegion;

pub(crate) use counts::{COUNT_MAX, KeyCounts, RangeCounts, beginning, thin};

use crate::cluster::Cluster;
use crate::pd::ReportQueue;

/// Time over which reads and writes are counted together.
pub(crate) const PERIOD: Duration = Duration::from_secs(30);
/// Most ranges in the summary of a period.
const RANGES_MAX: usize = 64;
/// Most ranges that are kept until the period ends.
const RANGES_KEPT_MAX: usize = 4096;

/// See the module.
pub(crate) struct Load {
    store: StoreHandle,
    cluster: Arc<Cluster>,
    reports: Arc<ReportQueue>,
    /// Requests per second above which a region is too busy; 0: no limit.
    requests_max: u64,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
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

    /// The busy region that is not split, and the reads and writes of the last whole period.
    pub(crate) fn told(&self) -> (Option<stratapb::BusyRegion>, KeyLoad) {
        let hot_range = self.reports.splits.lock().hot_range().map(summarise);
        (hot_range, self.known.lock().last_period.clone())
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
        busiest_key: beginning(&region.busiest_key),
        busiest_share: region.busiest_share,
        needs_plain_keys: region.needs_plain_keys,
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
                is_first: true,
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
                is_first: true,
            });
            told.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert!(told[2].ranges.len() <= RANGES_MAX);
    }
}
