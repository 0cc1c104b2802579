//! Splits a region before its keys and values outgrow a response. Some applications scan a whole
//! region in one request, and its size on disk reveals neither compression nor memtables.
//!
//! The uncompressed size is found by reading the region, so scans are rare. In fractions of the
//! largest response:
//!
//! * The first scan of a leader's term follows after 1/16 has been written.
//! * A region above 5/8 is split. A smaller one is scanned again once writes may have made it 7/8.
//! * A region that is small enough on disk to be merged is read up to 1/8. If it has that much, it is
//!   reported as too large for a merge, which would otherwise undo the split.
//!
//! None of this applies if the split size is configured above the largest response.

use strata_proto::metapb::Region;
use strata_storage::{Engine, EngineError, ScannedSize, keys};

use super::size::{find_split_keys, is_empty};
use crate::message::split::{Measured, Uncompressed};

/// The scheduler merges regions that are under `1 / MERGEABLE_PART` of the split size.
pub(super) const MERGEABLE_PART: u64 = 8;
/// A scan ends after this many responses' worth of data. The rest is split after the next scan.
const SCANNED_RESPONSES_MAX: u64 = 2;

/// Completes a measurement of the size on disk, and scans the region if that is due.
pub(crate) fn measure_uncompressed<E: Engine>(
    kv: &E,
    region: &Region,
    (split_bytes, response_bytes): (u64, u64),
    mut measured: Measured,
    mut known: Box<Uncompressed>,
) -> Result<Measured, EngineError> {
    let (start, end) = keys::data_range(&region.start_key, &region.end_key);
    if split_bytes > response_bytes
        || measured.bytes > split_bytes
        || (measured.bytes == 0 && is_empty(kv, &start, &end))
    {
        return Ok(measured);
    }
    // The region may have split or merged while the job was queued.
    let version = region.range_version();
    if known.version != version {
        *known = Uncompressed {
            version,
            written: known.written,
            ..Uncompressed::default()
        };
    }
    let is_outdated = match known.is_large {
        Some(true) => measured.bytes < known.disk_bytes / 2,
        _ => known.written >= known.small_until,
    };
    if is_outdated {
        (known.is_large, known.split_keys) = (None, Vec::new());
    }
    let eighth = response_bytes / 8;
    let is_due = known.written >= known.room.max(eighth / 2);
    let is_mergeable = measured.bytes < split_bytes / MERGEABLE_PART;
    if is_due || (is_mergeable && known.is_large.is_none()) {
        let bytes_max = if is_due {
            SCANNED_RESPONSES_MAX * response_bytes
        } else {
            eighth
        };
        let size = ScannedSize::of(kv, (&start, &end), bytes_max)?;
        (known.is_large, known.disk_bytes) = (Some(size.bytes >= eighth), 0);
        if is_due {
            (known.written, known.room) = (0, 7 * eighth - size.bytes.min(5 * eighth));
            known.split_keys = match (size.bytes > 5 * eighth).then(|| size.spans(kv, &end)) {
                None | Some(Err(EngineError::TooManyDeleted { .. })) => Vec::new(),
                Some(spans) => find_split_keys(&spans?, 5 * eighth),
            };
        }
        known.small_until = known.written + eighth - size.bytes.min(eighth / 2);
    }
    known.disk_bytes = known.disk_bytes.max(measured.bytes);
    measured.split_keys = known.split_keys.clone();
    measured.uncompressed = Some(known);
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use strata_storage::{Cf, Durability, EngineOptions, RocksEngine, WriteBatch};

    use super::super::size::measure;
    use super::*;

    const VALUE_BYTES: u64 = 4000;
    /// Both limits, which 256 pairs exceed.
    const LIMIT: u64 = 256 * VALUE_BYTES;

    struct Leader {
        kv: RocksEngine,
        known: Box<Uncompressed>,
        _dir: tempfile::TempDir,
    }

    fn key(number: u64) -> Vec<u8> {
        keys::data_key(format!("block/{number:08}").as_bytes())
    }

    impl Leader {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            Self {
                kv: RocksEngine::open(dir.path(), &EngineOptions::default()).unwrap(),
                known: Box::default(),
                _dir: dir,
            }
        }

        /// Writes compressible values, and then measures the region.
        fn put(&mut self, numbers: std::ops::Range<u64>, durability: Durability) -> Measured {
            let (mut batch, region) = (WriteBatch::new(), Region::default());
            for number in numbers {
                batch.put(Cf::Raw, key(number), vec![0; VALUE_BYTES as usize]);
                self.known.written += VALUE_BYTES;
            }
            self.kv.write(&batch, durability).unwrap();
            let on_disk = measure(&self.kv, &region, LIMIT).unwrap();
            assert!(on_disk.bytes < LIMIT / MERGEABLE_PART, "{on_disk:?}");
            let (limits, known) = ((LIMIT, LIMIT), self.known.clone());
            let measured = measure_uncompressed(&self.kv, &region, limits, on_disk, known).unwrap();
            self.known = measured.uncompressed.clone().unwrap_or_default();
            measured
        }
    }

    #[test]
    fn growing_region_is_fully_scanned_twice_and_split_before_it_outgrows_a_response() {
        for durability in [Durability::Synced, Durability::Unsynced] {
            let (mut leader, mut scans) = (Leader::new(), 0);
            let found = (0..240).step_by(16).find_map(|first| {
                let measured = leader.put(first..first + 16, durability);
                assert_eq!(leader.known.is_large, Some(first > 0));
                scans += u64::from(leader.known.written == 0);
                Some(measured.split_keys).filter(|cuts| !cuts.is_empty())
            });
            let cuts = found.unwrap();
            assert_eq!((scans, cuts.len()), (2, 1));
            assert!((key(100)..key(130)).contains(&keys::data_key(&cuts[0])));
            assert_eq!(leader.put(0..0, durability).split_keys, cuts);
            leader.known.version += 1;
            assert!(leader.put(0..0, durability).split_keys.is_empty());
        }
    }

    #[test]
    fn overwrites_cause_no_split() {
        let mut leader = Leader::new();
        for _ in 0..4 {
            let measured = leader.put(0..150, Durability::Synced);
            assert_eq!((leader.known.written, measured.split_keys.len()), (0, 0));
        }
    }

    #[test]
    fn compressed_region_is_large_for_a_new_leader_until_its_data_is_gone() {
        let mut leader = Leader::new();
        leader.put(0..100, Durability::Synced);
        *leader.known = Uncompressed::default();
        leader.put(0..0, Durability::Synced);
        assert_eq!(leader.known.is_large, Some(true));

        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Raw, key(5), key(100));
        leader.kv.write(&batch, Durability::Synced).unwrap();
        leader.kv.compact(Cf::Raw).unwrap();
        leader.put(0..0, Durability::Synced);
        assert_eq!(leader.known.is_large, Some(false));
    }
}
