//! A sample of the expiry times in a span of raw values, weighted by bytes.

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::live_spans::LiveSpan;
use crate::raw_value;

/// Number of expiry times in a sample.
const SLOTS: usize = 32;

/// Sampled expiry times of the values in one key span, used to estimate how many bytes have
/// expired.
pub(super) struct Sample {
    /// The span's first key. The clock of the region that contains this key decides which of the
    /// sampled values have expired.
    pub key: Bytes,
    pub expiries_ms: Vec<u64>,
    /// The number of file bytes that each sampled expiry time represents.
    pub bytes_each: u64,
}

/// Samples expiry times by reservoir sampling. Each slot holds the expiry time of one of the
/// entries seen so far. The probability that an entry is chosen is proportional to its size.
pub(super) struct Sampler {
    /// Each slot holds a sampled expiry time and a byte threshold. When `total_bytes` reaches the
    /// threshold, the slot takes the expiry time of the current entry.
    slots: [(Option<u64>, u64); SLOTS],
    total_bytes: u64,
    random: ChaCha8Rng,
}

impl Sampler {
    pub fn new(span: &LiveSpan) -> Self {
        Self {
            slots: [(None, 0); SLOTS],
            total_bytes: 0,
            random: ChaCha8Rng::seed_from_u64(crc32fast::hash(&span.first).into()),
        }
    }

    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.total_bytes += (key.len() + value.len()) as u64;
        for (expiry, replace_at) in &mut self.slots {
            if *replace_at <= self.total_bytes {
                *expiry = raw_value::decode(value).ok().and_then(|v| v.expires_at_ms);
                *replace_at = (self.total_bytes as f64 / self.random.random::<f64>()) as u64;
            }
        }
    }

    /// Returns the sample, or `None` if no sampled value expires.
    pub fn finish(self, span: LiveSpan) -> Option<Sample> {
        let expiries_ms: Vec<u64> = self.slots.iter().filter_map(|slot| slot.0).collect();
        (!expiries_ms.is_empty()).then_some(Sample {
            key: span.first,
            expiries_ms,
            bytes_each: span.bytes / SLOTS as u64,
        })
    }
}
