//! Tests of the `log` Raft engine: reads, crashes, corruption, concurrency and space bounds.
//!
//! Most tests use an in-memory directory ([`mem_dir`]); a few use the real disk. Random tests are
//! seeded and report the seed that failed.

mod bounds;
mod crash;
mod damage;
mod disk;
mod failure;
mod generator;
mod index;
mod mem_dir;
mod model;
mod threads;

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::log::Log;
use super::recovery::{LogError, RecoveryError};
use crate::batch::{Change, WriteBatch};
use crate::engine::{Cf, Direction, Durability, EngineError};
use crate::keys;
use mem_dir::MemDir;

/// File size, small enough that files rotate constantly.
const FILE_BYTES: u64 = 16 << 10;

/// The expected contents of the log.
type Content = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &MemDir) -> Log<MemDir> {
    open_with(dir, FILE_BYTES)
}

fn open_with(dir: &MemDir, file_bytes: u64) -> Log<MemDir> {
    try_open(dir, file_bytes).unwrap_or_else(|error| panic!("the log is refused: {error}"))
}

fn try_open(dir: &MemDir, file_bytes: u64) -> Result<Log<MemDir>, RecoveryError> {
    Log::open(dir.clone(), file_bytes, true)
}

/// Checks that opening the log fails, and returns the number of the corrupt file and the error.
fn refusal(dir: &MemDir) -> (u32, LogError) {
    match try_open(dir, FILE_BYTES) {
        Ok(_) => panic!("the log is damaged and was opened"),
        Err(RecoveryError::System(error)) => panic!("expected corruption, got {error}"),
        Err(RecoveryError::Damage(damage)) => {
            let number = damage.file.file_stem().unwrap().to_str().unwrap();
            (number.parse().unwrap(), damage.cause)
        }
    }
}

/// Applies a batch to a plain map.
fn change(content: &mut Content, batch: &WriteBatch) {
    for change in batch.changes() {
        match change {
            Change::Put { key, value, .. } => {
                content.insert(key.to_vec(), value.joined().to_vec());
            }
            Change::Delete { key, .. } => {
                content.remove(&key[..]);
            }
            Change::DeleteRange { start, end, .. } => {
                content.retain(|key, _| !(start[..] <= key[..] && key[..] < end[..]));
            }
        }
    }
}

/// Returns what a scan of the whole log finds, if it pauses at its first key to run `meanwhile`.
fn all_around(log: &Log<MemDir>, meanwhile: impl FnOnce()) -> Content {
    let (mut found, mut meanwhile) = (Content::new(), Some(meanwhile));
    let mut visit = |key: &[u8], value: &[u8]| {
        if let Some(run) = meanwhile.take() {
            run();
        }
        found.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    log.scan(Cf::RaftLog, (b"", None), Direction::Forward, &mut visit)
        .unwrap();
    found
}

/// Returns all keys and values in the log.
fn all(log: &Log<MemDir>) -> Content {
    let mut found = Content::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        let before = found.insert(key.to_vec(), value.to_vec());
        assert_eq!(before, None, "visited twice: {key:?}");
        ControlFlow::Continue(())
    };
    log.scan(Cf::RaftLog, (b"", None), Direction::Forward, visit)
        .unwrap_or_else(|error| panic!("cannot be read: {error}"));
    found
}

fn put_entry(region_id: u64, index: u64, value: &[u8]) -> WriteBatch {
    put_record(keys::raft_log(region_id, index), value)
}

fn put_record(key: impl Into<Vec<u8>>, value: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Cf::RaftLog, key.into(), value.to_vec());
    batch
}

/// Returns a batch that deletes a region's entries in `[low, high)`.
fn delete_entries(region_id: u64, low: u64, high: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let (low, high) = (
        keys::raft_log(region_id, low),
        keys::raft_log(region_id, high),
    );
    batch.delete_range(Cf::RaftLog, low, high);
    batch
}

fn write(log: &Log<MemDir>, batch: &WriteBatch) {
    log.write(batch, Durability::Unsynced).unwrap();
}

fn write_synced(log: &Log<MemDir>, batch: &WriteBatch) {
    log.write(batch, Durability::Synced).unwrap();
}

fn get(log: &Log<MemDir>, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
    let found = log.get(Cf::RaftLog, key)?;
    Ok(found.map(|value| value.to_vec()))
}
