//! Measures a region, and finds split keys if it is too large.
//!
//! Sizes are engine estimates. An estimate requires no data reads, but includes deleted data that
//! has not been compacted yet. A region that looks too large is therefore measured again, counting
//! only the key ranges that still hold data ([`live_spans`]). That second measurement determines
//! whether and where the region is split. A region without any live key is reported with size 0, so
//! that it can be merged without waiting for a compaction.
//!
//! Split keys are memcomparable-encoded where possible, because transactional clients decode region
//! boundaries. If two adjacent raw keys share their first eight bytes, no encoded key lies between
//! them, so the second raw key becomes the split key, without encoding. The versions of a
//! transactional key are never separated.

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_storage::{Cf, Direction, Engine, EngineError, LiveSpan, ScannedSize, keys, live_spans};

use super::region::MAX_SPLIT_KEYS;
use crate::message::split::Measured;

/// Target size of each part of a split, as a percentage of the region size limit. It is below the
/// limit, so that the parts do not need another split soon.
const PART_PERCENT: u64 = 75;
/// A part must be at least `1 / SMALLEST_PART` of the target size. A smaller part would soon be
/// merged again.
const SMALLEST_PART: u64 = 4;
/// Number of key spans that are measured for each part. More spans make the parts more even.
const SPANS_PER_PART: u64 = 16;
/// Maximum number of tombstones that `is_empty` skips in each column family.
const DELETED_MAX: u64 = 65_536;
/// Estimates attribute up to 2 MiB of large values to one key. Up to this size limit, a region that
/// seems to have no key to split at is therefore read.
const SCANNED_LIMIT_MAX: u64 = 4 << 20;

/// Measures a region, and finds split keys if it is larger than `bytes_max`.
pub(crate) fn measure<E: Engine>(
    kv: &E,
    region: &Region,
    bytes_max: u64,
) -> Result<Measured, EngineError> {
    let (start, end) = keys::data_range(&region.start_key, &region.end_key);
    let bytes = match bytes_between(kv, &start, &end)? {
        bytes if bytes > 0 && !is_empty(kv, &start, &end) => bytes,
        _ => 0,
    };
    let mut measured = Measured {
        bytes,
        ..Measured::default()
    };
    if bytes > bytes_max {
        match search(kv, (&start, &end), bytes, bytes_max) {
            Err(EngineError::TooManyDeleted { .. }) => measured.search_abandoned = true,
            keys => measured.split_keys = keys?,
        }
    }
    Ok(measured)
}

/// Finds the split keys of a range whose estimated size is `bytes`.
fn search<E: Engine>(
    kv: &E,
    range: (&[u8], &[u8]),
    bytes: u64,
    bytes_max: u64,
) -> Result<Vec<Bytes>, EngineError> {
    let count = parts(bytes, bytes_max) * SPANS_PER_PART;
    let spans = live_spans(kv, &Cf::DATA, range, count)?;
    let keys = find_split_keys(&spans, bytes_max);
    let live: u64 = spans.iter().map(|span| span.bytes).sum();
    if !keys.is_empty() || live <= bytes_max || bytes_max > SCANNED_LIMIT_MAX {
        return Ok(keys);
    }
    let spans = ScannedSize::of(kv, range, 2 * bytes_max)?.spans(kv, range.1)?;
    Ok(find_split_keys(&spans, bytes_max))
}

/// Returns how many parts to split a region into, given that it is larger than `bytes_max`.
fn parts(bytes: u64, bytes_max: u64) -> u64 {
    let part = (bytes_max * PART_PERCENT / 100).max(1);
    bytes.div_ceil(part).clamp(2, MAX_SPLIT_KEYS as u64 + 1)
}

pub(super) fn find_split_keys(spans: &[LiveSpan], bytes_max: u64) -> Vec<Bytes> {
    let mut rest: u64 = spans.iter().map(|span| span.bytes).sum();
    if rest <= bytes_max {
        return Vec::new();
    }
    let parts = parts(rest, bytes_max);
    let smallest = (rest / parts).min(bytes_max) / SMALLEST_PART;
    let (mut split_keys, mut part) = (Vec::new(), 0);
    for (span, next) in spans.iter().zip(&spans[1..]) {
        (part, rest) = (part + span.bytes, rest - span.bytes);
        let parts_left = parts - split_keys.len() as u64;
        let is_full = part + next.bytes / 2 >= (part + rest) / parts_left;
        if parts_left > 1
            && is_full
            && part.min(rest) >= smallest
            && let Some(before) = keys::parse_data_key(&span.last)
            && let Some(after) = keys::parse_data_key(&next.first)
            && let Some(cut) = keys::boundary_between(before, after)
        {
            split_keys.push(Bytes::from(cut));
            part = 0;
        }
    }
    split_keys
}

