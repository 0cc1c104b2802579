//! Samples one in [`SAMPLED_EVERY`] of the keys that clients read and write on this store.
//!
//! Load-based splits and the map of busy keys are computed from these samples, which are collected
//! once a second. Sampling pauses for the rest of the second once the samples reach [`BYTES_MAX`].

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use strata_keys::{Space, memcomparable, range_contains};
use strata_proto::metapb::Region;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{DataCommand, RawSpace};
use strata_storage::keys;

use crate::request::{ReadCommand, RequestBody};

/// One key in this many is sampled.
pub const SAMPLED_EVERY: u64 = 64;
/// Maximum total size of the samples that accumulate between two calls to [`KeySamples::take`].
const BYTES_MAX: usize = 1 << 20;
/// Approximate memory use of a sample, excluding its key, in bytes.
const SAMPLE_BYTES: usize = 64;

/// A key that was read or written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySample {
    /// The key's region.
    pub region_id: u64,
    /// The key's space.
    pub space: Space,
    /// The key, encoded like a region boundary.
    pub key: Bytes,
    /// Whether the key was written rather than read.
    pub is_write: bool,
    /// Whether this is the first key of its request. To estimate the number of requests rather than
    /// keys, count only the samples with this flag.
    pub is_first: bool,
}

/// Collects samples of the keys that clients access.
#[derive(Debug, Default)]
pub struct KeySamples {
    keys: AtomicU64,
    kept: Mutex<(Vec<KeySample>, usize)>,
}

impl KeySamples {
    /// Counts the keys that a request reads or writes in a region, and samples some of them.
    pub(crate) fn note(&self, region: &Region, body: &RequestBody) {
        let is_write = matches!(body, RequestBody::Write(_));
        let (mut count, mut position) = (0, 0);
        each_key(body, |_, _| count += 1);
        if count == 0 {
            return;
        }
        let first = self.keys.fetch_add(count, Ordering::Relaxed);
        each_key(body, |space, key| {
            if is_kept(first.wrapping_add(position)) {
                let key = keys::compared_form(space, key);
                self.keep(region, keys::space_of(space), &key, is_write, position == 0);
            }
            position += 1;
        });
    }

    /// Counts the keys of a transactional request, and samples some of them. The gate cannot sample
    /// these keys, because it does not see them.
    pub fn note_transactional(
        &self,
        region: &Region,
        space: Space,
        request_keys: &[Bytes],
        is_write: bool,
    ) {
        let first = self
            .keys
            .fetch_add(request_keys.len() as u64, Ordering::Relaxed);
        for (position, key) in (0..).zip(request_keys) {
            if is_kept(first.wrapping_add(position)) {
                self.keep(
                    region,
                    space,
                    &memcomparable::encode(key),
                    is_write,
                    position == 0,
                );
            }
        }
    }

    fn keep(&self, region: &Region, space: Space, key: &[u8], is_write: bool, is_first: bool) {
        // Skip keys outside the region. A scan may start at the region's end key, and a reverse
        // scan may start after all keys.
        if !range_contains(&region.start_key, &region.end_key, key) {
            return;
        }
        let sample = KeySample {
            region_id: region.id,
            space,
            // Copy the key, because it shares its buffer with the whole request message.
            key: Bytes::copy_from_slice(key),
            is_write,
            is_first,
        };
        let mut kept = self.kept.lock();
        let (samples, bytes) = &mut *kept;
        if *bytes < BYTES_MAX {
            *bytes += key.len() + SAMPLE_BYTES;
            samples.push(sample);
        }
    }

    /// Takes the samples collected since the last call, in arrival order.
    pub fn take(&self) -> Vec<KeySample> {
        std::mem::take(&mut *self.kept.lock()).0
    }
}

/// Returns whether to sample the key with this sequence number. The choice is pseudo-random: taking
/// exactly every 64th key would be biased, because clients often repeat their requests in cycles.
fn is_kept(number: u64) -> bool {
    // The multiplier is 2^64 divided by the golden ratio, which spreads consecutive numbers evenly.
    number.wrapping_mul(0x9E37_79B9_7F4A_7C15) < u64::MAX / SAMPLED_EVERY
}

/// Visits the keys that a request reads or writes, in order.
fn each_key(body: &RequestBody, mut visit: impl FnMut(RawSpace, &Bytes)) {
    match body {
        RequestBody::Read(command) => each_read_key(command, visit),
        RequestBody::Write(commands) => {
            for command in commands {
                each_written_key(command, &mut visit);
            }
        }
        _ => {}
    }
}

