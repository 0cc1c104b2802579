//! Tests the crash rules on real files.
//!
//! A crash is simulated by copying an engine's directory while it is open (`image.rs`).

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::eraftpb::{Entry, HardState};
use strata_proto::metapb::{Peer, Region};
use strata_proto::raft_serverpb::RegionLocalState;
use strata_proto::stratapb::RaftApplyState;
use strata_raft::Storage;
use tempfile::TempDir;

use super::image::copy;
use super::{open, options};
use crate::batch::WriteBatch;
use crate::disk::DiskEngine;
use crate::engine::{Cf, Durability, Engine, EngineError, EngineKind, Engines, ReadView};
use crate::error::{Error, StartCheckError};
use crate::keys;
use crate::peer_storage::PeerStorage;
use crate::raft_log::LogError;
use crate::region_records::{write_apply_state, write_region_state};
use crate::rocks::OpenError;
use crate::wal::WalError;

const BLOCK: u64 = 32 * 1024;

fn open_raft(dir: &Path) -> Result<DiskEngine, OpenError> {
    DiskEngine::open(EngineKind::Raft, dir, &options())
}

/// Returns the newest log file in a directory.
fn log_file(dir: &Path) -> PathBuf {
    let mut logs: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    logs.sort();
    logs.pop().expect("there is a log")
}

fn flip(file: &Path, byte: u64, mask: u8) {
    let mut bytes = fs::read(file).unwrap();
    bytes[byte as usize] ^= mask;
    fs::write(file, bytes).unwrap();
}

fn truncate(file: &Path, length: u64) {
    fs::OpenOptions::new()
        .write(true)
        .open(file)
        .unwrap()
        .set_len(length)
        .unwrap();
}

fn length(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len()
}

const KEYS: usize = 1000;

/// Returns the directory of a crashed Raft engine with 1,000 synced keys, one per batch.
fn thousand_keys() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_raft(dir.path()).unwrap();
    for n in 0..KEYS {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, format!("{n:04}"), vec![n as u8; 200]);
        engine.write(&batch, Durability::Synced).unwrap();
    }
    copy(dir.path())
}

/// Size of each record in `thousand_keys`.
const RECORD: u64 = 32 + 1 + 1 + 4 + 2 + 200;
/// Offset of the first record.
const FIRST_RECORD: u64 = 4096;

fn count(engine: &DiskEngine) -> usize {
    let mut count = 0;
    let mut visit = |key: &[u8], _: &[u8]| {
        assert_eq!(
            key,
            format!("{count:04}").as_bytes(),
            "a prefix of the writes"
        );
        count += 1;
        std::ops::ControlFlow::Continue(())
    };
    let forward = crate::Direction::Forward;
    engine
        .scan(Cf::RaftLog, b"", None, forward, &mut visit)
        .unwrap();
    count
}

#[test]
fn crash_rule_raft_wal_recovery_never_drops_synced_records_silently() {
    // Synced records survive.
    let dir = thousand_keys();
    assert_eq!(count(&open_raft(dir.path()).unwrap()), KEYS);

    // If the last synced record is truncated, the log is refused. If a power cut also lost the
    // synced marker, the truncation looks like a torn write. The log then opens, and loses only
    // that record.
    let dir = thousand_keys();
    let end = FIRST_RECORD + KEYS as u64 * RECORD;
    truncate(&log_file(dir.path()), end - 10);
    let line = open_raft(dir.path()).unwrap_err().to_string();
    let location = format!("at offset {}", end - RECORD);
    assert!(line.contains(&location), "{location}: {line}");
    std::fs::remove_file(dir.path().join("synced")).unwrap();
    assert_eq!(count(&open_raft(dir.path()).unwrap()), KEYS - 1);

    // Only the last record can be torn, so a flipped bit in an earlier record is corruption. The
    // log is refused, and the error gives the file and offset.
    let original = thousand_keys();
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..30 {
        let dir = copy(original.path());
        let log = log_file(dir.path());
        let byte = rng.random_range(FIRST_RECORD..end - RECORD);
        flip(&log, byte, 1 << rng.random_range(0..8));
        let record = byte - (byte - FIRST_RECORD) % RECORD;
        assert_eq!(damage(dir.path()), (log, LogError::Record(record)));
    }
    let dir = copy(original.path());
    let log = log_file(dir.path());
    flip(&log, 20, 1);
    assert_eq!(damage(dir.path()), (log, LogError::Header));
}

