//! Scans that read no blob file. A value that is stored in one appears empty.
//!
//! The Rust bindings cannot set the option for this, so the scan uses the C API.

use std::slice::from_raw_parts;

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr as _};

use super::engine::Inner;
use super::families::{Database, with_error};
use crate::engine::{Cf, Direction, EngineError, Visitor};

/// The options of a scan.
#[derive(Clone, Copy)]
pub(super) struct InlineScan {
    pub direction: Direction,
    /// Maximum number of consecutive tombstones to skip, or 0 for no limit.
    pub skipped_max: u64,
    pub fills_cache: bool,
    /// With 0, RocksDB chooses.
    pub readahead_bytes: usize,
}

impl InlineScan {
    /// Reads a whole range, like [`ReadView::scan_once`](crate::ReadView::scan_once).
    pub const ONCE: Self = Self {
        direction: Direction::Forward,
        skipped_max: 0,
        fills_cache: false,
        readahead_bytes: 0,
    };

    /// Looks for a few keys.
    pub fn search(direction: Direction, skipped_max: u64) -> Self {
        Self {
            direction,
            skipped_max,
            fills_cache: true,
            ..Self::ONCE
        }
    }

    /// Scans a column family of `db`.
    pub fn run(
        self,
        db: &Database,
        family: &impl AsColumnFamilyRef,
        (start, end): (&[u8], Option<&[u8]>),
        visit: Visitor<'_>,
    ) -> Result<(), String> {
        // SAFETY: the bounds outlive the options, which outlive the iterator. A key and its value
        // are valid until the iterator moves, and their pointers are never null.
        unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_allow_unprepared_value(options, 1);
            ffi::rocksdb_readoptions_set_max_skippable_internal_keys(options, self.skipped_max);
            ffi::rocksdb_readoptions_set_fill_cache(options, self.fills_cache.into());
            ffi::rocksdb_readoptions_set_readahead_size(options, self.readahead_bytes);
            if !start.is_empty() {
                ffi::rocksdb_readoptions_set_iterate_lower_bound(
                    options,
                    start.as_ptr().cast(),
                    start.len(),
                );
            }
            if let Some(end) = end {
                ffi::rocksdb_readoptions_set_iterate_upper_bound(
                    options,
                    end.as_ptr().cast(),
                    end.len(),
                );
            }
            let iterator =
                ffi::rocksdb_create_iterator_cf(db.as_raw_ptr(), options, family.inner());
            match self.direction {
                Direction::Forward => ffi::rocksdb_iter_seek_to_first(iterator),
                Direction::Backward => ffi::rocksdb_iter_seek_to_last(iterator),
            }
            while ffi::rocksdb_iter_valid(iterator) != 0 {
                let (mut key_bytes, mut value_bytes) = (0, 0);
                let key = ffi::rocksdb_iter_key(iterator, &raw mut key_bytes).cast();
                let value = ffi::rocksdb_iter_value(iterator, &raw mut value_bytes).cast();
                if visit(
                    from_raw_parts(key, key_bytes),
                    from_raw_parts(value, value_bytes),
                )
                .is_break()
                {
                    break;
                }
                match self.direction {
                    Direction::Forward => ffi::rocksdb_iter_next(iterator),
                    Direction::Backward => ffi::rocksdb_iter_prev(iterator),
                }
            }
            let status = with_error(|error| ffi::rocksdb_iter_get_error(iterator, error));
            ffi::rocksdb_iter_destroy(iterator);
            ffi::rocksdb_readoptions_destroy(options);
            status
        }
    }
}

impl Inner {
    pub(super) fn scan_inline(
        &self,
        cf: Cf,
        (start, end): (&[u8], Option<&[u8]>),
        scan: InlineScan,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let end = self.visible_end(end);
        let Some(family) = self
            .existing(cf)?
            .filter(|_| end.is_none_or(|end| start < end))
        else {
            return Ok(());
        };
        let scanned = scan.run(&self.db, family, (start, end), visit);
        scanned.map_err(|error| self.read_error(error))
    }
}
