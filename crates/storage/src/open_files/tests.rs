//! Removes, replaces and truncates the files of open engines.

use super::*;
use crate::{
    Cf, Durability, Engine, EngineKind, EngineOptions, RaftEngineKind, ReadView, WriteBatch, keys,
};

type Setup = (EngineKind, RaftEngineKind);
type Mistake = fn(&Path);

const KV: Setup = (EngineKind::Kv, RaftEngineKind::RocksDb);
const RAFT_DB: Setup = (EngineKind::Raft, RaftEngineKind::RocksDb);
const RAFT_LOG: Setup = (EngineKind::Raft, RaftEngineKind::Log);

fn open(dir: &Path, (kind, raft_engine): Setup) -> DiskEngine {
    let options = EngineOptions {
        raft_engine,
        kv_wal: true,
        log_file_bytes: 64 << 10,
        ..EngineOptions::default()
    };
    DiskEngine::open(kind, &dir.join("engine"), &options).unwrap()
}

fn family(engine: &DiskEngine) -> Cf {
    match engine.kind() {
        EngineKind::Kv => Cf::Raft,
        EngineKind::Raft => Cf::RaftLog,
    }
}

fn put(engine: &DiskEngine, byte: u8) {
    let mut batch = WriteBatch::new();
    batch.put(
        family(engine),
        keys::raft_log(1, 1).to_vec(),
        vec![byte; 20 << 10],
    );
    engine.write(&batch, Durability::Synced).unwrap();
}

fn newest(dir: &Path, part: &str) -> PathBuf {
    let entries = fs::read_dir(dir.join("engine")).unwrap().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().contains(part));
    named.map(|entry| entry.path()).max().unwrap()
}

#[test]
fn crash_rule_lost_file_is_detected_and_rocksdb_keeps_its_writes() {
    let mistakes: [(&str, Mistake); 4] = [
        ("remove", |file| fs::remove_file(file).unwrap()),
        ("rename", |file| {
            fs::rename(file, file.with_file_name("rotated")).unwrap()
        }),
        ("replace", |file| {
            let copy = file.with_file_name("copy");
            fs::copy(file, &copy).unwrap();
            fs::rename(copy, file).unwrap();
        }),
        ("truncate", |file| fs::write(file, "").unwrap()),
    ];
    let files = [
        (KV, ".log"),
        (KV, "MANIFEST"),
        (RAFT_DB, ".log"),
        (RAFT_DB, "MANIFEST"),
        (RAFT_LOG, ".log"),
    ];
    for (setup, part) in files {
        for (name, mistake) in mistakes {
            println!("{name} {part} of {setup:?}");
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path(), setup);
            put(&engine, 1);
            let mut watched = OpenFiles::watch(engine.clone()).unwrap();
            assert_eq!(watched.check(), None);
            let file = newest(dir.path(), part);
            mistake(&file);
            put(&engine, 2);
            assert_eq!(watched.check(), Some(LostFile::File(file)));
            if setup == RAFT_LOG || (name, part) == ("truncate", "MANIFEST") {
                continue;
            }
            watched.flush().unwrap();
            watched.restore_manifest().unwrap();
            drop((watched, engine));
            let engine = open(dir.path(), setup);
            let value = engine.get(family(&engine), &keys::raft_log(1, 1));
            assert_eq!(value.unwrap().unwrap()[0], 2);
        }
    }
}

#[test]
fn log_that_is_overwritten_with_its_older_copy_is_detected() {
    for setup in [KV, RAFT_DB, RAFT_LOG] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), setup);
        put(&engine, 1);
        let file = newest(dir.path(), ".log");
        let older = fs::read(&file).unwrap();
        put(&engine, 2);
        let mut watched = OpenFiles::watch(engine.clone()).unwrap();
        fs::write(&file, older).unwrap();
        put(&engine, 3);
        assert_eq!(watched.check(), Some(LostFile::File(file)), "{setup:?}");
    }
}

#[test]
fn log_that_is_created_and_removed_between_checks_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), RAFT_DB);
    let mut watched = OpenFiles::watch(engine.clone()).unwrap();
    put(&engine, 1);
    watched.flush().unwrap();
    fs::remove_file(newest(dir.path(), ".log")).unwrap();
    assert!(matches!(watched.check(), Some(LostFile::File(_))));
}

#[test]
fn replaced_directory_is_detected() {
    for setup in [KV, RAFT_DB, RAFT_LOG] {
        let dir = tempfile::tempdir().unwrap();
        let mut watched = OpenFiles::watch(open(dir.path(), setup)).unwrap();
        let path = dir.path().join("engine");
        fs::rename(&path, dir.path().join("moved")).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(watched.check(), Some(LostFile::Dir(path)));
    }
}

#[test]
fn files_that_the_engine_rotates_or_recycles_raise_no_alarm() {
    for setup in [KV, RAFT_DB, RAFT_LOG] {
        let dir = tempfile::tempdir().unwrap();
        for _restart in 0..2 {
            let engine = open(dir.path(), setup);
            let mut watched = OpenFiles::watch(engine.clone()).unwrap();
            #[allow(clippy::disallowed_methods)]
            let writer = std::thread::spawn(move || {
                let flusher = OpenFiles::watch(engine.clone()).unwrap();
                for byte in 0..40 {
                    put(&engine, byte);
                    flusher.flush().unwrap();
                    engine.reclaim(false).unwrap();
                }
            });
            while !writer.is_finished() {
                assert_eq!(watched.check(), None, "{setup:?}");
            }
            writer.join().unwrap();
            assert_eq!(watched.check(), None, "{setup:?}");
            assert!(watched.files.len() <= 2, "obsolete files stay open");
        }
        // The `log` engine may alternate between two files.
        let rotated = if setup == RAFT_LOG { 2 } else { 8 };
        let number = number_of(&newest(dir.path(), ".log"));
        assert!(number >= Some(rotated), "{setup:?}: {number:?}");
    }
}

#[test]
fn diagnostic_files_and_an_unused_log_may_be_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("engine");
    let engine = DiskEngine::open(EngineKind::Kv, &path, &EngineOptions::default());
    let mut watched = OpenFiles::watch(engine.unwrap()).unwrap();
    for part in ["LOG", "OPTIONS", ".log"] {
        fs::remove_file(newest(dir.path(), part)).unwrap();
    }
    assert_eq!(watched.check(), None);
}
