//! Tests of large values in blob files: their sizes, their space and damage to them.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rocksdb::PerfMetric;

use super::reclaim::{megabytes, reclaim, write_table};
use super::work::{count, default_engine, key, noise, write};
use super::*;
use crate::live_spans::live_spans;
use crate::raw_value;

const LARGE: usize = 10_000;

fn blob_files(engine: &RocksEngine) -> BTreeSet<PathBuf> {
    engine.inner.blob_files().map(|file| file.path).collect()
}

/// Writes one blob file for each of the ranges between `bounds`, and one table for all.
fn load(engine: &RocksEngine, bounds: &[u64]) {
    for pair in bounds.windows(2) {
        write_table(engine, pair[0]..pair[1], LARGE, |_| None);
    }
    engine.compact(Cf::Raw).unwrap();
    engine.compact(Cf::Raw).unwrap();
    assert_eq!(blob_files(engine).len(), bounds.len() - 1);
}

fn delete(engine: &RocksEngine, keys: impl Iterator<Item = u64>) {
    write(engine, |b| keys.for_each(|n| b.delete(Cf::Raw, key(n))));
}

fn assert_intact(view: &impl ReadView, keys: impl Iterator<Item = u64>) {
    for n in keys {
        let expected = raw_value::encode(&noise(n, LARGE), None);
        assert!(
            view.get(Cf::Raw, &key(n)).unwrap() == Some(expected),
            "key {n}"
        );
    }
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Runs `read` while `path` cannot be opened, for a reason that is no damage.
fn while_unopenable<T>(path: &Path, read: impl FnOnce() -> T) -> T {
    let aside = path.with_extension("aside");
    fs::rename(path, &aside).unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();
    let result = read();
    fs::rename(aside, path).unwrap();
    result
}

/// Runs 61 rounds while `path` cannot be opened. Only the first and the last must report that.
fn assert_reported_rarely(engine: &RocksEngine, path: &Path) {
    let name = path.file_name().unwrap().to_str().unwrap();
    let mut reported = Vec::new();
    while_unopenable(path, || {
        for round in 0..=60 {
            engine.find_garbage(100, &mut || true).unwrap();
            if let Err(error) = engine.compact_garbage(&mut || true) {
                assert!(!error.is_fatal(), "{error}");
                assert!(error.to_string().contains(name), "{error}");
                reported.push(round);
            }
        }
    });
    assert_eq!(reported, [0, 60]);
}

#[test]
fn tenants_with_small_and_large_values_are_both_measured_and_divided_evenly() {
    let (directory, engine) = default_engine();
    write_table(&engine, 0..40_000, 100, |_| None);
    write_table(&engine, 40_000..40_064, 256 << 10, |_| None);
    engine.compact(Cf::Raw).unwrap();
    drop(engine);
    let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
    assert_eq!(blob_files(&engine).len(), 1);
    for (start, end, bytes) in [(0, 40_000, 4_500_000), (40_000, 40_064, 16 << 20)] {
        let middle = (start + end) / 2;
        for (from, to) in [(start, middle), (middle, end)] {
            let spans = live_spans(&engine, &[Cf::Raw], (&key(from), &key(to)), 4).unwrap();
            let found: u64 = spans.iter().map(|span| span.bytes).sum();
            assert!(found.abs_diff(bytes / 2) < bytes / 20, "{from}: {found}");
            assert!(spans.iter().all(|span| span.bytes < found / 3), "{spans:?}");
        }
    }
    let all = engine.approximate_bytes(Cf::Raw, b"", b"~").unwrap();
    assert_eq!(all / 1_000_000, 21);
}

#[test]
fn compactions_and_searches_for_keys_neither_read_nor_write_blobs() {
    let (_directory, engine) = default_engine();
    load(&engine, &[0, 100]);
    // Any read of a blob would now record damage.
    fs::write(blob_files(&engine).first().unwrap(), "").unwrap();
    engine.publish_expiry_clocks(std::sync::Arc::new(|_, _| Some(1)));
    write(&engine, |b| b.delete_range(Cf::Raw, key(0), key(10)));
    engine.compact(Cf::Raw).unwrap();
    for (direction, n) in [(Direction::Forward, 10), (Direction::Backward, 99)] {
        assert_eq!(
            engine.nearest_key(Cf::Raw, (b"z", b"~"), direction, 0),
            Ok(Some(key(n)))
        );
    }
    assert_eq!(engine.damage().get(), None);
    let written = engine.pressure().written;
    assert!(
        written.flush > 1_000_000 && written.reclamation < 50_000,
        "{written:?}"
    );
    assert!(engine.get(Cf::Raw, &key(10)).is_err() && engine.damage().get().is_some());
}

#[test]
fn second_get_of_a_blob_is_cached() {
    let (directory, engine) = default_engine();
    load(&engine, &[0, 2]);
    assert_intact(&engine, 0..1);
    super::nonblocking::evict(directory.path());
    assert_eq!(
        engine.get_cached(Cf::Raw, &key(1)),
        Err(EngineError::NotCached)
    );
    assert!(engine.get_cached(Cf::Raw, &key(0)).unwrap().is_some());
}

#[test]
fn space_returns_after_blobs_are_overwritten_deleted_or_replaced_by_small_values() {
    let odd = || (1..1000).step_by(2);
    let replace = |engine: &RocksEngine, bytes| {
        let value = |n| raw_value::encode(&noise(n, bytes), None);
        write(engine, |b| {
            odd().for_each(|n| b.put(Cf::Raw, key(n), value(n)))
        });
        engine.flush().unwrap();
    };
    for (replacement, expected) in [(Some(LARGE), 10), (Some(1), 5), (None, 5)] {
        let (_directory, engine) = default_engine();
        load(&engine, &[0, 500, 1000]);
        assert_eq!(reclaim(&engine, 0), 0);
        match replacement {
            Some(bytes) => replace(&engine, bytes),
            None => delete(&engine, odd()),
        }
        let snapshot = engine.snapshot();
        assert_eq!(reclaim(&engine, 0), 0, "a snapshot is open");
        drop(snapshot);
        let snapshot = engine.snapshot();
        assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (2, expected));
        assert_intact(&snapshot, (0..1000).step_by(2));
        let found = engine.get(Cf::Raw, &key(1)).unwrap();
        assert_eq!(found.map(|value| value.len() - 1), replacement);
        assert_eq!(reclaim(&engine, 0), 0);
        let reads = count(PerfMetric::BlockCacheHitCount, || {
            assert_eq!(reclaim(&engine, 0), 0)
        });
        assert_eq!(reads, 0, "an idle engine is not sampled again");
    }
}

