//! Tests that the space of expired and deleted values is freed without further writes.

use std::ops::Range;
use std::sync::Arc;

use super::work::{default_engine, key, noise, write};
use super::*;
use crate::raw_value;

pub(super) fn write_table(
    engine: &RocksEngine,
    keys: Range<u64>,
    bytes: usize,
    expiry: impl Fn(u64) -> Option<u64>,
) {
    let value = |n| raw_value::encode(&noise(n, bytes), expiry(n));
    write(engine, |b| {
        keys.for_each(|n| b.put(Cf::Raw, key(n), value(n)))
    });
    engine.flush().unwrap();
}

/// Runs one round of reclaiming with all clocks at `now_ms`. Returns the number of compactions.
pub(super) fn reclaim(engine: &RocksEngine, now_ms: u64) -> u64 {
    engine.find_garbage(now_ms, &mut || true).unwrap();
    engine.publish_expiry_clocks(Arc::new(move |_, _| Some(now_ms)));
    engine.compact_garbage(&mut || true).unwrap()
}

pub(super) fn megabytes(engine: &RocksEngine) -> u64 {
    (engine.data_bytes().unwrap() + 500_000) / 1_000_000
}

#[test]
fn tables_of_ascending_keys_are_reclaimed_as_they_expire() {
    let options = EngineOptions {
        blob_bytes_min: None,
        ..EngineOptions::default()
    };
    for keys in [1, 3, 2000] {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        for table in 0..3 {
            let (range, bytes) = (table * keys..(table + 1) * keys, 1_000_000 / keys as usize);
            write_table(&engine, range, bytes, |_| Some(100 + table));
        }
        assert_eq!((reclaim(&engine, 99), megabytes(&engine)), (0, 3));
        let expired = engine.find_garbage(101, &mut || true).unwrap();
        let found: Vec<_> = expired
            .iter()
            .map(|e| (e.expired_at_ms, e.is_due))
            .collect();
        assert_eq!(found, [(100, true), (101, true)]);
        assert_eq!(
            engine.compact_garbage(&mut || true),
            Ok(0),
            "the region clock is at 99"
        );
        assert_eq!((reclaim(&engine, 101), megabytes(&engine)), (2, 1));
        assert_eq!((reclaim(&engine, 102), megabytes(&engine)), (1, 0));
    }
}

#[test]
fn reclaiming_expired_values_does_not_resurrect_older_versions() {
    let (_directory, engine) = default_engine();
    write_table(&engine, 0..4000, 10, |_| None);
    engine.compact(Cf::Raw).unwrap();
    write_table(&engine, 0..4000, 1000, |n| (n % 2 == 1).then_some(100));
    assert_eq!((reclaim(&engine, 100), megabytes(&engine)), (1, 2));
    for n in 0..4000 {
        let bytes = engine
            .get(Cf::Raw, &key(n))
            .unwrap()
            .map(|value| value.len());
        assert_eq!(bytes, (n % 2 == 0).then_some(1001), "key {n}");
    }
    assert_eq!(reclaim(&engine, 200), 0);
}

#[test]
fn small_amount_of_garbage_causes_no_compaction() {
    let (_directory, engine) = default_engine();
    write_table(&engine, 0..4000, 1000, |n| (n % 16 == 0).then_some(100));
    write_table(&engine, 50..60, 1000, |_| Some(100));
    assert_eq!(reclaim(&engine, 100), 0);
}

#[test]
fn large_deleted_range_is_reclaimed_after_a_pause() {
    let (_directory, engine) = default_engine();
    let family = engine.inner.handle(Cf::Raw).unwrap();
    let off = [("disable_auto_compactions", "true")];
    engine.inner.db.set_options_cf(family, &off).unwrap();
    write_table(&engine, 0..2000, 10_000, |_| None);
    assert_eq!(reclaim(&engine, 0), 0);
    write(&engine, |b| b.delete_range(Cf::Raw, key(100), key(2000)));
    let sizes = [(); 4].map(|()| (reclaim(&engine, 0), megabytes(&engine)).1);
    assert_eq!(sizes, [20, 20, 20, 1]);
}

#[test]
fn deleted_range_is_reclaimed_once_no_snapshot_sees_it() {
    let (_directory, engine) = default_engine();
    write_table(&engine, 0..4000, 1000, |_| None);
    assert_eq!(reclaim(&engine, 0), 0);
    let snapshot = engine.snapshot();
    write(&engine, |b| b.delete_range(Cf::Raw, key(500), key(3500)));
    assert_eq!(reclaim(&engine, 0), 0);
    drop(snapshot);
    reclaim(&engine, 0);
    assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 1));
}

#[test]
fn deleted_range_is_reclaimed_in_every_column_family() {
    for cf in Cf::DATA {
        let (_directory, engine) = default_engine();
        write(&engine, |b| {
            (0..4000).for_each(|n| b.put(cf, key(n), noise(n, 1000)))
        });
        engine.flush().unwrap();
        assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 4), "{cf}");
        write(&engine, |b| b.delete_range(cf, key(500), key(3500)));
        reclaim(&engine, 0);
        assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 1), "{cf}");
    }
}

#[test]
fn small_table_of_lock_tombstones_is_not_compacted() {
    let (_directory, engine) = default_engine();
    write(&engine, |b| {
        (0..100).for_each(|n| b.delete(Cf::Lock, key(n)))
    });
    engine.flush().unwrap();
    assert_eq!(reclaim(&engine, 0), 0);
}