/// Expects the Raft engine in `dir` to be refused as damaged. Returns the file and the cause.
fn damage(dir: &Path) -> (PathBuf, LogError) {
    match open_raft(dir).unwrap_err() {
        OpenError::DamagedRaftLog(damage) => (damage.file, damage.cause),
        other => panic!("expected damage, got {other}"),
    }
}

/// Corruption can turn a record's type into one of the types that RocksDB uses in recycled WAL
/// files. With WAL recycling off, RocksDB would loop forever on such a record, so the WAL must be
/// refused before RocksDB opens it.
#[test]
fn crash_rule_kv_wal_with_a_recyclable_record_type_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raw, "key", "value");
    engine.write(&batch, Durability::Synced).unwrap();
    let crashed = copy(dir.path());
    let log = log_file(crashed.path());
    // Flip bit 2 of the first record's type, which turns type 1 into type 5. The record is in the
    // WAL's last block, where any other kind of corruption would be treated as a torn write.
    flip(&log, 6, 4);
    let before = fs::read(&log).unwrap();
    let error = open(crashed.path()).unwrap_err();
    let OpenError::DamagedWal { damage, .. } = &error else {
        panic!("expected damage, got {error}");
    };
    assert_eq!((damage.offset, damage.cause), (0, WalError::ForeignType(5)));
    assert!(error.to_string().contains("at offset 0"), "{error}");
    assert_eq!(before, fs::read(&log).unwrap(), "the log is as it was");
}

/// Before data directory format 2, the Raft engine's directory held a RocksDB database. Its WAL
/// files could be mistaken for Raft log files, because both are named in the same way.
#[test]
fn raft_engine_of_an_earlier_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let error = open_raft(dir.path()).unwrap_err();
    let foreign = OpenError::ForeignRaftEngine(dir.path().to_owned());
    assert_eq!(error, foreign);
}

/// Environment variable that passes the engine's directory to the child process of the test below.
const CHILD: &str = "STRATA_TEST_FAILED_SYNC_DIR";

/// Sets a file size limit to make a real write fail. The engine then refuses all writes, even after
/// the limit is lifted.
#[test]
fn crash_rule_failed_write_on_real_files_poisons_the_engine() {
    if let Some(dir) = std::env::var_os(CHILD) {
        return fail_a_real_write(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    // The file size limit applies to a whole process, so the test reruns itself in a child process.
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture"])
        .arg("rocks::tests::crash::crash_rule_failed_write_on_real_files_poisons_the_engine")
        .env(CHILD, dir.path())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    let acknowledged: usize = text
        .lines()
        .find_map(|line| line.split_once("acknowledged "))
        .and_then(|(_, count)| count.trim().parse().ok())
        .unwrap_or_else(|| panic!("the child did not report: {text}"));
    assert!(acknowledged > 0);
    // All acknowledged writes survive the child's exit.
    let engine = open_raft(dir.path()).unwrap();
    assert!(count(&engine) >= acknowledged);
}

fn fail_a_real_write(dir: &Path) {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    use nix::sys::signal::{SigHandler, Signal, signal};
    let engine = open_raft(dir).unwrap();
    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(Signal::SIGXFSZ, SigHandler::SigIgn) }.unwrap();
    let (_, hard) = getrlimit(Resource::RLIMIT_FSIZE).unwrap();
    setrlimit(Resource::RLIMIT_FSIZE, 200_000, hard).unwrap();
    let write = |n: usize| {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, format!("{n:04}"), vec![1; 1000]);
        engine.write(&batch, Durability::Synced)
    };
    let (acknowledged, first) = (0..1000)
        .find_map(|n| write(n).err().map(|error| (n, error)))
        .expect("the log cannot grow without end");
    assert!(matches!(first, EngineError::WriteFailed { .. }), "{first}");
    assert!(first.is_fatal());
    setrlimit(Resource::RLIMIT_FSIZE, hard, hard).unwrap();
    let poisoned = |result| matches!(result, Err(EngineError::Poisoned { .. }));
    assert!(poisoned(write(acknowledged)));
    assert!(poisoned(engine.make_durable()));
    let line = format!("\nacknowledged {acknowledged}\n");
    std::io::stdout().write_all(line.as_bytes()).unwrap();
}

