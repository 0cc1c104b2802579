//! A RocksDB that is only read, of a process that has stopped.
//!
//! RocksDB replays the write-ahead logs into memory, at most as much as the settings let them grow,
//! and writes nothing to the folder: no write-ahead log, no info log, no lock of its own. The logs
//! are scanned first, as for an engine that is opened for writing.

use std::path::Path;

use bytes::Bytes;
use rocksdb::ReadOptions;

use super::engine::{Inner, OpenWith};
use super::opening::OpenError;
use super::options::EngineOptions;
use crate::engine::{Cf, Direction, EngineError, EngineKind, ReadView, Visitor};

/// An engine, to be read only. All reads see the state of its opening.
pub struct RocksReader {
    inner: Box<Inner>,
}

impl RocksReader {
    /// Opens the kv engine in `dir`. The caller holds the lock of the data folder.
    ///
    /// # Errors
    /// If the settings, the logs or RocksDB refuse.
    pub(crate) fn open(
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith<'_>,
    ) -> Result<Self, OpenError> {
        let inner = Inner::open_read_only(EngineKind::Kv, dir, None, options, with)?;
        Ok(Self::new(inner))
    }

    pub(crate) fn new(inner: Inner) -> Self {
        Self {
            inner: Box::new(inner),
        }
    }
}

impl ReadView for RocksReader {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.inner.get(cf, key, &ReadOptions::default())
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let options = ReadOptions::default();
        self.inner.scan(cf, (start, end), direction, options, visit)
    }
}

impl std::fmt::Debug for RocksReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RocksReader")
    }
}