#[test]
fn versions_that_a_snapshot_has_kept_are_reclaimed_after_it() {
    let (_directory, engine) = default_engine();
    load(&engine, &[0, 400]);
    let snapshot = engine.snapshot();
    write_table(&engine, 0..400, LARGE + 1, |_| None);
    engine.compact(Cf::Raw).unwrap();
    assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (0, 8));
    assert_intact(&snapshot, 0..400);
    drop(snapshot);
    assert_eq!((reclaim(&engine, 0), megabytes(&engine)), (1, 4));
}

#[test]
fn step_that_cannot_finish_takes_no_further_space() {
    let (_directory, engine) = default_engine();
    let small = [("target_file_size_base", "1")];
    engine
        .inner
        .db
        .set_options_cf(engine.inner.handle(Cf::Raw).unwrap(), &small)
        .unwrap();
    load(&engine, &[0, 400, 800, 1200]);
    delete(&engine, (1..1200).step_by(2));
    engine.compact(Cf::Raw).unwrap();
    // The snapshot keeps one old version in each blob file.
    let snapshot = engine.snapshot();
    delete(&engine, [0, 400, 800].into_iter());
    engine.compact(Cf::Raw).unwrap();
    assert!(engine.inner.layout(Cf::Raw).tables.len() > 1);
    let step = |()| {
        (
            engine.compact_deleted(5_000_000).unwrap(),
            megabytes(&engine),
        )
            .1
    };
    assert_eq!(step(()), 14);
    let written = engine.pressure().written.reclamation;
    assert_eq!([(); 2].map(step), [14; 2]);
    assert_eq!(engine.pressure().written.reclamation, written);
    assert_intact(&snapshot, (0..1200).step_by(2));
    drop(snapshot);
    assert_eq!([(); 3].map(step), [10, 8, 6]);
}

