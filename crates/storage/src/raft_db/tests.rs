//! Tests the RocksDB Raft engine on real files: compares it with the in-memory engine, and checks
//! its handling of crashes and corruption.
//!
//! A crash is simulated by copying the directory while the engine is open.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tempfile::TempDir;

use super::*;
use crate::mem::MemEngine;
use crate::rocks::{RaftEngineKind, image};
use crate::wal::WalError;

/// Two memtable sizes. The first holds everything that a test writes, and the second is small
/// enough to cause frequent flushes.
const MEMTABLES: [usize; 2] = [1 << 20, 64 << 10];

fn options() -> EngineOptions {
    options_of(MEMTABLES[0])
}

fn options_of(raft_memtable_bytes: usize) -> EngineOptions {
    EngineOptions {
        raft_engine: RaftEngineKind::RocksDb,
        raft_memtable_bytes,
        block_cache_bytes: 1 << 20,
        ..EngineOptions::default()
    }
}

fn with(cache: &rocksdb::Cache, create: bool) -> OpenWith {
    OpenWith {
        cache: cache.clone(),
        create,
        keep: None,
    }
}

fn try_open(dir: &Path) -> Result<RaftDbEngine, OpenError> {
    try_open_of(MEMTABLES[0], dir)
}

fn try_open_of(memtable: usize, dir: &Path) -> Result<RaftDbEngine, OpenError> {
    let options = options_of(memtable);
    RaftDbEngine::open(dir, &options, with(&options.new_cache(), true))
}

fn open(dir: &Path) -> RaftDbEngine {
    try_open(dir).unwrap_or_else(|error| panic!("refused: {error}"))
}

/// Returns all keys and values.
fn content(view: &impl ReadView) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    view.scan(Cf::RaftLog, b"", None, Direction::Forward, &mut visit)
        .unwrap();
    found
}

/// Writes the entry at `index` in its own batch.
fn append(engine: &RaftDbEngine, index: u64, durability: Durability) {
    let mut batch = WriteBatch::new();
    batch.put(
        Cf::RaftLog,
        keys::raft_log(1, index),
        vec![index as u8; 200],
    );
    engine.write(&batch, durability).unwrap();
}

/// Checks that the entries are contiguous from index 1, and returns their number.
fn entries(engine: &RaftDbEngine) -> u64 {
    let found = content(engine);
    let expected = (1..=found.len() as u64).map(|index| keys::raft_log(1, index));
    assert!(
        found.iter().map(|(key, _)| key.clone()).eq(expected),
        "a hole in the log"
    );
    found.len() as u64
}

const ENTRIES: u64 = 1000;

/// Writes `ENTRIES` entries, of which the first `synced` entries are synced. Returns a copy of the
/// directory as a crash would leave it.
fn crashed(memtable: usize, synced: u64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let engine = try_open_of(memtable, dir.path()).unwrap();
    for index in 1..=ENTRIES {
        let durability = match index <= synced {
            true => Durability::Synced,
            false => Durability::Unsynced,
        };
        append(&engine, index, durability);
    }
    image::copy(dir.path())
}

/// Returns the newest WAL file.
fn log_file(dir: &Path) -> PathBuf {
    let logs = crate::wal::log_files(dir).unwrap();
    logs.into_iter().next_back().expect("there is a log")
}

