//! Measures a region, and finds keys to split it at if it is too large.
//!
//! Sizes are the engine's estimates, which need no read of the data but count deleted data until it is
//! compacted. So a region that looks too large is measured again by its [`live_spans`]. Their bytes alone
//! decide whether and where it is split.
//!
//! A split key is the encoding of a key wherever there is one between two neighbours, because clients of
//! transactions decode it. Between two plain keys with the same first eight bytes there is none, and the key
//! itself is used. The versions of a transactional key are never separated.

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_storage::{Cf, Engine, EngineError, LiveSpan, keys, live_spans};

use super::region::MAX_SPLIT_KEYS;

/// Size of the parts in percent of the limit, so that they need no further split soon.
const PART_PERCENT: u64 = 75;
/// No part is smaller than the intended size divided by this: regions are never merged.
const SMALLEST_PART: u64 = 4;
/// Live spans for each part, which sets the precision of a split.
const SPANS_PER_PART: u64 = 16;

/// Size of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Measured {
    /// Approximate bytes on disk.
    pub bytes: u64,
    /// Split keys, ascending. Empty: the region is small enough, or cannot be split.
    pub cuts: Vec<Bytes>,
    /// The search gave up at too many deleted keys: there may be more split keys.
    pub gave_up: bool,
}

/// Measures a region, and finds split keys if it has more than `bytes_max` bytes.
pub(crate) fn measure<E: Engine>(
    kv: &E,
    region: &Region,
    bytes_max: u64,
) -> Result<Measured, EngineError> {
    let (start, end) = keys::data_range(&region.start_key, &region.end_key);
    let bytes = bytes_between(kv, &start, &end)?;
    let mut measured = Measured {
        bytes,
        ..Measured::default()
    };
    if bytes > bytes_max {
        let spans = parts(bytes, bytes_max) * SPANS_PER_PART;
        match live_spans(kv, &Cf::DATA, (&start, &end), spans) {
            Err(EngineError::TooManyDeleted { .. }) => measured.gave_up = true,
            spans => measured.cuts = find_cuts(&spans?, bytes_max),
        }
    }
    Ok(measured)
}

/// Into how many parts a region is split that has more than `bytes_max` bytes.
fn parts(bytes: u64, bytes_max: u64) -> u64 {
    let part = (bytes_max * PART_PERCENT / 100).max(1);
    bytes.div_ceil(part).clamp(2, MAX_SPLIT_KEYS as u64 + 1)
}

fn find_cuts(spans: &[LiveSpan], bytes_max: u64) -> Vec<Bytes> {
    let mut rest: u64 = spans.iter().map(|span| span.bytes).sum();
    if rest <= bytes_max {
        return Vec::new();
    }
    let parts = parts(rest, bytes_max);
    let smallest = (rest / parts).min(bytes_max) / SMALLEST_PART;
    let (mut cuts, mut part) = (Vec::new(), 0);
    for (span, next) in spans.iter().zip(&spans[1..]) {
        (part, rest) = (part + span.bytes, rest - span.bytes);
        let parts_left = parts - cuts.len() as u64;
        let is_full = part + next.bytes / 2 >= (part + rest) / parts_left;
        if parts_left > 1
            && is_full
            && part.min(rest) >= smallest
            && let Some(before) = keys::parse_data_key(&span.last)
            && let Some(after) = keys::parse_data_key(&next.first)
            && let Some(cut) = keys::boundary_between(before, after)
        {
            cuts.push(Bytes::from(cut));
            part = 0;
        }
    }
    cuts
}

fn bytes_between<E: Engine>(kv: &E, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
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

    /// A hundred bytes under each key.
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
    fn large_region_is_cut_into_parts_of_about_one_size() {
        let kv = engine((0..1000).map(|n| format!("usertable:user{n:06}")));
        let region = region("b", "");
        let whole = measure(&kv, &region, u64::MAX).unwrap();
        assert!(whole.bytes > 100_000 && whole.cuts.is_empty());
        let found = measure(&kv, &region, whole.bytes / 3).unwrap();
        assert_eq!(found.cuts.len(), 4, "{:?}", found.cuts);
        let ends = found.cuts.iter().map(|cut| keys::data_key(cut));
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
        assert_eq!(many.cuts.len(), MAX_SPLIT_KEYS);
    }

    #[test]
    fn boundary_is_an_encoding_where_there_is_one() {
        let kv = engine(
            ["apple", "banana", "cherry", "damson"]
                .map(str::to_owned)
                .into_iter(),
        );
        let found = measure(&kv, &region("", ""), 250).unwrap();
        assert!(!found.cuts.is_empty());
        for cut in &found.cuts {
            assert!(
                strata_storage::memcomparable::decode(cut).is_ok(),
                "{cut:?}"
            );
        }
    }

    /// 8 MB in keys 0 to 7,999, of which `deleted` are still in the tables. Returns the numbers of live keys
    /// in each part after a split at 2 MB.
    fn parts_after_deleting(deleted: std::ops::Range<usize>) -> Vec<usize> {
        use rand::{RngCore as _, SeedableRng as _};
        let local_regions = tempfile::tempdir().unwrap();
        let kv = RocksEngine::open(local_regions.path(), &EngineOptions::default()).unwrap();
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
        let Measured { bytes, cuts, .. } = measure(&kv, &region("", ""), 2_000_000).unwrap();
        assert!(bytes > 8_000_000, "{bytes}");
        let mut parts = vec![0; cuts.len() + 1];
        for n in (0..8000).filter(|n| !deleted.contains(n)) {
            parts[cuts.partition_point(|cut| keys::data_key(cut) <= key(n))] += 1;
        }
        parts
    }

    #[test]
    fn deleted_data_neither_causes_nor_places_a_split() {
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
    fn small_neighbor_of_a_large_value_gets_no_region_of_its_own() {
        let kv = engine(["a", "z"].map(str::to_owned).into_iter());
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, keys::data_key(b"m"), vec![0; 100_000]);
        kv.write(&batch, Durability::Unsynced).unwrap();
        assert!(
            measure(&kv, &region("", ""), 10_000)
                .unwrap()
                .cuts
                .is_empty()
        );
    }

    #[test]
    fn region_of_one_key_is_never_cut() {
        let kv = engine(["k".to_owned()].into_iter());
        for region in [region("", ""), region("k", "l")] {
            let found = measure(&kv, &region, 10).unwrap();
            assert_eq!((found.bytes > 10, found.cuts), (true, vec![]));
        }
    }

    /// Each key has a lock, and a write record and a long value for each version.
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
            for (count, versions, cuts) in [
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
                let found = measure(&kv, &region("", ""), bytes / 3).unwrap().cuts;
                assert!(cuts.contains(&found.len()), "{count} keys: {found:?}");
                // All records of a key start with its encoding, so no encoding lies between them.
                let is_encoding = |cut: &Bytes| strata_storage::memcomparable::is_encoding(cut);
                assert!(found.iter().all(is_encoding), "{found:?}");
            }
        }
    }
}