#[test]
fn churn_does_not_rewrite_the_older_blobs_of_a_cold_tenant() {
    let (_directory, engine) = default_engine();
    load(&engine, &[0, 500, 1000]);
    let cold = blob_files(&engine).pop_first().unwrap();
    delete(&engine, (500..1000).filter(|n| n % 5 != 0));
    reclaim(&engine, 0);
    assert_eq!(megabytes(&engine), 6);
    assert!(blob_files(&engine).contains(&cold));
    assert_eq!(engine.pressure().written.reclamation / 1_000_000, 1);
    assert_intact(&engine, (0..500).chain((500..1000).step_by(5)));
}

#[test]
fn expired_blobs_are_reclaimed_without_resurrecting_older_values() {
    let (_directory, engine) = default_engine();
    write_table(&engine, 0..1000, 1, |_| None);
    engine.compact(Cf::Raw).unwrap();
    write_table(&engine, 0..1000, LARGE, |n| (n % 2 == 1).then_some(100));
    assert_eq!(reclaim(&engine, 99), 0);
    assert_eq!((reclaim(&engine, 100), megabytes(&engine)), (2, 5));
    assert_intact(&engine, (0..1000).step_by(2));
    assert_eq!(engine.get(Cf::Raw, &key(1)), Ok(None));
}

#[test]
fn blobs_of_an_idle_engine_are_measured_after_a_transient_error() {
    let (directory, engine) = default_engine();
    write_table(&engine, 0..400, LARGE, |_| None);
    let mut tables = engine.inner.db.live_files().unwrap();
    tables.retain(|table| table.start_key.as_deref() == Some(&key(0)[..]));
    let table = &directory
        .path()
        .join(tables[0].name.trim_start_matches('/'));
    let measure = || engine.inner.blob_bytes(Cf::Raw, &key(0), &key(400)) / 1_000_000;
    assert_eq!(while_unopenable(table, measure), 0);
    assert_eq!(measure(), 0, "only reclamation retries");
    assert_reported_rarely(&engine, table);
    reclaim(&engine, 0);
    assert_eq!(measure(), 4);
}

#[test]
fn expired_blobs_are_reclaimed_after_a_transient_error() {
    let (directory, engine) = default_engine();
    write_table(&engine, 0..1000, LARGE, |n| (n % 2 == 1).then_some(100));
    // Close the blob file.
    drop(engine);
    let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
    let file = blob_files(&engine).pop_first().unwrap();
    assert_reported_rarely(&engine, &file);
    assert_eq!((reclaim(&engine, 100), megabytes(&engine)), (2, 5));
    assert_eq!(engine.damage().get(), None);
}

/// Returns an engine with one closed blob file of 4 MB, whose odd keys are known to be garbage.
fn half_garbage() -> (tempfile::TempDir, RocksEngine) {
    let (directory, engine) = default_engine();
    load(&engine, &[0, 400]);
    delete(&engine, (1..400).step_by(2));
    engine.compact(Cf::Raw).unwrap();
    drop(engine);
    let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
    (directory, engine)
}

/// Checks the engine of `half_garbage` after its reclamation has failed.
fn assert_recovers(engine: &RocksEngine) {
    assert_eq!((engine.damage().get(), megabytes(engine)), (None, 4));
    assert_eq!((reclaim(engine, 0), megabytes(engine)), (1, 2));
    write_table(engine, 400..401, LARGE, |_| None);
    assert_intact(engine, (0..401).step_by(2));
}

#[test]
fn blob_file_that_reclamation_cannot_open_does_not_stop_writes() {
    let (_directory, engine) = half_garbage();
    assert_reported_rarely(&engine, blob_files(&engine).first().unwrap());
    assert_recovers(&engine);
}

#[test]
fn failed_reclamation_on_a_full_disk_is_reported() {
    let (_directory, engine) = half_garbage();
    let file = blob_files(&engine).pop_first().unwrap();
    let result = while_unopenable(&file, || engine.compact_deleted(5_000_000));
    assert!(
        matches!(result, Err(EngineError::ReclamationFailed(_))),
        "{result:?}"
    );
    assert_recovers(&engine);
}