/// Applies `change` to the contents of `file`.
fn change(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

/// Checks that opening fails and does not modify the directory.
fn refused(dir: &Path) -> OpenError {
    let listing = || {
        let files = fs::read_dir(dir).unwrap();
        let files = files.map(|entry| entry.unwrap().path());
        let files = files.map(|file| (fs::read(&file).unwrap(), file));
        files.collect::<std::collections::BTreeSet<_>>()
    };
    let before = listing();
    let error = try_open(dir).expect_err("the directory must be refused");
    assert!(before == listing(), "the directory was modified");
    assert!(!error.to_string().contains('\n'), "{error}");
    error
}

fn failure(error: &OpenError) -> WalError {
    match error {
        OpenError::DamagedWal { damage, .. } => damage.cause,
        other => panic!("expected damage, got {other}"),
    }
}

#[test]
fn crash_rule_raft_db_keeps_all_writes_after_a_process_crash() {
    for memtable in MEMTABLES {
        let dir = crashed(memtable, ENTRIES / 2);
        for _ in 0..3 {
            // Crash right after opening, before anything is written.
            let engine = open(dir.path());
            assert_eq!(entries(&engine), ENTRIES);
            assert_eq!(engine.truncated_at(), None);
            let again = image::copy(dir.path());
            assert_eq!(entries(&open(again.path())), ENTRIES);
        }
        let engine = open(dir.path());
        append(&engine, ENTRIES + 1, Durability::Synced);
        drop(engine);
        assert_eq!(entries(&open(dir.path())), ENTRIES + 1);
    }
}

#[test]
fn bad_input_raft_db_refuses_corrupt_synced_batches() {
    for memtable in MEMTABLES {
        let original = crashed(memtable, ENTRIES);
        let log = log_file(original.path());
        let name = log.file_name().unwrap();
        let length = fs::metadata(&log).unwrap().len() as usize;
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for _ in 0..20 {
            let dir = image::copy(original.path());
            let byte = rng.random_range(0..length);
            change(&dir.path().join(name), |bytes| {
                bytes[byte] ^= 1 << rng.random_range(0..8);
            });
            let error = refused(dir.path());
            let name = name.to_str().unwrap();
            assert!(error.to_string().contains(name), "{error}");
        }
        // Simulate a page that never reached the disk. RocksDB by itself would skip such a page.
        let dir = image::copy(original.path());
        let hole = length / 2..length / 2 + 4096.min(length / 4);
        change(&dir.path().join(name), |bytes| bytes[hole].fill(0));
        assert_eq!(failure(&refused(dir.path())), WalError::Record);
        // Remove data from the WAL. First cut off part of its last record, then delete the whole
        // file.
        let dir = image::copy(original.path());
        change(&dir.path().join(name), |bytes| {
            bytes.truncate(bytes.len() - 3)
        });
        assert_eq!(failure(&refused(dir.path())), WalError::Record);
        let dir = image::copy(original.path());
        fs::remove_file(dir.path().join(name)).unwrap();
        let error = refused(dir.path());
        assert!(
            matches!(error, OpenError::RaftLogEnds { last, synced: ENTRIES, .. } if last < ENTRIES),
            "{error}"
        );
        // The synced marker file itself is corrupt.
        let dir = image::copy(original.path());
        change(&dir.path().join("synced"), |bytes| bytes[17] ^= 1);
        assert!(matches!(refused(dir.path()), OpenError::DamagedRaftLog(_)));
    }
}

#[test]
fn crash_rule_raft_db_truncates_torn_unsynced_writes() {
    const SYNCED: u64 = ENTRIES / 2;
    let original = crashed(MEMTABLES[0], SYNCED);
    let log = log_file(original.path());
    let name = log.file_name().unwrap();
    let bytes = fs::metadata(&log).unwrap().len();
    for (what, from, to) in [
        ("a hole", bytes * 3 / 4, bytes * 3 / 4 + 4096),
        ("its end", bytes - 3, bytes),
    ] {
        let dir = image::copy(original.path());
        change(&dir.path().join(name), |bytes| {
            bytes[from as usize..to as usize].fill(0);
        });
        let options = options();
        let cache = options.new_cache();
        let reader = open_read_only(dir.path(), &options, with(&cache, false));
        let reader = reader.expect_err("only a startup repairs it");
        assert!(
            matches!(reader, OpenError::UnfinishedRaftLog(_)),
            "{reader}"
        );
        let engine = open(dir.path());
        let left = entries(&engine);
        assert!((SYNCED..ENTRIES).contains(&left), "{what}: {left}");
        let cut = engine.truncated_at().expect("the truncation is reported");
        assert_eq!(cut.file.file_name(), Some(name), "{what}");
        append(&engine, left + 1, Durability::Synced);
        drop(engine);
        let reader = open_read_only(dir.path(), &options, with(&cache, false)).unwrap();
        assert_eq!(content(&reader).len() as u64, left + 1);
        drop(reader);
        let engine = open(dir.path());
        assert_eq!((entries(&engine), engine.truncated_at()), (left + 1, None));
    }
}

/// After a power cut, the synced marker may be stale. Corruption of synced batches must still be
/// detected, because each later batch in the WAL records the number of the last synced batch.
#[test]
fn crash_rule_raft_db_detects_corruption_despite_a_stale_marker() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let write = |indexes: std::ops::RangeInclusive<u64>| {
        indexes.for_each(|index| append(&engine, index, Durability::Synced));
    };
    write(1..=100);
    let old = fs::read(dir.path().join("synced")).unwrap();
    write(101..=ENTRIES);
    let original = image::copy(dir.path());
    fs::write(original.path().join("synced"), old).unwrap();
    let log = log_file(original.path());
    let length = fs::metadata(&log).unwrap().len() as usize;
    for byte in [length / 2, length * 9 / 10, length - 1000] {
        let dir = image::copy(original.path());
        let log = dir.path().join(log.file_name().unwrap());
        change(&log, |bytes| bytes[byte] ^= 1);
        assert_eq!(failure(&refused(dir.path())), WalError::Record, "{byte}");
    }
    assert_eq!(entries(&open(original.path())), ENTRIES);
}