/// Simulates the removal of one region from a store, while the store's other regions keep receiving
/// writes.
#[test]
fn small_deleted_range_is_reclaimed_despite_scattered_writes() {
    let (_directory, engine) = default_engine();
    for table in 0..12 {
        // Smaller tables would be merged.
        write_table(&engine, table * 1000..(table + 1) * 1000, 2490, |_| None);
        let handle = engine.inner.handle(Cf::Raw).unwrap();
        let (first, last) = (key(table * 1000), key(table * 1000 + 999));
        engine
            .inner
            .db
            .compact_range_cf(handle, Some(first), Some(last));
    }
    assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 30));
    write(&engine, |b| {
        b.delete_range(Cf::Raw, key(5000), key(7000));
        for n in [0, 11_999] {
            b.put(Cf::Raw, key(n), raw_value::encode(b"new", None));
        }
    });
    reclaim(&engine, 0);
    assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 25));
}

#[test]
fn sampling_prefers_new_tables_to_tables_with_deleted_ranges() {
    let (_directory, engine) = default_engine();
    for table in 0..3 {
        write_table(&engine, table * 4000..(table + 1) * 4000, 200, |_| None);
    }
    reclaim(&engine, 0);
    write_table(&engine, 20_000..21_000, 1000, |_| Some(100));
    write(&engine, |b| b.delete_range(Cf::Raw, key(3000), key(9000)));
    let mut tables_left = 1;
    let mut only_one = || std::mem::take(&mut tables_left) == 1;
    let expired = engine.find_garbage(100, &mut only_one).unwrap();
    assert_eq!(expired.len(), 1);
}

#[test]
fn compaction_on_a_full_disk_counts_expired_values_as_garbage() {
    let (_directory, engine) = default_engine();
    write_table(&engine, 0..2000, 1000, |_| Some(100));
    engine.publish_expiry_clocks(Arc::new(|_, _| Some(100)));
    assert_eq!(engine.compact_deleted(u64::MAX), Ok(true));
    assert_eq!(megabytes(&engine), 0);
}

/// In a time series, the first and last points have the earliest and latest expiry times. A sample
/// of only those points is biased. That bias must not cause a premature compaction.
#[test]
fn time_series_are_compacted_only_when_many_points_have_expired() {
    for newest_first in [false, true] {
        let (_directory, engine) = default_engine();
        let age = |n: u64| {
            if newest_first {
                999 - n % 1000
            } else {
                n % 1000
            }
        };
        write_table(&engine, 0..40_000, 100, |n| Some(age(n)));
        let compacted_at: Vec<u64> = (0..400)
            .step_by(10)
            .filter(|now| reclaim(&engine, *now) > 0)
            .collect();
        assert!(matches!(compacted_at[..], [200..350]), "{compacted_at:?}");
    }
}

#[test]
fn written_bytes_are_counted_by_reason() {
    let (_directory, engine) = default_engine();
    for _ in 0..2 {
        write_table(&engine, 0..1000, 1000, |_| None);
    }
    engine.compact(Cf::Raw).unwrap();
    // A flush may return before its listener has run.
    let options = rocksdb::WaitForCompactOptions::default();
    engine.inner.db.wait_for_compact(&options).unwrap();
    let written = engine.pressure().written;
    let all = [written.flush, written.compaction, written.reclamation];
    assert_eq!(all.map(|bytes| bytes / 1_000_000), [2, 0, 1]);
}

#[test]
fn below_the_floor_only_reclamation_compacts() {
    let level0 = |engine: &RocksEngine| {
        let (db, family) = (&engine.inner.db, engine.inner.handle(Cf::Raw).unwrap());
        db.wait_for_compact(&Default::default()).unwrap();
        let files = db.property_int_value_cf(family, "rocksdb.num-files-at-level0");
        files.unwrap().unwrap()
    };
    let directory = tempfile::tempdir().unwrap();
    let open = |reserve_bytes| {
        let options = EngineOptions {
            reserve_bytes,
            ..EngineOptions::default()
        };
        RocksEngine::open(directory.path(), &options).unwrap()
    };
    let overwrite = |engine: &RocksEngine| {
        (0..6).for_each(|_| write_table(engine, 0..2000, 1000, |_| None));
    };
    let engine = open(1);
    overwrite(&engine);
    assert!(level0(&engine) < 4, "a disk above the reserve is compacted");
    drop(engine);

    let engine = open(1 << 60);
    // Release the compactions, as if the disk still had space. The next flush must notice that it
    // is full, and hold them again.
    engine.hold_compactions(u64::MAX);
    overwrite(&engine);
    assert!(level0(&engine) >= 6);
    drop(engine);
    let engine = open(1 << 60);
    assert!(level0(&engine) >= 6, "a restart starts a compaction");
    engine.compact_damaged().unwrap();
    assert_eq!(level0(&engine), 1, "level 0 is unbounded");

    write(&engine, |b| b.delete_range(Cf::Raw, key(0), key(2000)));
    reclaim(&engine, 0);
    assert_eq!(megabytes(&engine), 0);
    overwrite(&engine);
    engine.hold_compactions(u64::MAX);
    assert!(level0(&engine) < 4, "the compactions stay held");
}
