//! Tests of the RocksDB engine, including parity with the in-memory engine and file corruption.

mod blobs;
mod cache;
mod corruption;
mod crash;
mod expiry;
pub(super) mod families;
pub(crate) mod image;
mod nonblocking;
mod pressure;
mod queues;
mod reclaim;
mod same_results;
mod versions;
mod without_wal;
mod work;

use std::ops::ControlFlow;
use std::path::Path;

use super::*;
use crate::batch::WriteBatch;
use crate::engine::{Cf, Direction, Durability, Engine, EngineError, ReadView};

impl RocksEngine {
    /// Returns the size of the engine's SST files and blob files.
    pub(crate) fn data_bytes(&self) -> Result<u64, VerifyError> {
        Ok(self.live_tables()?.iter().map(|file| file.bytes).sum())
    }

    /// If `stall` is true, makes RocksDB stall writes whenever level 0 has a table. If
    /// it is false, lifts the stall.
    fn stall_writes(&self, cf: Cf, stall: bool) {
        let tables = if stall { "1" } else { "1000" };
        let options = [
            ("level0_file_num_compaction_trigger", "1000"),
            ("level0_slowdown_writes_trigger", tables),
            ("level0_stop_writes_trigger", tables),
        ];
        let handle = self.inner.handle(cf).expect("the column family exists");
        let set = self.inner.db.set_options_cf(handle, &options);
        set.expect("options that RocksDB knows");
    }

    /// Returns the block cache usage in bytes.
    fn cached_bytes(&self, cf: Cf) -> u64 {
        let handle = self.inner.handle(cf).expect("a family of this engine");
        let usage = self
            .inner
            .db
            .property_int_value_cf(handle, "rocksdb.block-cache-usage");
        usage.ok().flatten().expect("there is a block cache")
    }
}

/// Returns options with small memtables, so that little data is needed to produce SST files. The
/// WAL is on for two reasons: a killed process must lose nothing, and some tests corrupt the WAL.
pub(super) fn options() -> EngineOptions {
    EngineOptions {
        kv_wal: true,
        block_cache_bytes: 1 << 20,
        kv_memtable_bytes: 1 << 20,
        raft_engine: RaftEngineKind::Log,
        ..EngineOptions::default()
    }
}

pub(super) fn open(dir: &Path) -> Result<RocksEngine, OpenError> {
    RocksEngine::open(dir, &options())
}

pub(super) fn put(engine: &RocksEngine, cf: Cf, key: &str, value: &str, durability: Durability) {
    let mut batch = WriteBatch::new();
    batch.put(cf, key.to_owned(), value.to_owned());
    engine.write(&batch, durability).unwrap();
}

#[test]
fn scan_once_does_not_fill_the_block_cache() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let value = "v".repeat(4096);
    for number in 0..64 {
        let key = format!("key{number:03}");
        put(&engine, Cf::Default, &key, &value, Durability::Unsynced);
    }
    engine.flush().unwrap();
    let snapshot = engine.snapshot();
    let read = |view: &dyn ReadView, once: bool| {
        let mut bytes = 0;
        let mut visit = |_: &[u8], value: &[u8]| {
            bytes += value.len();
            ControlFlow::Continue(())
        };
        if once {
            view.scan_once(Cf::Default, b"", None, &mut visit)
        } else {
            view.scan(Cf::Default, b"", None, Direction::Forward, &mut visit)
        }
        .unwrap();
        assert_eq!(bytes, 64 * 4096);
        engine.cached_bytes(Cf::Default)
    };
    let blocks = 32 * 4096;
    assert!(read(&engine, true) < blocks, "of the engine");
    assert!(read(&snapshot, true) < blocks, "of a snapshot");
    assert!(
        read(&snapshot, false) >= blocks,
        "an ordinary scan fills the cache"
    );
}

#[test]
fn write_at_once_declines_instead_of_blocking() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let written = |key: &'static str| {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Default, key, "value");
        engine.write_at_once(&batch).unwrap()
    };
    let read = |key: &str| engine.get(Cf::Default, key.as_bytes()).unwrap();
    assert!(written("a"));
    engine.flush().unwrap();
    engine.stall_writes(Cf::Default, true);
    assert!(!written("b"), "RocksDB would stall the write");
    assert_eq!(read("b"), None, "nothing is written");
    assert!(engine.write_at_once(&WriteBatch::new()).unwrap());
    engine.stall_writes(Cf::Default, false);
    let hold = engine.inner.hold();
    assert!(!written("b"), "a sync or an ingestion would block it");
    drop(hold);
    assert!(written("c"));
    assert_eq!(read("a").as_deref(), Some(&b"value"[..]));
    assert_eq!(read("c").as_deref(), Some(&b"value"[..]));
}

/// The number of tombstones that a search skips is limited, so that its time is bounded.
#[test]
fn nearest_key_fails_after_too_many_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut batch = WriteBatch::new();
    for number in 0..200 {
        let key = format!("key{number:03}");
        batch.put(Cf::Raw, key.clone(), "v");
        if (50..150).contains(&number) {
            batch.delete(Cf::Raw, key);
        }
    }
    engine.write(&batch, Durability::Unsynced).unwrap();
    let nearest = |start: &str, end: &str, direction, deleted_max| {
        let range = (start.as_bytes(), end.as_bytes());
        engine.nearest_key(Cf::Raw, range, direction, deleted_max)
    };
    let (forward, backward) = (Direction::Forward, Direction::Backward);
    let found = |key: &'static str| Ok(Some(bytes::Bytes::from(key)));
    assert_eq!(nearest("key050", "z", forward, 1000), found("key150"));
    assert_eq!(nearest("a", "key150", backward, 1000), found("key049"));
    assert_eq!(nearest("key049", "z", forward, 10), found("key049"));
    assert_eq!(nearest("key150", "key150", forward, 10), Ok(None));
    for (start, end, direction) in [("key050", "z", forward), ("a", "key150", backward)] {
        let result = nearest(start, end, direction, 10);
        assert!(
            matches!(result, Err(EngineError::TooManyDeleted { .. })),
            "{result:?}"
        );
    }
}