/// A power cut may keep any part of the unsynced data. After its last synced byte, a WAL file may
/// be truncated or have holes. A new file may vanish, and the synced marker may revert to any
/// earlier value.
#[test]
fn crash_rule_raft_db_keeps_synced_writes_after_power_cuts() {
    let mut cuts = 0;
    for seed in 0..20 {
        eprintln!("seed {seed}");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let memtable = MEMTABLES[seed as usize % 2];
        let engine = try_open_of(memtable, dir.path()).unwrap();
        let lengths = |dir: &Path| -> BTreeMap<_, _> {
            let logs = crate::wal::log_files(dir).unwrap().into_iter();
            logs.filter_map(|log| {
                let length = fs::metadata(&log).ok()?.len();
                Some((log.file_name().unwrap().to_owned(), length as usize))
            })
            .collect()
        };
        let mut markers = vec![fs::read(dir.path().join("synced")).unwrap()];
        let (mut synced, mut on_disk) = (0, lengths(dir.path()));
        let last = rng.random_range(1..=600);
        for index in 1..=last {
            if rng.random_bool(0.1) {
                append(&engine, index, Durability::Synced);
                (synced, on_disk) = (index, lengths(dir.path()));
                markers.push(fs::read(dir.path().join("synced")).unwrap());
            } else {
                append(&engine, index, Durability::Unsynced);
            }
        }
        let crashed = image::copy(dir.path());
        let marker = &markers[rng.random_range(0..markers.len())];
        fs::write(crashed.path().join("synced"), marker).unwrap();
        for (name, length) in lengths(crashed.path()) {
            let log = crashed.path().join(&name);
            let kept = on_disk.get(&name).copied().unwrap_or(0).min(length);
            if kept == 0 && rng.random_bool(0.3) {
                fs::remove_file(&log).unwrap();
            } else if kept < length {
                let from = rng.random_range(kept..length);
                let to = rng.random_range(from..=length);
                change(&log, |bytes| match rng.random_bool(0.5) {
                    true => bytes.truncate(from),
                    false => bytes[from..to].fill(0),
                });
            }
        }
        let engine = open(crashed.path());
        let left = entries(&engine);
        assert!(
            (synced..=last).contains(&left),
            "{left} of {synced}..={last}"
        );
        cuts += usize::from(left < last);
    }
    assert!(cuts > 5, "{cuts} power cuts lost data");
}

