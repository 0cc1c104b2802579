//! Aggregates the store's samples of accessed keys for the key heat map.
//!
//! The node's summary contains the reads and writes of the last complete period, by key range. The
//! summary also names a region that is busy but is not being split.

mod counts;

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::stratapb::{self, KeyLoad, KeyRangeLoad};
use strata_raftstore::{KeySample, SAMPLED_EVERY};
use strata_scheduler::BusyRegion;

pub use counts::{KeyCounts, RangeCounts, thin, truncate_key};

/// Length of the period over which reads and writes are aggregated.
pub const PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of ranges in a period's summary.
const RANGES_MAX: usize = 64;
/// Maximum number of ranges tracked during a period.
const RANGES_KEPT_MAX: usize = 4096;

/// The reads and writes by key range.
#[derive(Default)]
pub struct Load {
    period: Mutex<Period>,
    last_period: Mutex<KeyLoad>,
}

impl Load {
    /// Returns the load in the last complete period.
    pub fn last_period(&self) -> KeyLoad {
        self.last_period.lock().clone()
    }

    /// Adds one second's samples.
    pub(crate) fn add(&self, samples: &[KeySample]) {
        if let Some(load) = self.period.lock().add(samples) {
            *self.last_period.lock() = load;
        }
    }
}

/// Converts a busy region to its form in a node's summary.
pub fn summarise(region: BusyRegion) -> stratapb::BusyRegion {
    stratapb::BusyRegion {
        region_id: region.region_id,
        share: region.share,
        requests_per_second: region.requests as f64,
        busiest_key: truncate_key(&region.busiest_key),
        busiest_share: region.busiest_share,
        needs_plain_keys: region.needs_plain_keys,
    }
}

/// `strata up` reads a key at each end of the key space, to check that the cluster works. A store
/// always samples its first key, so each would appear as an application for an hour.
fn is_probe(key: &[u8]) -> bool {
    const NAME: &[u8] = b"strata-up-probe-";
    key.windows(NAME.len()).any(|part| part == NAME)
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
        for sample in samples.iter().filter(|sample| !is_probe(&sample.key)) {
            let key = truncate_key(&sample.key);
            // If an existing range contains the key, count the key in that range. A range can hold
            // many keys as a result of earlier merges.
            let before = self.counts.range_mut(..=key.clone()).next_back();
            let range = match before {
                Some((_, range)) if key <= range.last => range,
                _ => {
                    let range = RangeCounts::new(key.clone(), Some(sample.space));
                    self.counts.entry(key).or_insert(range)
                }
            };
            range.include(Some(sample.space));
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
            space: range.space.map(|space| space as i32),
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
    use super::*;
    use strata_diagnosis::key_names::KEY_BYTES_MAX;
    use strata_keys::Space;

    #[test]
    fn probes_are_not_counted_but_other_binary_keys_are() {
        let samples = ["\0strata-up-probe-7", "\0user"].map(|key| KeySample {
            space: Space::RawV1,
            region_id: 2,
            key: key.into(),
            is_write: true,
            is_first: true,
        });
        let mut period = Period::default();
        period.add(&samples);
        assert_eq!(Vec::from_iter(period.counts.into_keys()), ["\0user"]);
    }

    #[test]
    fn period_aggregates_reads_and_writes_into_few_ranges() {
        let mut period = Period::default();
        let mut loads = Vec::new();
        for second in 0..65 {
            let samples = (0..2000).map(|place| KeySample {
                space: Space::RawV1,
                region_id: 7,
                key: format!("{}{place:04}{second}", "k".repeat(80)).into(),
                is_write: place % 4 == 0,
                is_first: true,
            });
            loads.extend(period.add(&samples.collect::<Vec<_>>()));
        }
        assert_eq!(loads.len(), 2);
        assert_eq!(loads[1].period, 2);
        // Truncation for the summary makes all these keys identical, so they form a single range.
        assert_eq!(loads[0].ranges.len(), 1);
        let range = &loads[0].ranges[0];
        assert_eq!(range.space(), stratapb::FeedSpace::RawV1);
        assert_eq!(range.first_key.len(), KEY_BYTES_MAX);
        let seconds = PERIOD.as_secs();
        let (reads, writes) = (1500 * seconds, 500 * seconds);
        assert_eq!(
            (range.reads, range.writes),
            (reads * SAMPLED_EVERY, writes * SAMPLED_EVERY)
        );
        for second in 0..30 {
            let samples = (0..2000).map(|place| KeySample {
                space: Space::RawV1,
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
