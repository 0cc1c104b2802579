//! RocksDB gets and scans. Values are copied once, from RocksDB's block into owned bytes.

use std::ops::ControlFlow;

use bytes::Bytes;
use rocksdb::{DBRawIteratorWithThreadMode, ErrorKind, Range, ReadOptions};

use super::engine::{BATCH_NUMBER_KEY, Inner, RocksEngine};
use super::families::Database;
use super::inline::InlineScan;
use super::{page_cache, version_filter};
use crate::engine::{Cf, Direction, EngineError, EngineKind, ReadView, Visitor};

impl Inner {
    /// Reads a key from the memtables and the caches only. This must use RocksDB's `Get`, not
    /// `MultiGet`. Only `Get` reports every kind of cache miss as `Incomplete`: an unopened table,
    /// an uncached index partition and an uncached data block.
    pub(super) fn get_cached(
        &self,
        cf: Cf,
        key: &[u8],
        options: ReadOptions,
    ) -> Result<Option<Bytes>, EngineError> {
        page_cache::attempt(options, |options| self.get(cf, key, &options))
    }

    pub(crate) fn get(
        &self,
        cf: Cf,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, EngineError> {
        if self.kind == EngineKind::Raft && key == BATCH_NUMBER_KEY {
            return Ok(None);
        }
        let Some(handle) = self.existing(cf)? else {
            return Ok(None);
        };
        page_cache::on_read();
        let found = self.db.get_pinned_cf_opt(handle, key, options);
        let found = found.map_err(|error| match error.kind() {
            ErrorKind::Incomplete => EngineError::NotCached,
            _ => self.read_error(error),
        })?;
        page_cache::on_value(found.as_ref().map_or(0, |value| value.len()));
        Ok(found.map(|pinned| Bytes::copy_from_slice(&pinned)))
    }

    /// Returns an integer property of a column family, or 0 if either does not exist.
    pub(super) fn property(&self, cf: Cf, name: &str) -> u64 {
        let family = self.existing(cf).ok().flatten();
        family
            .and_then(|family| self.db.property_int_value_cf(family, name).ok()?)
            .unwrap_or(0)
    }

    /// Returns the approximate space that `[start, end)` takes in SST files.
    pub(super) fn table_bytes(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        let Some(handle) = self.existing(cf)?.filter(|_| start < end) else {
            return Ok(0);
        };
        let sizes = self
            .db
            .get_approximate_sizes_cf(handle, &[Range::new(start, end)]);
        Ok(sizes.into_iter().sum())
    }

    /// Limits the end of a scan to the keys that callers may see.
    pub(super) fn visible_end<'a>(&self, end: Option<&'a [u8]>) -> Option<&'a [u8]> {
        match self.kind {
            EngineKind::Kv => end,
            EngineKind::Raft => Some(end.unwrap_or(&BATCH_NUMBER_KEY).min(&BATCH_NUMBER_KEY)),
        }
    }

    pub(crate) fn scan(
        &self,
        cf: Cf,
        (start, end): (&[u8], Option<&[u8]>),
        direction: Direction,
        mut options: ReadOptions,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let Some(handle) = self.existing(cf)? else {
            return Ok(());
        };
        let end = self.visible_end(end);
        if end.is_some_and(|end| end <= start) {
            return Ok(());
        }
        options.set_iterate_lower_bound(start);
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
            if direction == Direction::Forward && version_filter::covers(cf, start, end) {
                options.set_prefix_same_as_start(true);
            }
        }
        page_cache::on_read();
        let mut iterator = self.db.raw_iterator_cf_opt(handle, options);
        visit_all(&mut iterator, direction, visit);
        // An iterator stops both at the end of its range and on an error, so check its status.
        iterator.status().map_err(|error| self.read_error(error))
    }
}

fn visit_all(
    iterator: &mut DBRawIteratorWithThreadMode<'_, Database>,
    direction: Direction,
    visit: Visitor<'_>,
) {
    match direction {
        Direction::Forward => iterator.seek_to_first(),
        Direction::Backward => iterator.seek_to_last(),
    }
    while let Some((key, value)) = iterator.item() {
        if let ControlFlow::Break(()) = visit(key, value) {
            return;
        }
        match direction {
            Direction::Forward => iterator.next(),
            Direction::Backward => iterator.prev(),
        }
    }
}

impl ReadView for RocksEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.inner.get(cf, key, &ReadOptions::default())
    }

    fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.inner.get_cached(cf, key, ReadOptions::default())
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

    fn scan_inline(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.inner
            .scan_inline(cf, (start, end), InlineScan::ONCE, visit)
    }

    fn scan_once(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let range = (start, end);
        self.inner
            .scan(cf, range, Direction::Forward, options, visit)
    }
}