#[test]
fn disk_that_fills_while_blobs_are_moved_is_reported_and_loses_nothing() {
    let (directory, engine) = half_garbage();
    engine.find_garbage(0, &mut || true).unwrap();
    let last = engine.inner.layout(Cf::Raw).tables[0].number;
    let links = (1..100).map(|n| directory.path().join(format!("{:06}.blob", last + n)));
    for link in links.clone() {
        std::os::unix::fs::symlink("/dev/full", link).unwrap();
    }
    let error = engine.compact_garbage(&mut || true).unwrap_err();
    assert!(!error.is_fatal(), "{error}");
    for part in ["No space left", ".blob"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    // RocksDB has already removed its incomplete output.
    links.for_each(|link| drop(fs::remove_file(link)));
    assert_recovers(&engine);
}

#[test]
fn full_disk_frees_blob_files_in_steps_that_fit() {
    let (_directory, engine) = default_engine();
    load(&engine, &[0, 400, 800, 1200]);
    delete(&engine, (1..1200).step_by(2));
    engine.flush().unwrap();
    let step = |free_bytes| {
        (
            engine.compact_deleted(free_bytes).unwrap(),
            megabytes(&engine),
        )
    };
    assert_eq!([3_000_000; 2].map(step), [(true, 12), (false, 12)]);
    assert_eq!(
        [5_000_000; 4].map(step),
        [(true, 10), (true, 8), (true, 6), (false, 6)]
    );
    assert_intact(&engine, (0..1200).step_by(2));
}

#[test]
fn more_blob_files_than_may_be_open_are_readable_and_get_merged() {
    let directory = tempfile::tempdir().unwrap();
    let options = EngineOptions {
        open_files_max: 64,
        ..EngineOptions::default()
    };
    let engine = RocksEngine::open(directory.path(), &options).unwrap();
    load(&engine, &Vec::from_iter(0..=100));
    assert_intact(&engine, 0..100);
    assert_eq!((reclaim(&engine, 0), blob_files(&engine).len()), (1, 1));
    assert_intact(&engine, 0..100);
}

#[test]
fn blobs_stay_readable_and_reclaimable_after_they_are_turned_off() {
    let defaults = EngineOptions::default;
    let off = EngineOptions {
        blob_bytes_min: None,
        ..defaults()
    };
    let small_disk = EngineOptions {
        small_disk_bytes: Some(1 << 30),
        ..defaults()
    };
    for options in [off, small_disk] {
        let (directory, engine) = default_engine();
        load(&engine, &[0, 400]);
        drop(engine);
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        write_table(&engine, 400..500, LARGE, |_| None);
        delete(&engine, 0..300);
        reclaim(&engine, 0);
        assert_eq!((blob_files(&engine).len(), megabytes(&engine)), (0, 2));
        assert_intact(&engine, 300..500);
    }
}

/// Returns an engine with 400 large values from a snapshot.
fn with_snapshot() -> (tempfile::TempDir, RocksEngine) {
    let (directory, engine) = default_engine();
    let (path, format) = (
        directory.path().join("snapshot"),
        rocksdb::Options::default(),
    );
    let mut writer = rocksdb::SstFileWriter::create(&format);
    writer.open(&path).unwrap();
    (0..400).for_each(|n| {
        writer
            .put(key(n), raw_value::encode(&noise(n, LARGE), None))
            .unwrap()
    });
    writer.finish().unwrap();
    assert!(engine.ingest(Cf::Raw, &path, true).is_ok());
    (directory, engine)
}

#[test]
fn large_values_of_a_snapshot_are_reclaimed_once_they_are_overwritten_or_deleted() {
    for (is_deleted, expected) in [(false, 4), (true, 1)] {
        let (_directory, engine) = with_snapshot();
        assert_eq!(reclaim(&engine, 0), 0, "untouched values are not rewritten");
        if is_deleted {
            delete(&engine, (0..400).filter(|n| n % 4 != 0));
            engine.flush().unwrap();
        } else {
            write_table(&engine, 0..400, LARGE, |_| None);
        }
        let compactions = [(); 3].map(|()| reclaim(&engine, 0));
        assert_eq!((megabytes(&engine), compactions[2]), (expected, 0));
        assert_intact(&engine, (0..400).step_by(4));
        assert_eq!(engine.get(Cf::Raw, &key(1)).unwrap().is_none(), is_deleted);
    }
}

#[test]
fn number_of_files_follows_the_data_instead_of_the_flushes() {
    let (_directory, engine) = default_engine();
    // Each blob file has 1.1 MB, and each table a few kilobytes.
    for flush in 0..100 {
        write_table(&engine, flush * 110..(flush + 1) * 110, LARGE, |_| None);
    }
    engine
        .inner
        .db
        .wait_for_compact(&rocksdb::WaitForCompactOptions::default())
        .unwrap();
    let files = || engine.live_tables().unwrap().len();
    assert!(files() > 130, "{}", files());
    let compactions = [(); 3].map(|()| reclaim(&engine, 0));
    assert!(
        files() < 20 && compactions[2] == 0,
        "{}, {compactions:?}",
        files()
    );
    assert_eq!(
        engine.pressure().written.reclamation / 10_000_000,
        11,
        "each value has moved once"
    );
    assert_intact(&engine, 0..11_000);
}

#[test]
fn blob_file_that_cannot_be_opened_is_refused_at_startup() {
    let (directory, engine) = half_garbage();
    let file = blob_files(&engine).pop_first().unwrap();
    drop(engine);
    let open = || RocksEngine::open(directory.path(), &EngineOptions::default());
    let error = while_unopenable(&file, open).unwrap_err().to_string();
    assert!(
        error.contains(&format!("cannot read {}", file.display())),
        "{error}"
    );
    assert_recovers(&open().unwrap());
}

#[test]
fn ingested_values_keep_their_size_when_a_compaction_extracts_them() {
    let (_directory, engine) = with_snapshot();
    for files in [0, 1] {
        let bytes = engine
            .approximate_bytes(Cf::Raw, &key(100), &key(300))
            .unwrap();
        assert!(bytes.abs_diff(2_000_000) < 150_000, "{bytes}");
        assert_eq!(blob_files(&engine).len(), files);
        engine.compact(Cf::Raw).unwrap();
    }
}

#[test]
fn verification_accepts_intact_blobs_and_names_a_file_with_any_flipped_byte() {
    let (directory, engine) = default_engine();
    for key in ["za", "zb"] {
        put(
            &engine,
            Cf::Default2,
            key,
            &"v".repeat(LARGE),
            Durability::Unsynced,
        );
    }
    engine.flush().unwrap();
    let verify = |file: &Table| engine.verify_table(file, &directory.path().join("scratch"));
    let files = engine.live_tables().unwrap();
    assert_eq!(files.iter().try_for_each(verify), Ok(()));
    let file = files.last().unwrap();
    for at in 0..file.bytes as usize {
        flip(&file.path, at);
        let found = verify(file);
        assert!(
            matches!(&found, Err(VerifyError::Damaged(text)) if text.contains(".blob")),
            "{at}: {found:?}"
        );
        flip(&file.path, at);
    }
}

#[test]
fn missing_blob_file_is_recorded_at_startup() {
    let (directory, engine) = default_engine();
    load(&engine, &[0, 1, 2]);
    let lost = blob_files(&engine).pop_first().unwrap();
    drop(engine);
    fs::remove_file(&lost).unwrap();
    let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
    assert_eq!(
        engine.damage().get(),
        Some(format!("{} is missing", lost.display()))
    );
    assert!(matches!(
        engine.get(Cf::Raw, &key(0)),
        Err(EngineError::Corruption { .. })
    ));
    assert_intact(&engine, 1..2);
}

#[test]
fn damaged_blob_file_stops_neither_writes_nor_compactions_nor_other_reclamation() {
    for is_missing in [false, true] {
        let (_directory, engine) = default_engine();
        load(&engine, &[0, 400, 800]);
        let damaged = blob_files(&engine).pop_first().unwrap();
        if is_missing {
            fs::remove_file(damaged).unwrap();
        } else {
            flip(&damaged, 1000);
        }
        delete(&engine, (1..800).step_by(2));
        let sizes = [(); 2].map(|()| (reclaim(&engine, 0), megabytes(&engine)).1);
        assert_eq!(sizes, [8, 6]);
        assert!(engine.damage().get().is_some());
        engine.pressure();
        assert!(!engine.inner.detector.is_suspended(Cf::Raw));
        write_table(&engine, 800..801, LARGE, |_| None);
        assert_intact(&engine, (400..801).step_by(2));
    }
}