const REGION: u64 = 9;
const LAST: u64 = 500;

fn apply_state(applied: u64, truncated: u64) -> RaftApplyState {
    let term = |index| if index == 5 { 5 } else { 6 };
    RaftApplyState {
        applied_index: applied,
        applied_term: term(applied),
        truncated_index: truncated,
        truncated_term: term(truncated),
        region_clock_ms: 0,
        is_sealed: false,
    }
}

/// Simulates a node that was killed after it appended and applied one region's entries up to
/// `LAST`. The appends were synced, but the applied writes were not. Returns the directories of the
/// node's data engine and Raft engine.
fn killed_node() -> (TempDir, TempDir) {
    let dirs = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let engines = open_both(&dirs).unwrap();
    let mut kv = WriteBatch::new();
    let region = Region {
        id: REGION,
        peers: vec![Peer {
            id: 1,
            store_id: 1,
            ..Peer::default()
        }],
        ..Region::default()
    };
    let local = RegionLocalState {
        region: Some(region.clone()),
        ..RegionLocalState::default()
    };
    write_region_state(&mut kv, &local);
    write_apply_state(&mut kv, REGION, &apply_state(5, 5));
    engines.kv.write(&kv, Durability::Synced).unwrap();
    let mut raft = WriteBatch::new();
    let first = crate::bootstrap::BOOTSTRAP_INDEX;
    let state = strata_proto::raft_serverpb::RaftLocalState {
        hard_state: Some(HardState {
            term: 6,
            vote: 0,
            commit: first,
        }),
        last_index: first,
    };
    crate::region_records::write_raft_state(&mut raft, REGION, &state);
    engines.raft.write(&raft, Durability::Synced).unwrap();
    let mut storage = load(&engines).unwrap();
    for index in first + 1..=LAST {
        let entry = Entry {
            index,
            term: 6,
            data: Bytes::from(vec![index as u8; 300]),
            ..Entry::default()
        };
        let mut raft = WriteBatch::new();
        storage.append(index, std::slice::from_ref(&entry), None, &mut raft);
        engines.raft.write(&raft, Durability::Synced).unwrap();
        storage.on_persisted(index, 0);
        let mut kv = WriteBatch::new();
        kv.put(
            Cf::Raw,
            keys::data_key(&index.to_be_bytes()),
            entry.encode_to_vec(),
        );
        write_apply_state(&mut kv, REGION, &apply_state(index, 5));
        engines.kv.write(&kv, Durability::Unsynced).unwrap();
        storage.set_apply_state(apply_state(index, 5));
    }
    (copy(dirs.0.path()), copy(dirs.1.path()))
}

fn open_both(dirs: &(TempDir, TempDir)) -> Result<Engines<DiskEngine>, OpenError> {
    let raft = open_raft(dirs.1.path())?;
    let kv = DiskEngine::open(EngineKind::Kv, dirs.0.path(), &options())?;
    Ok(Engines::new(kv, raft))
}

fn load(engines: &Engines<DiskEngine>) -> Result<PeerStorage<DiskEngine>, Error> {
    let loaded = PeerStorage::load(engines, REGION, 1)?;
    Ok(loaded.expect("the region is known"))
}