/// Raft log compaction uses point deletes for short ranges, even if one batch covers several
/// regions.
#[test]
fn small_ranges_are_deleted_without_range_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut batch = WriteBatch::new();
    for region in 1..=5 {
        for index in 1..=100 {
            batch.put(Cf::RaftLog, keys::raft_log(region, index), "entry");
        }
    }
    engine.write(&batch, Durability::Unsynced).unwrap();
    batch.clear();
    for region in 1..=5 {
        let (from, to) = (keys::raft_log(region, 0), keys::raft_log(region, 91));
        batch.delete_range(Cf::RaftLog, from, to);
    }
    engine.write(&batch, Durability::Unsynced).unwrap();
    let deletions = engine
        .db
        .inner
        .db
        .property_int_value("rocksdb.num-deletes-active-mem-table");
    assert_eq!(deletions, Ok(Some(5 * 90)));
    assert_eq!(content(&engine).len(), 5 * 10);
}

/// `compact_deleted` must free space without further writes. A node refuses writes when its disk is
/// nearly full, and RocksDB by itself compacts only in response to writes.
#[test]
fn space_of_deleted_entries_is_reclaimed_without_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for index in 1..=100 {
        let mut batch = WriteBatch::new();
        let value: Vec<u8> = (0..100_000).map(|_| rng.random()).collect();
        batch.put(Cf::RaftLog, keys::raft_log(1, index), value);
        engine.write(&batch, Durability::Synced).unwrap();
    }
    assert!(
        !engine.compact_deleted(1 << 30).unwrap(),
        "all entries are live"
    );
    let mut batch = WriteBatch::new();
    let (from, to) = (keys::raft_log(1, 0), keys::raft_log(1, 100));
    batch.delete_range(Cf::RaftLog, from, to);
    engine.write(&batch, Durability::Unsynced).unwrap();
    let before = engine.db.data_bytes().unwrap();
    while engine.compact_deleted(1 << 30).unwrap() {}
    let after = engine.db.data_bytes().unwrap();
    assert!(after < 1_000_000, "{before} bytes, then {after}");
    let left = content(&engine);
    assert_eq!(left.len(), 1);
    drop(engine);
    assert_eq!(content(&open(dir.path())), left);
}

/// Repeatedly deletes the start of the log, as the log GC worker does. The contents must match the
/// in-memory engine across flushes and restarts.
#[test]
fn raft_db_matches_the_in_memory_engine() {
    for seed in 0..strata_mutator::by_tier(1, 8) {
        eprintln!("seed {seed}");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let (mut disk, memory) = (open(dir.path()), MemEngine::new(EngineKind::Raft));
        let mut ends = [1u64; 3];
        for _ in 0..400 {
            let region = rng.random_range(0..3);
            let (region_id, end) = (region as u64 + 1, &mut ends[region]);
            let mut batch = WriteBatch::new();
            match rng.random_range(0..20) {
                0 => disk.db.flush().unwrap(),
                1 => {
                    drop(disk);
                    disk = open(dir.path());
                }
                2 => {
                    // A process crash keeps all writes, whether or not they were synced.
                    let crashed = image::copy(dir.path());
                    assert_eq!(content(&open(crashed.path())), content(&memory));
                }
                3 | 4 => {
                    // Some of these ranges are too long for point deletes, and need a range
                    // tombstone.
                    let from = keys::raft_log(region_id, 0);
                    let to = keys::raft_log(region_id, rng.random_range(0..=*end));
                    batch.delete_range(Cf::RaftLog, from, to);
                }
                5 => {
                    let (from, to) = keys::region_raft_range(region_id);
                    batch.delete_range(Cf::RaftLog, from, to);
                }
                _ => {
                    for _ in 0..rng.random_range(1..400) {
                        let value = vec![rng.random(); rng.random_range(0..40)];
                        batch.put(Cf::RaftLog, keys::raft_log(region_id, *end), value);
                        *end += 1;
                    }
                    batch.put(
                        Cf::RaftLog,
                        keys::raft_state(region_id),
                        end.to_le_bytes().to_vec(),
                    );
                }
            }
            let durability = match rng.random_bool(0.3) {
                true => Durability::Synced,
                false => Durability::Unsynced,
            };
            disk.write(&batch, durability).unwrap();
            memory.write(&batch, durability).unwrap();
            if rng.random_bool(0.1) {
                let expected = content(&memory);
                assert_eq!(content(&disk), expected);
                assert_eq!(content(&disk.snapshot()), expected);
            }
        }
        assert_eq!(content(&disk), content(&memory));
        assert_eq!(disk.get(Cf::RaftLog, &BATCH_NUMBER_KEY).unwrap(), None);
    }
}