/// A scan counts only its start key.
fn each_read_key(command: &ReadCommand, mut visit: impl FnMut(RawSpace, &Bytes)) {
    match command {
        ReadCommand::Get { space, key } | ReadCommand::Ttl { space, key } => visit(*space, key),
        ReadCommand::Scan { space, start, .. } => visit(*space, start),
        ReadCommand::BatchGet { space, keys } => {
            for key in keys {
                visit(*space, key);
            }
        }
        ReadCommand::BatchScan { space, ranges, .. } => {
            for range in ranges {
                visit(*space, &range.0);
            }
        }
        ReadCommand::Checksum { .. } | ReadCommand::Dump { .. } => {}
    }
}

fn each_written_key(command: &DataCommand, mut visit: impl FnMut(RawSpace, &Bytes)) {
    match &command.body {
        Some(Body::Write(write)) => {
            for mutation in &write.mutations {
                visit(write.space(), &mutation.key);
            }
        }
        Some(Body::CompareAndSwap(swap)) => visit(swap.space(), &swap.key),
        Some(Body::Append(append)) => visit(append.space(), &append.key),
        Some(Body::Add(add)) => visit(add.space(), &add.key),
        Some(
            Body::DeleteRange(_)
            | Body::OpenSession(_)
            | Body::System(_)
            | Body::Changes(_)
            | Body::Load(_),
        )
        | None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::{Mutation, WriteCommand};

    /// Returns region 7, which ends at `x`.
    fn region() -> Region {
        Region {
            id: 7,
            end_key: "x".into(),
            ..Region::default()
        }
    }

    fn get(key: String) -> RequestBody {
        let (space, key) = (RawSpace::RawV1, key.into());
        RequestBody::Read(ReadCommand::Get { space, key })
    }

    #[test]
    fn sampling_is_unbiased_for_alternating_keys() {
        let samples = KeySamples::default();
        let rounds = SAMPLED_EVERY * 100;
        for round in 0..rounds {
            samples.note(&region(), &get(format!("key {}", round % 2)));
        }
        let kept = samples.take();
        let of_first = kept.iter().filter(|sample| &sample.key[..] == b"key 0");
        let (all, first) = (kept.len() as u64, of_first.count() as u64);
        assert!(all.abs_diff(100) < 5, "{all}");
        assert!(kept.iter().all(|sample| sample.is_first));
        assert!(first.abs_diff(50) < 10, "{first}");
        assert!(samples.take().is_empty());
    }

    #[test]
    fn start_key_of_a_scan_is_not_sampled_if_outside_the_region() {
        let samples = KeySamples::default();
        let body = RequestBody::Read(ReadCommand::Scan {
            space: RawSpace::RawV1,
            start: "x".into(),
            end: Bytes::new(),
            limit: 1,
            key_only: false,
            reverse: true,
            bytes_max: None,
            with_ttls: false,
            within: None,
        });
        for _ in 0..SAMPLED_EVERY * 10 {
            samples.note(&region(), &body);
        }
        assert!(samples.take().is_empty());
    }

    #[test]
    fn keys_in_a_batch_are_sampled_individually() {
        let samples = KeySamples::default();
        let mutations = (0..6400).map(|number| Mutation {
            key: format!("{number:04}").into(),
            ..Mutation::default()
        });
        let write = WriteCommand {
            mutations: mutations.collect(),
            ..WriteCommand::default()
        };
        let body = Some(Body::Write(write));
        let command = DataCommand {
            body,
            ..DataCommand::default()
        };
        samples.note(&region(), &RequestBody::Write(vec![command]));
        let kept = samples.take();
        assert!(kept.len().abs_diff(100) < 5, "{}", kept.len());
        assert!(kept.iter().all(|sample| sample.is_write));
        assert!(kept[1..].iter().all(|sample| !sample.is_first));
        assert!(kept.windows(2).all(|pair| pair[0].key < pair[1].key));
    }

    #[test]
    fn uncollected_samples_are_bounded_in_size() {
        let samples = KeySamples::default();
        for _ in 0..SAMPLED_EVERY * 1000 {
            samples.note(&region(), &get("k".repeat(8 << 10)));
        }
        let bytes: usize = samples.take().iter().map(|sample| sample.key.len()).sum();
        assert!(bytes > BYTES_MAX / 2 && bytes < 2 * BYTES_MAX, "{bytes}");
    }
}
