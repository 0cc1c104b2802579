//! Tests of damage that is found at startup. The node must either restore the damaged file or
//! classify the failure as damage. The classification matters, because only damage triggers the
//! node's automatic repair.

use rand::{Rng, SeedableRng};

use super::*;
use crate::{Damage, MemEngine};

const ENTRIES: u64 = 50;

fn open_with_rocksdb(path: &Path) -> Result<DataDir, DataDirError> {
    let options = EngineOptions {
        raft_engine: RaftEngineKind::RocksDb,
        ..options()
    };
    DataDir::open(path, &options, &expected())
}

fn write_entries(dir: &DataDir) {
    let (mut batch, mut random) = (WriteBatch::new(), rand_chacha::ChaCha8Rng::seed_from_u64(1));
    for index in 0..ENTRIES {
        let mut value = vec![0; 4000];
        random.fill_bytes(&mut value);
        batch.put(Cf::RaftLog, keys::raft_log(2, index), value);
    }
    (dir.engines().raft.write(&batch, Durability::Synced)).unwrap();
}

/// Creates a store with log entries in one table, and flips a bit in one of the entries. Returns
/// the table's path and its original contents.
fn corrupt_entries(path: &Path) -> (PathBuf, Vec<u8>) {
    let mut dir = open_with_rocksdb(path).unwrap();
    let spec = ClusterSpec::new(&[1, 2, 3], "strata", 6, 3).unwrap();
    dir.bootstrap(&spec.ident(1, 42), &spec.layout()).unwrap();
    write_entries(&dir);
    drop(dir);
    // Opening the engine flushes the contents of its WAL to an SST file.
    let tables = open_with_rocksdb(path).unwrap().engines().raft.tables();
    let table = tables.unwrap().into_iter().max_by_key(|table| table.bytes);
    let table = table.unwrap().path;
    let intact = fs::read(&table).unwrap();
    let mut bytes = intact.clone();
    bytes[intact.len() / 2] ^= 1;
    fs::write(&table, bytes).unwrap();
    (table, intact)
}

#[track_caller]
fn assert_refused_as_damaged(path: &Path, table: &Path) {
    let error = open_with_rocksdb(path).unwrap_err();
    let line = error.damage().unwrap_or_else(|| panic!("{error}"));
    assert!(line.contains(table.to_str().unwrap()), "{line}");
}

#[test]
fn startup_fails_after_a_read_finds_a_corrupt_raft_table_until_the_table_is_restored() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    let (table, intact) = corrupt_entries(path);
    let dir = open_with_rocksdb(path).unwrap();
    let read = |index| (dir.engines().raft).get(Cf::RaftLog, &keys::raft_log(2, index));
    assert!((0..ENTRIES).any(|index| read(index).is_err()));
    drop(dir);
    for _ in 0..2 {
        assert_refused_as_damaged(path, &table);
    }
    fs::write(&table, intact).unwrap();
    open_with_rocksdb(path).unwrap();
    assert_eq!(Damage::load(&path.join("raftdb")).get(), None);
}

#[test]
#[allow(clippy::disallowed_methods)]
fn startup_fails_after_a_compaction_finds_a_corrupt_raft_table() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    let (table, _) = corrupt_entries(path);
    // Each startup adds a table that overlaps the corrupt table. Eventually RocksDB tries to
    // compact these tables.
    let is_recorded = |_| {
        let Ok(dir) = open_with_rocksdb(path) else {
            return true;
        };
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, keys::raft_log(2, 1), "entry");
        // Ignore the result: the write fails if the compaction has already failed.
        let _ = dir.engines().raft.write(&batch, Durability::Synced);
        std::thread::sleep(std::time::Duration::from_millis(20));
        while dir.engines().raft.pressure().compactions > 0 {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        Damage::load(&path.join("raftdb")).get().is_some()
    };
    assert!((0..200).any(is_recorded));
    assert_refused_as_damaged(path, &table);
}

#[test]
fn unreadable_apply_state_is_reported_as_damage_at_startup() {
    let engines = MemEngine::new_pair();
    let spec = ClusterSpec::new(&[1], "strata", 6, 1).unwrap();
    bootstrap::write_bootstrap(&engines, &spec.ident(1, 42), &spec.layout()).unwrap();
    let key = keys::apply_state(2);
    (engines.kv).corrupt(Cf::Raft, &key, &[&key[..], &[0]].concat());
    let loaded = PeerStorage::load(&engines, 2, 1);
    assert!(loaded.is_err_and(|error| error.is_damage()));
}

#[test]
fn damaged_or_missing_format_file_is_restored_from_its_spare_copy() {
    let dir = initialised();
    let reopen = || open(dir.path(), &expected()).unwrap();
    for name in ["FORMAT", "FORMAT.spare", "FORMAT"] {
        let file = dir.path().join(name);
        for damage in [None, Some("stsata 8\n"), Some("strata 0\n")] {
            match damage {
                Some(text) => fs::write(&file, text).unwrap(),
                None => fs::remove_file(&file).unwrap(),
            }
            assert_eq!(reopen().ident().unwrap().incarnation, 42);
            assert_eq!(fs::read_to_string(&file).unwrap(), "strata 10\n");
        }
    }
}

#[test]
fn dir_is_refused_if_the_format_file_is_missing_and_its_spare_has_a_newer_version() {
    let dir = initialised();
    fs::write(dir.path().join("FORMAT.spare"), "strata 11\n").unwrap();
    fs::remove_file(dir.path().join("FORMAT")).unwrap();
    let error = refused(dir.path(), &expected());
    assert!(matches!(error, DataDirError::NewerFormat { found: 11, .. }));
}

#[test]
fn missing_raft_log_is_reported_as_damage_only_if_the_synced_marker_remains() {
    let dir = initialised();
    let raft = dir.path().join("raft");
    for file in crate::wal::log_files(&raft).unwrap() {
        fs::remove_file(file).unwrap();
    }
    let error = open(dir.path(), &expected()).unwrap_err();
    assert!(error.damage().is_some(), "{error}");
    fs::remove_file(raft.join("synced")).unwrap();
    let error = open(dir.path(), &expected()).unwrap_err();
    assert_eq!(error.damage(), None, "{error}");
}
