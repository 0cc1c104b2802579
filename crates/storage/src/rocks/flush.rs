//! Flushes that have certainly ended.
//!
//! In an engine without a log only tables are durable: a synced write is followed by an atomic flush of
//! all column families. RocksDB (up to 11.8 at least) may return from that too early where another
//! flush is under way: it looks for the memtable of one column family by the number of another's.
//!
//! Number  Before each flush its number is written, after all data that the flush must cover.
//! Flush   RocksDB flushes, and this thread waits.
//! Look    If the number is not in the tables yet, the flush is repeated. Each return means that some flush
//!         has ended, so this does not spin.
//!
//! The number is in the column family `raft`. Flushes are atomic, so it covers the others.

use parking_lot::Mutex;
use rocksdb::{FlushOptions, WriteOptions};

use super::engine::{Inner, RocksEngine};
use super::families::Database;
use crate::engine::{Cf, Engine, EngineError};
use crate::keys;

/// Number of the last flush that was asked for.
#[derive(Default)]
pub(super) struct FlushNumber(Mutex<u64>);

impl FlushNumber {
    /// Reads the number in a database; 0 if there is none.
    pub(super) fn in_database(db: &Database) -> Result<Self, rocksdb::Error> {
        let raft = db.cf_handle(Cf::Raft.name());
        let stored = raft.map(|raft| db.get_cf(&raft, keys::FLUSH_NUMBER));
        let stored = stored.transpose()?.flatten();
        Ok(FlushNumber(Mutex::new(number_of(stored))))
    }
}

/// A number as it is stored; 0 where there is none.
fn number_of(stored: Option<impl AsRef<[u8]>>) -> u64 {
    let stored = stored.and_then(|bytes| bytes.as_ref().try_into().ok());
    stored.map_or(0, u64::from_be_bytes)
}

impl RocksEngine {
    /// Writes the memtables of all column families to files, at one moment if the
    /// settings ask for atomic flush. Waits for it.
    ///
    /// # Errors
    /// `WriteFailed` and `Poisoned`, both fatal.
    pub fn flush(&self) -> Result<(), EngineError> {
        self.inner.check_writable()?;
        if self.inner.wal {
            return self.inner.flush_memtables();
        }
        let number = self.inner.number_flush()?;
        loop {
            self.inner.flush_memtables()?;
            if number_of(self.get_durable(Cf::Raft, &keys::FLUSH_NUMBER)?) >= number {
                return Ok(());
            }
        }
    }
}

impl Inner {
    fn number_flush(&self) -> Result<u64, EngineError> {
        // Held over the write: a later number must not be overwritten.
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
        let handles: Vec<_> = self.families.existing().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let flushed = self.db.flush_cfs_opt(&handles, &options);
        flushed.map_err(|error| self.fail(error))
    }
}
