//! Corrupt and missing tables of a running data engine.

use std::path::PathBuf;
use std::time::Duration;

use rand::{RngExt, SeedableRng};

use super::*;
use crate::rocks::pressure::LEVEL0_FILES_MAX;
use crate::rocks::table::IngestError;

const KEYS: u32 = 200;

fn key(number: u32) -> String {
    format!("k{number:03}")
}

/// Creates an engine with one table of user data, and returns that table's path.
fn create(dir: &Path) -> PathBuf {
    let engine = open(dir).unwrap();
    let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    for number in 0..KEYS {
        let value = String::from_iter((0..1000).map(|_| random.random_range('!'..='~')));
        put(&engine, Cf::Raw, &key(number), &value, Durability::Unsynced);
    }
    engine.flush().unwrap();
    let tables = engine.inner.db.live_files().unwrap();
    let table = tables.iter().find(|t| t.column_family_name == "raw");
    dir.join(table.unwrap().name.trim_start_matches('/'))
}

fn flip_middle(table: &Path) {
    let mut bytes = std::fs::read(table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(table, bytes).unwrap();
}

fn unreadable_keys(engine: &RocksEngine) -> Vec<String> {
    let fails = |key: &String| match engine.get(Cf::Raw, key.as_bytes()) {
        Ok(value) => value.map(|_| false).unwrap(),
        Err(EngineError::Corruption { .. }) => true,
        Err(other) => panic!("{other}"),
    };
    (0..KEYS).map(key).filter(fails).collect()
}

#[track_caller]
fn assert_names(engine: &RocksEngine, table: &Path) {
    let damage = engine.damage().get().expect("the damage is recorded");
    assert!(damage.contains(table.to_str().unwrap()), "{damage}");
}

#[test]
fn crash_rule_corrupt_block_is_recorded_durably_and_other_keys_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let table = create(dir.path());
    flip_middle(&table);
    let engine = open(dir.path()).unwrap();
    assert_eq!(engine.damage().get(), None);
    assert!((1..20).contains(&unreadable_keys(&engine).len()));
    assert_names(&engine, &table);
    drop(engine);
    assert_names(&open(dir.path()).unwrap(), &table);
}

/// Ingests a table with one key.
fn ingest(engine: &RocksEngine, key: &str) -> Result<(), IngestError> {
    let dir = tempfile::tempdir().unwrap();
    let (path, format) = (dir.path().join("new"), rocksdb::Options::default());
    let mut writer = rocksdb::SstFileWriter::create(&format);
    writer.open(&path).unwrap();
    writer.put(key, "new").unwrap();
    writer.finish().unwrap();
    engine.ingest(Cf::Raw, &path, false)
}

#[test]
fn missing_table_counts_as_damage() {
    // RocksDB opens only 16 tables at startup, and the others when they are read.
    const TABLES: u32 = 24;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    assert!((0..TABLES).all(|number| ingest(&engine, &key(number)).is_ok()));
    drop(engine);
    let engine = open(dir.path()).unwrap();
    for table in engine.inner.db.live_files().unwrap() {
        std::fs::remove_file(dir.path().join(table.name.trim_start_matches('/'))).unwrap();
    }
    let mut reads = (0..TABLES).map(|number| engine.get(Cf::Raw, key(number).as_bytes()));
    let error = reads.find_map(Result::err).expect("a table is not open");
    assert!(error.damage().is_some(), "{error}");
    assert!(engine.damage().get().unwrap().contains(".sst"));
}

#[test]
fn ingestion_that_reads_a_corrupt_block_leaves_the_engine_writable() {
    let dir = tempfile::tempdir().unwrap();
    flip_middle(&create(dir.path()));
    let engine = open(dir.path()).unwrap();
    assert!(matches!(
        ingest(&engine, &unreadable_keys(&engine)[1]),
        Err(IngestError::Engine(EngineError::Corruption { .. }))
    ));
    put(&engine, Cf::Raw, "other", "value", Durability::Synced);
}

