//! Flushes that are guaranteed to be complete when they return.
//!
//! In an engine without a WAL only SST files are durable, so a synced write is followed by an
//! atomic flush of all column families. RocksDB (at least up to 11.8) may return from that flush
//! too early if another flush is in progress. This happens because RocksDB uses one column family's
//! memtable ID to look up another family's memtable. The workaround is:
//!
//! 1. Write a flush number after all the data that the flush must cover.
//! 2. Ask RocksDB to flush, and wait.
//! 3. If the number is not in the SST files yet, flush again. This is not a busy loop, because
//!    RocksDB returns only after some flush has finished.
//!
//! The number is in the `raft` column family. Flushes are atomic, so once the number is in an SST
//! file, the other families have been flushed too.
//!
//! Each flush adds files to level 0, so a *paced* flush first waits while compactions are behind.
//! RocksDB's own wait is avoided: it cannot be cancelled, never ends if the compaction fails, and
//! would block a writer that creates a column family.
//! Repairs must not wait for a whole compaction, so the wait is limited while level 0 has room. A
//! flush that proceeds regardless then merges the newest files, to make room for the next.

use std::sync::atomic::Ordering;
use std::time::Duration;

use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, ErrorKind, WriteOptions};

use super::engine::{Inner, RocksEngine};
use super::families::{Database, with_error};
use crate::engine::{Cf, Engine, EngineError};
use crate::keys;
use crate::shared_thread::assert_may_block;

/// How often a waiting flush checks whether compactions have caught up or failed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of checks, about five seconds, after which a flush proceeds if level 0 has any room.
const POLLS_MAX: u64 = 250;

/// Number of the last requested flush.
#[derive(Default)]
pub(super) struct FlushNumber(Mutex<u64>);

impl FlushNumber {
    /// Reads the flush number from a database, or 0 if there is none.
    pub(super) fn in_database(db: &Database) -> Result<Self, rocksdb::Error> {
        let raft = db.cf_handle(Cf::Raft.name());
        let stored = raft.map(|raft| db.get_cf(&raft, keys::FLUSH_NUMBER));
        let stored = stored.transpose()?.flatten();
        Ok(FlushNumber(Mutex::new(number_of(stored))))
    }
}

/// Decodes a stored flush number, or returns 0 if there is none.
fn number_of(stored: Option<impl AsRef<[u8]>>) -> u64 {
    let stored = stored.and_then(|bytes| bytes.as_ref().try_into().ok());
    stored.map_or(0, u64::from_be_bytes)
}

impl RocksEngine {
    /// Flushes the memtables of all column families atomically, and waits for completion.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    pub fn flush(&self) -> Result<(), EngineError> {
        self.flush_paced(|| self.inner.paces_flushes.load(Ordering::Relaxed))
    }

    /// Flushes, but first waits for compactions if `is_paced` returns true.
    pub(crate) fn flush_paced(&self, is_paced: impl Fn() -> bool) -> Result<(), EngineError> {
        assert_may_block("a flush");
        let inner = &self.inner;
        inner.check_writable()?;
        self.hold_compactions(self.free_bytes());
        inner.wait_while_stopped()?;
        let number = (!inner.wal).then(|| inner.number_flush()).transpose()?;
        let is_durable = |number| {
            let stored = self.get_durable(Cf::Raft, &keys::FLUSH_NUMBER);
            stored.map(|stored| number_of(stored) >= number)
        };
        let mut polls = 0;
        while is_paced() && inner.is_behind() && (polls < POLLS_MAX || inner.is_far_behind()) {
            polls += 1;
            inner.pause()?;
            // Another flush may have covered the data, such as that of a full memtable.
            if number.is_some_and(|number| is_durable(number) == Ok(true)) {
                return Ok(());
            }
        }
        loop {
            inner.flush_memtables()?;
            if number.map_or(Ok(true), is_durable)? {
                self.trim_level0();
                return Ok(());
            }
        }
    }
}

impl Inner {
    /// Waits for compactions a little. No other thread suspends failed ones during startup.
    #[allow(clippy::disallowed_methods)]
    fn pause(&self) -> Result<(), EngineError> {
        std::thread::sleep(POLL_INTERVAL);
        self.suspend_failed_compactions();
        self.check_writable()
    }

    /// Waits until RocksDB accepts writes. Unlike a stalled write, this ends if a compaction fails.
    pub(super) fn wait_while_stopped(&self) -> Result<(), EngineError> {
        while self.db.property_int_value("rocksdb.is-write-stopped") == Ok(Some(1)) {
            // An empty write reports a background error, after which writes never resume.
            let mut options = WriteOptions::default();
            options.disable_wal(true);
            options.set_no_slowdown(true);
            match self.db.write_opt(rocksdb::WriteBatch::default(), &options) {
                Err(error) if error.kind() != ErrorKind::Incomplete => return Err(self.fail(error)),
                _ => self.pause()?,
            }
        }
        Ok(())
    }

    fn number_flush(&self) -> Result<u64, EngineError> {
        // Hold the lock during the write, so that a lower number never overwrites a higher one.
        let mut number = self.flush_number.0.lock();
        *number += 1;
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let raft = self.handle(Cf::Raft)?;
        let stored = number.to_be_bytes();
        let written = self
            .db
            .put_cf_opt(raft, keys::FLUSH_NUMBER, stored, &options);
        written.map_err(|error| self.fail(error))?;
        Ok(*number)
    }

    fn flush_memtables(&self) -> Result<(), EngineError> {
        let _frozen = self.families.freeze();
        let mut handles = Vec::from_iter(self.families.existing().map(|family| family.inner()));
        // Unless it would wait for a compaction, let RocksDB wait for earlier flushes.
        let may_stall = self.is_behind();
        // SAFETY: the handles belong to the open database, and the options outlive the call.
        let flushed = unsafe {
            let (db, options) = (self.db.as_raw_ptr(), ffi::rocksdb_flushoptions_create());
            ffi::rocksdb_flushoptions_set_wait(options, 1);
            ffi::rocksdb_flushoptions_set_allow_write_stall(options, may_stall.into());
            let count = handles.len() as i32;
            let flushed = with_error(|error| {
                ffi::rocksdb_flush_cfs(db, options, handles.as_mut_ptr(), count, error);
            });
            ffi::rocksdb_flushoptions_destroy(options);
            flushed
        };
        flushed.map_err(|error| self.fail(error))
    }
}