#[test]
fn bad_input_truncated_raft_wal_is_refused() {
    // Without truncation, everything is recovered.
    let storage = load(&open_both(&killed_node()).unwrap()).unwrap();
    assert_eq!(
        (storage.applied_index(), storage.last().index),
        (LAST, LAST)
    );

    // Truncate the log so that many records are lost.
    let dirs = killed_node();
    truncate(&log_file(dirs.1.path()), FIRST_RECORD + 2 * BLOCK);
    let line = open_both(&dirs).unwrap_err().to_string();
    assert!(line.contains("damaged record at offset "), "{line}");
    // Without the synced marker, the truncation looks like a torn write, so the engine opens. The
    // startup check still detects the lost entries.
    std::fs::remove_file(dirs.1.path().join("synced")).unwrap();
    let engines = open_both(&dirs).unwrap();
    let error = load(&engines).unwrap_err();
    let Error::StartCheck { region_id, cause } = &error else {
        panic!("expected a start check error, got {error}");
    };
    assert_eq!(*region_id, REGION);
    let StartCheckError::AppliedAboveLast { applied, last } = *cause else {
        panic!("expected applied above last, got {cause}");
    };
    assert_eq!(applied, LAST);
    assert!(last < LAST && last > 5);
    assert!(error.is_fatal());
}

#[test]
fn bad_input_flipped_bit_in_raft_wal_is_refused() {
    let dirs = killed_node();
    let log = log_file(dirs.1.path());
    flip(&log, 3 * BLOCK + 1234, 0x20);
    let error = open_both(&dirs).unwrap_err();
    let line = error.to_string();
    assert!(
        !line.contains('\n') && line.contains("raft engine: damaged log"),
        "{line}"
    );
    assert!(line.contains(log.to_str().unwrap()), "{line}");

    // Corruption after the last record is ignored.
    let (kv, raft) = killed_node();
    let log = log_file(raft.path());
    flip(&log, length(&log) - 100, 0x40);
    let storage = load(&open_both(&(kv, raft)).unwrap()).unwrap();
    assert_eq!(storage.last().index, LAST);
}

#[test]
fn bad_input_flipped_bit_in_kv_wal_causes_replay_or_refusal() {
    // Writes that the data engine lost are replayed from the Raft log.
    let dirs = killed_node();
    let log = log_file(dirs.0.path());
    flip(&log, BLOCK + 4321, 0x10);
    let engines = open_both(&dirs).unwrap();
    let storage = load(&engines).unwrap();
    let applied = storage.applied_index();
    assert!(applied < LAST, "the tail was dropped");
    let has = |index: u64| {
        let key = keys::data_key(&index.to_be_bytes());
        engines.kv.get(Cf::Raw, &key).unwrap().is_some()
    };
    assert!(
        has(applied) && !has(applied + 1),
        "data and apply state agree"
    );
    // Read the entries to replay in a loop, because each call returns only a limited number.
    let mut replayed = applied;
    while replayed < LAST {
        let part = storage.entries(replayed + 1, LAST + 1, u64::MAX).unwrap();
        assert_eq!(part[0].index, replayed + 1);
        replayed += part.len() as u64;
    }
    assert_eq!(replayed, LAST);
    assert!(storage.hard_state().commit >= applied);
    drop((storage, engines));

    // If the Raft log was compacted beyond the recovered applied index, the startup check fails.
    let (kv, raft) = killed_node();
    flip(&log_file(kv.path()), BLOCK + 4321, 0x10);
    let dirs = (kv, raft);
    let engines = open_both(&dirs).unwrap();
    let mut compact = WriteBatch::new();
    let (first, kept) = (keys::raft_log(REGION, 0), keys::raft_log(REGION, LAST - 10));
    compact.delete_range(Cf::RaftLog, first, kept);
    engines.raft.write(&compact, Durability::Synced).unwrap();
    let error = load(&engines).unwrap_err();
    let cause = StartCheckError::MissingEntry {
        index: 6,
        truncated: 5,
        last: LAST,
    };
    assert_eq!(
        error,
        Error::StartCheck {
            region_id: REGION,
            cause
        }
    );

    // An unexpected record type is refused before RocksDB reads it.
    let dirs = killed_node();
    flip(&log_file(dirs.0.path()), 6, 4);
    let error = open_both(&dirs).unwrap_err();
    assert!(matches!(
        error,
        OpenError::DamagedWal {
            engine: EngineKind::Kv,
            ..
        }
    ));
}
