//! Point-in-time views of a RocksDB database.
//!
//! A snapshot keeps the database open. It is registered in `ExpiryClocks`, so that the compaction
//! filter drops no value that the snapshot can see. Clones share one snapshot. Dropping the last
//! clone first releases the snapshot, and then the reference to the database.

use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{ReadOptions, SnapshotWithThreadMode};

use super::engine::Inner;
use super::families::Database;
use super::page_cache;
use super::tombstones::{RangesEpoch, SKIPPED_MAX};
use crate::engine::{Cf, Direction, EngineError, ReadView, Seeker, Visitor};
use crate::expiry::SnapshotGuard;

/// A point-in-time view of a [`RocksEngine`](super::RocksEngine).
#[derive(Clone)]
pub struct RocksSnapshot {
    open: Arc<OpenSnapshot>,
}

/// The state that the clones of a snapshot share. Field order matters: the snapshot must be dropped
/// before its database.
struct OpenSnapshot {
    snapshot: SnapshotWithThreadMode<'static, Database>,
    /// The version of the empty-range cache when the snapshot was taken. Only ranges recorded up to
    /// then are known to be empty in the snapshot.
    epoch: RangesEpoch,
    _guard: SnapshotGuard,
    inner: Arc<Inner>,
}

impl RocksSnapshot {
    /// Takes a snapshot of a database's current state.
    pub(super) fn take(inner: &Arc<Inner>) -> Self {
        let guard = inner.clocks.register_snapshot();
        let epoch = inner.empty_ranges.epoch();
        let snapshot = inner.db.snapshot();
        // SAFETY: the snapshot borrows `inner.db`, which lives in an `Arc` that the same
        // `OpenSnapshot` holds and never exposes mutably. The database is neither moved nor dropped
        // before the snapshot, because fields are dropped in declaration order.
        let snapshot = unsafe {
            std::mem::transmute::<
                SnapshotWithThreadMode<'_, Database>,
                SnapshotWithThreadMode<'static, Database>,
            >(snapshot)
        };
        RocksSnapshot {
            open: Arc::new(OpenSnapshot {
                snapshot,
                epoch,
                _guard: guard,
                inner: inner.clone(),
            }),
        }
    }

    pub(super) fn engine(&self) -> &Arc<Inner> {
        &self.open.inner
    }

    pub(super) fn epoch(&self) -> RangesEpoch {
        self.open.epoch
    }

    pub(super) fn read_options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.open.snapshot);
        options
    }
}

impl ReadView for RocksSnapshot {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.open.inner.get(cf, key, &self.read_options())
    }

    fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.open.inner.get_cached(cf, key, self.read_options())
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        if let Some(end) = end.filter(|_| cf.holds_user_data()) {
            return self.scan_data(cf, (start, end), direction, visit);
        }
        let options = self.read_options();
        self.open
            .inner
            .scan(cf, (start, end), direction, options, visit)
    }

    fn scan_cached(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut options = self.read_options();
        options.set_max_skippable_internal_keys(SKIPPED_MAX);
        let engine = self.engine();
        let scan = |options| engine.scan(cf, (start, end), direction, options, visit);
        match page_cache::attempt(options, scan) {
            // RocksDB uses the same status for a cache miss and for skipping too many deleted keys.
            Err(EngineError::TooManyDeleted { .. }) => Err(EngineError::NotCached),
            result => result,
        }
    }

    fn seek_each(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Seeker<'_>,
    ) -> Result<(), EngineError> {
        let engine = self.engine();
        let Some(handle) = engine.existing(cf)?.filter(|_| start < end) else {
            return Ok(());
        };
        let mut options = self.read_options();
        options.set_iterate_upper_bound(end);
        options.set_max_skippable_internal_keys(SKIPPED_MAX);
        let mut iterator = engine.db.raw_iterator_cf_opt(handle, options);
        iterator.seek(start);
        while let Some(next) = iterator.item().and_then(|(key, value)| visit(key, value)) {
            iterator.seek(next);
        }
        match iterator.status().map_err(|error| engine.read_error(error)) {
            Err(EngineError::TooManyDeleted { .. }) => Ok(()),
            result => result,
        }
    }

    fn scan_once(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut options = self.read_options();
        options.fill_cache(false);
        let range = (start, end);
        self.open
            .inner
            .scan(cf, range, Direction::Forward, options, visit)
    }
}