/// Returns true only if the range is known to have no live key.
pub(super) fn is_empty<E: Engine>(kv: &E, start: &[u8], end: &[u8]) -> bool {
    let first = |cf| kv.nearest_key(cf, (start, end), Direction::Forward, DELETED_MAX);
    (Cf::DATA.into_iter()).all(|cf| matches!(first(cf), Ok(None)))
}

/// Returns the engine's estimate of the user data between two engine keys.
pub(crate) fn bytes_between<E: Engine>(
    kv: &E,
    start: &[u8],
    end: &[u8],
) -> Result<u64, EngineError> {
    Cf::DATA
        .iter()
        .map(|cf| kv.approximate_bytes(*cf, start, end))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Peer;
    use strata_storage::{Durability, EngineOptions, MemEngine, RocksEngine, WriteBatch};

    fn region(start: &str, end: &str) -> Region {
        Region {
            id: 7,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            peers: vec![Peer::default()],
            ..Region::default()
        }
    }

    /// Returns an engine with a 100-byte value for each key.
    fn engine(names: impl Iterator<Item = String>) -> MemEngine {
        let kv = MemEngine::new_pair().kv;
        let mut batch = WriteBatch::new();
        for name in names {
            batch.put(Cf::Raw, keys::data_key(name.as_bytes()), vec![0; 100]);
        }
        kv.write(&batch, Durability::Unsynced).unwrap();
        kv
    }

    #[test]
    fn large_region_is_split_into_parts_of_similar_size() {
        let kv = engine((0..1000).map(|n| format!("usertable:user{n:06}")));
        let region = region("b", "");
        let whole = measure(&kv, &region, u64::MAX).unwrap();
        assert!(whole.bytes > 100_000 && whole.split_keys.is_empty());
        let found = measure(&kv, &region, whole.bytes / 3).unwrap();
        assert_eq!(found.split_keys.len(), 4, "{:?}", found.split_keys);
        let ends = found.split_keys.iter().map(|cut| keys::data_key(cut));
        let mut start = keys::data_key(b"b");
        for end in ends.chain([keys::data_end_key(b"")]) {
            let bytes = bytes_between(&kv, &start, &end).unwrap();
            assert!(
                bytes < whole.bytes / 3 && bytes > whole.bytes / 8,
                "{bytes} of {}",
                whole.bytes
            );
            start = end;
        }
        let many = measure(&kv, &region, 100).unwrap();
        assert_eq!(many.split_keys.len(), MAX_SPLIT_KEYS);
    }

    #[test]
    fn split_keys_are_memcomparable_encoded_where_possible() {
        let kv = engine(
            ["apple", "banana", "cherry", "damson"]
                .map(str::to_owned)
                .into_iter(),
        );
        let found = measure(&kv, &region("", ""), 250).unwrap();
        assert!(!found.split_keys.is_empty());
        for cut in &found.split_keys {
            assert!(strata_keys::memcomparable::decode(cut).is_ok(), "{cut:?}");
        }
    }

    /// Writes 8 MB to keys 0 to 7,999, and deletes the keys in `deleted` without compacting them
    /// away. Returns the number of live keys in each part after a split with a limit of 2 MB.
    fn parts_after_deleting(deleted: std::ops::Range<usize>) -> Vec<usize> {
        use rand::{Rng as _, SeedableRng as _};
        let dir = tempfile::tempdir().unwrap();
        let kv = RocksEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        let key = |n: usize| keys::data_key(format!("log/{n:08}").as_bytes());
        let (mut batch, mut random) =
            (WriteBatch::new(), rand_chacha::ChaCha8Rng::seed_from_u64(1));
        for n in 0..8000 {
            let mut value = vec![0; 1000];
            random.fill_bytes(&mut value);
            batch.put(Cf::Raw, key(n), value);
        }
        kv.write(&batch, Durability::Synced).unwrap();
        batch.clear();
        batch.delete_range(Cf::Raw, key(deleted.start), key(deleted.end));
        kv.write(&batch, Durability::Unsynced).unwrap();
        let Measured {
            bytes, split_keys, ..
        } = measure(&kv, &region("", ""), 2_000_000).unwrap();
        assert!(bytes > 8_000_000, "{bytes}");
        let mut parts = vec![0; split_keys.len() + 1];
        for n in (0..8000).filter(|n| !deleted.contains(n)) {
            parts[split_keys.partition_point(|cut| keys::data_key(cut) <= key(n))] += 1;
        }
        parts
    }

    #[test]
    fn deleted_data_does_not_affect_whether_or_where_to_split() {
        for deleted in [0..7000, 1..7001, 500..7500, 1000..8000] {
            assert_eq!(parts_after_deleting(deleted), [1000]);
        }
        for deleted in [0..4000, 1..4001, 2000..6000, 3999..7999] {
            let parts = parts_after_deleting(deleted);
            let are_even = parts.iter().all(|keys| (1100..1600).contains(keys));
            assert!(parts.len() == 3 && are_even, "{parts:?}");
        }
    }

    #[test]
    fn region_of_large_values_splits_until_no_part_exceeds_the_limit() {
        use rand::{Rng as _, SeedableRng as _};
        const VALUE_BYTES: usize = 60_000;
        let dir = tempfile::tempdir().unwrap();
        let kv = RocksEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        let key = |n: usize| keys::data_key(format!("file/{n:08}").as_bytes());
        let (mut batch, mut value) = (WriteBatch::new(), vec![0; VALUE_BYTES]);
        rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut value);
        (0..1000).for_each(|n| batch.put(Cf::Raw, key(n), value.clone()));
        kv.write(&batch, Durability::Synced).unwrap();
        let mut files = std::fs::read_dir(dir.path()).unwrap().flatten();
        assert!(files.any(|file| file.path().extension().is_some_and(|kind| kind == "blob")));
        for limit in [12 << 20, 4 << 20, 512 << 10] {
            let mut unchecked = vec![region("", "")];
            while let Some(part) = unchecked.pop() {
                let found = measure(&kv, &part, limit).unwrap();
                if found.split_keys.is_empty() {
                    let (start, end) = keys::data_range(&part.start_key, &part.end_key);
                    let values = (0..1000).filter(|n| (&start..&end).contains(&&key(*n)));
                    let actual = (values.count() * VALUE_BYTES) as u64;
                    // An estimate can miss the blobs between two marks.
                    let error = if found.bytes > limit { 0 } else { 2 << 20 };
                    assert!(actual <= limit + error, "{limit}: {actual}, {found:?}");
                    continue;
                }
                let bounds = [vec![part.start_key], found.split_keys, vec![part.end_key]].concat();
                unchecked.extend(bounds.windows(2).map(|ends| Region {
                    start_key: ends[0].clone(),
                    end_key: ends[1].clone(),
                    ..Region::default()
                }));
            }
        }
    }

    #[test]
    fn small_keys_next_to_a_large_value_are_not_split_off() {
        let kv = engine(["a", "z"].map(str::to_owned).into_iter());
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, keys::data_key(b"m"), vec![0; 100_000]);
        kv.write(&batch, Durability::Unsynced).unwrap();
        assert!(
            measure(&kv, &region("", ""), 10_000)
                .unwrap()
                .split_keys
                .is_empty()
        );
    }

    #[test]
    fn region_with_one_key_is_never_split() {
        let kv = engine(["k".to_owned()].into_iter());
        for region in [region("", ""), region("k", "l")] {
            let found = measure(&kv, &region, 10).unwrap();
            assert_eq!((found.bytes > 10, found.split_keys), (true, vec![]));
        }
    }

    /// Returns an engine in which each key has a lock, and each version of a key has a write record
    /// and a long value.
    fn versioned(names: &[String], versions: u64, [lock, write, default]: [Cf; 3]) -> MemEngine {
        let (kv, mut batch) = (MemEngine::new_pair().kv, WriteBatch::new());
        for name in names.iter().map(String::as_bytes) {
            batch.put(lock, keys::mvcc_key(name, None), vec![0; 30]);
            for n in 1..=versions {
                batch.put(write, keys::mvcc_key(name, Some(2 * n + 1)), vec![0; 10]);
                batch.put(default, keys::mvcc_key(name, Some(2 * n)), vec![0; 300]);
            }
        }
        kv.write(&batch, Durability::Unsynced).unwrap();
        kv
    }

    #[test]
    fn versions_of_one_key_are_never_separated() {
        for families in [
            [Cf::Lock, Cf::Write, Cf::Default],
            [Cf::Lock2, Cf::Write2, Cf::Default2],
        ] {
            for (count, versions, expected) in [
                (1, 600, 0..=0),
                (2, 300, 1..=1),
                (6, 100, 2..=4),
                (300, 2, 3..=4),
            ] {
                let names: Vec<_> = (0..count)
                    .map(|n| format!("usertable:user{n:03}"))
                    .collect();
                let kv = versioned(&names, versions, families);
                let bytes = measure(&kv, &region("", ""), u64::MAX).unwrap().bytes;
                assert!(bytes > 600 * 310, "{bytes}");
                let found = measure(&kv, &region("", ""), bytes / 3).unwrap().split_keys;
                assert!(expected.contains(&found.len()), "{count} keys: {found:?}");
                // All versions of a user key are stored under engine keys that start with the
                // encoded user key. A split key that is itself encoded therefore cannot separate
                // those versions.
                let is_encoding = |cut: &Bytes| strata_keys::memcomparable::is_encoding(cut);
                assert!(found.iter().all(is_encoding), "{found:?}");
            }
        }
    }
}
