//! Read-only access to the RocksDB database of a stopped node.
//!
//! RocksDB replays the WAL into memory, so the WAL's size limit bounds the memory that this needs.
//! RocksDB writes nothing to the directory: no WAL, info log or lock file. The WAL is checked
//! first, just as when a database is opened for writing.

use std::path::Path;

use bytes::Bytes;
use rocksdb::ReadOptions;

use super::engine::{Inner, OpenWith};
use super::opening::OpenError;
use super::options::EngineOptions;
use crate::engine::{Cf, Direction, EngineError, EngineKind, ReadView, Visitor};

/// A read-only engine. All reads see the state at the time of opening.
pub struct RocksReader {
    inner: Box<Inner>,
}

impl RocksReader {
    /// Opens the data engine in `dir`. The caller holds the lock of the data directory.
    ///
    /// # Errors
    /// If the options are invalid, the WAL is corrupt or RocksDB fails.
    pub(crate) fn open(
        dir: &Path,
        options: &EngineOptions,
        with: OpenWith,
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
