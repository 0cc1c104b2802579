//! Keeps recent samples of the keys that clients access, from which the rates of any scope follow.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use strata_access::scope_ranges;
use strata_keys::EncodedKey;
use strata_proto::stratapb::{UsageFigures, UsageScope};
use strata_raftstore::{KeySample, SAMPLED_EVERY};

/// Rates are averages over this many seconds.
const SECONDS: usize = 20;
/// Maximum number of samples that are kept for each second.
const SAMPLES_MAX: usize = 64;

#[derive(Clone)]
struct Sample {
    /// Whether the key belongs to API v2, and the key as clients send it.
    key: (bool, Bytes),
    region_id: u64,
    is_write: bool,
    /// The number of accesses that the sample stands for.
    weight: u64,
}

/// The samples of the last seconds, oldest first.
#[derive(Default)]
pub(crate) struct Rates {
    seconds: VecDeque<Vec<Sample>>,
    ticks: usize,
}

impl Rates {
    /// Adds the samples of one second.
    pub(crate) fn add(&mut self, samples: &[KeySample]) {
        self.ticks += 1;
        let groups = samples.chunks(samples.len().div_ceil(SAMPLES_MAX).max(1));
        let kept = groups.enumerate().map(|(position, group)| {
            // Vary the choice, because requests often repeat in cycles.
            let sample = &group[(self.ticks + position) % group.len()];
            Sample {
                key: (sample.space.is_api_v2(), plain_key(sample)),
                region_id: sample.region_id,
                is_write: sample.is_write,
                weight: SAMPLED_EVERY * group.len() as u64,
            }
        });
        self.seconds.push_back(kept.collect());
        if self.seconds.len() > SECONDS {
            self.seconds.pop_front();
        }
    }

    pub(super) fn sorted(&self) -> SortedRates {
        let mut samples = Vec::from_iter(self.seconds.iter().flatten().cloned());
        samples.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        SortedRates {
            samples,
            seconds: self.seconds.len().max(1) as u64,
        }
    }
}

fn plain_key(sample: &KeySample) -> Bytes {
    let plain = EncodedKey::new(sample.space, &sample.key).decode();
    Bytes::copy_from_slice(plain.expect("this store encoded the sample").as_ref())
}

/// The samples in key order.
pub(super) struct SortedRates {
    samples: Vec<Sample>,
    seconds: u64,
}

impl SortedRates {
    pub(super) fn total(&self) -> UsageFigures {
        self.of(&self.samples)
    }

    pub(super) fn of_scope(&self, scope: &UsageScope) -> UsageFigures {
        let is_api_v2 = scope.keyspace_id.is_some();
        let mut firsts = scope_ranges(scope)
            .map(|(start, _)| (is_api_v2, start))
            .to_vec();
        firsts.dedup();
        self.of(firsts.iter().flat_map(|first| {
            let rest = &self.samples[self.samples.partition_point(|one| one.key < *first)..];
            rest.iter()
                .take_while(move |one| one.key.0 == is_api_v2 && one.key.1.starts_with(&first.1))
        }))
    }

    pub(super) fn of_regions(&self) -> BTreeMap<u64, UsageFigures> {
        let mut samples = Vec::from_iter(&self.samples);
        samples.sort_unstable_by_key(|one| one.region_id);
        let regions = samples.chunk_by(|one, next| one.region_id == next.region_id);
        regions
            .map(|samples| (samples[0].region_id, self.of(samples.iter().copied())))
            .collect()
    }

    fn of<'a>(&self, samples: impl IntoIterator<Item = &'a Sample>) -> UsageFigures {
        let mut counts = [0; 2];
        for sample in samples {
            counts[usize::from(sample.is_write)] += sample.weight;
        }
        UsageFigures {
            reads_per_second: counts[0] / self.seconds,
            writes_per_second: counts[1] / self.seconds,
            ..UsageFigures::default()
        }
    }
}