#[test]
fn concurrent_synced_writes_are_not_lost() {
    const WRITERS: u64 = 4;
    const WRITES: u64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    std::thread::scope(|scope| {
        for writer in 1..=WRITERS {
            let engine = &engine;
            scope.spawn(move || {
                for index in 1..=WRITES {
                    let mut batch = WriteBatch::new();
                    batch.put(Cf::RaftLog, keys::raft_log(writer, index), "entry");
                    engine.write(&batch, Durability::Synced).unwrap();
                }
            });
        }
    });
    let crashed = image::copy(dir.path());
    let again = open(crashed.path());
    assert_eq!(content(&again).len() as u64, WRITERS * WRITES);
    assert_eq!(*again.shared.last.lock(), WRITERS * WRITES);
}

#[test]
fn reclaiming_flushes_only_the_entries_that_are_not_deleted() {
    check_early_flush(40, false);
}

#[test]
fn busy_log_is_flushed_only_once_its_memtable_is_half_full() {
    check_early_flush(70, true);
}

fn check_early_flush(entries: u64, expects_deletions: bool) {
    let directory = TempDir::new().unwrap();
    let engine = try_open_of(128 << 20, directory.path()).unwrap();
    for index in 0..entries {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, keys::raft_log(1, index), vec![7; 1 << 20]);
        engine.write(&batch, Durability::Unsynced).unwrap();
        if index == 20 {
            let files = fs::read_dir(directory.path()).unwrap();
            let blocks: u64 = files
                .filter_map(|file| Some(file.unwrap().metadata().ok()?.blocks()))
                .sum();
            assert!(blocks * 512 < 64 << 20, "{blocks} blocks are allocated");
        }
        if index == entries - 15 {
            // The memtable is too small to be flushed.
            engine.reclaim(expects_deletions).unwrap();
        }
    }
    let mut batch = WriteBatch::new();
    batch.delete_range(
        Cf::RaftLog,
        keys::raft_log(1, 0),
        keys::raft_log(1, entries - 2),
    );
    engine.write(&batch, Durability::Unsynced).unwrap();
    engine.reclaim(expects_deletions).unwrap();
    let options = rocksdb::WaitForCompactOptions::default();
    engine.db.inner.db.wait_for_compact(&options).unwrap();
    assert_eq!(engine.pressure().written.flush >> 20, 2);
    let before = content(&engine);
    drop(engine);
    assert!(before.len() == 2 && content(&open(directory.path())) == before);
}

#[test]
fn log_gc_skips_earlier_deletions_unless_an_entry_is_written_among_them() {
    let directory = TempDir::new().unwrap();
    let engine = open(directory.path());
    let put = |index| {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, keys::raft_log(1, index), "entry");
        engine.write(&batch, Durability::Unsynced).unwrap();
    };
    // Returns the numbers of visited tombstones and of remaining entries.
    let delete = |from, to| {
        let (mut batch, mut counters) = (WriteBatch::new(), rocksdb::PerfContext::default());
        batch.delete_range(Cf::RaftLog, keys::raft_log(1, from), keys::raft_log(1, to));
        counters.reset();
        engine.write(&batch, Durability::Unsynced).unwrap();
        let visited = counters.metric(rocksdb::PerfMetric::InternalDeleteSkippedCount);
        (visited, content(&engine).len())
    };
    (0..100).for_each(put);
    assert_eq!(delete(90, 100), (0, 90));
    for (to, left) in [(50, 40), (50, 40), (20, 40), (60, 30)] {
        assert_eq!(delete(0, to), (0, left), "up to {to}");
    }
    put(10);
    assert_eq!(delete(0, 60), (0, 30));
}