#[test]
#[allow(clippy::disallowed_methods)]
fn writes_continue_after_a_compaction_detects_a_corrupt_block() {
    let dir = tempfile::tempdir().unwrap();
    let table = create(dir.path());
    flip_middle(&table);
    // Each new table has a key range that includes the corrupt table's range. A compaction of the
    // new tables therefore has to read the corrupt table.
    let add_table = |engine: &RocksEngine| {
        put(engine, Cf::Raw, "a", "value", Durability::Unsynced);
        put(engine, Cf::Raw, "z", "value", Durability::Unsynced);
        engine.flush().unwrap();
    };
    let engine = open(dir.path()).unwrap();
    (0..4).for_each(|_| add_table(&engine));
    let has_failed = |_| {
        std::thread::sleep(Duration::from_millis(10));
        engine.damage().get().is_some()
    };
    assert!((0..10_000).any(has_failed));
    assert_names(&engine, &table);
    while engine.pressure().compactions > 0 {
        std::thread::sleep(Duration::from_millis(10));
    }
    (0..LEVEL0_FILES_MAX).for_each(|_| add_table(&engine));
    // RocksDB does not stop writes. Only `compact_damaged` shrinks level 0.
    let pressure = engine.pressure();
    assert_eq!((pressure.is_stopped, pressure.percent), (false, 100));
    drop(engine);

    let engine = open(dir.path()).unwrap();
    put(&engine, Cf::Raw, "a", "restarted", Durability::Synced);
    assert!((1..20).contains(&unreadable_keys(&engine).len()));
}

/// Runs `work`, and fails instead of hanging.
#[allow(clippy::disallowed_methods)]
fn must_end(work: impl FnOnce() + Send + 'static) {
    let (done, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        work();
        done.send(())
    });
    ended.recv_timeout(Duration::from_secs(100)).unwrap();
}

/// Adds tables that overlap the corrupt one. Each deletes one of its keys.
fn add_tables(engine: &RocksEngine, count: u64) {
    for number in 0..count as u32 {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, "a", key(number));
        batch.put(Cf::Raw, "z", "value");
        batch.delete(Cf::Raw, key(number));
        engine.write(&batch, Durability::Synced).unwrap();
        engine.flush().unwrap();
    }
}

/// No thread polls the engine's pressure, as during startup.
#[test]
fn damaged_engine_with_a_full_level0_flushes_after_a_restart() {
    must_end(|| {
        let dir = tempfile::tempdir().unwrap();
        flip_middle(&create(dir.path()));
        add_tables(&open(dir.path()).unwrap(), LEVEL0_FILES_MAX + 2);
        add_tables(&open(dir.path()).unwrap(), 1);
        // A power cut may lose the record of the damage.
        crate::Damage::delete(dir.path());
        add_tables(&open(dir.path()).unwrap(), 1);
    });
}

#[test]
fn level0_of_a_damaged_family_is_merged_without_changing_its_contents() {
    must_end(|| {
        for is_in_level0 in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            create(dir.path());
            let engine = open(dir.path()).unwrap();
            if !is_in_level0 {
                engine.compact(Cf::Raw).unwrap();
            }
            let table = engine.inner.db.live_files().unwrap().remove(0);
            assert_eq!(table.level == 0, is_in_level0);
            drop(engine);
            flip_middle(&dir.path().join(table.name.trim_start_matches('/')));
            let engine = open(dir.path()).unwrap();
            engine.pace_flushes(true);
            add_tables(&engine, 46);
            assert_eq!(engine.pressure().percent, 100);
            // A compaction that began before the suspension may still hold some tables.
            while engine.compact_damaged().is_err() {}
            assert_eq!(engine.inner.db.live_files().unwrap().len(), 2);
            let get = |key: &str| engine.get(Cf::Raw, key.as_bytes()).unwrap();
            assert_eq!(get("a").unwrap(), key(45));
            assert!((0..50).all(|number| get(&key(number)).is_none() == (number < 46)));
        }
    });
}
