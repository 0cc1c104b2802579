//! Detects corrupt and missing tables, and keeps the data engine writable.
//!
//! A read that hits a damaged table returns an error to its caller, but a compaction has no caller.
//! By default, RocksDB refuses all writes once a compaction has failed, and the same compaction
//! would fail again after every restart. An event listener therefore records the damage and clears
//! the compaction's error. This is safe because a failed compaction leaves its input unchanged. It
//! also clears the error of reclamation that cannot open its input, for example for lack of file
//! descriptors. All other background errors are left to RocksDB, and most of them stop writes.
//!
//! With the error cleared, RocksDB would retry the compaction every second, and stall writes when
//! level 0 is full. Compactions in the damaged table's column family are therefore suspended until
//! the next restart, and only its new tables are merged (`reclaim::level0`).
//!
//! Damage to the Raft engine still ends the process. The damage is recorded first, so that the next
//! process detects it at startup, instead of failing later on the same block.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::c_void;
use std::sync::Arc;

use librocksdb_sys as ffi;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr as _, LiveFile, Options};

use super::engine::Inner;
use super::families::with_error;
use super::written::Written;
use crate::damage::Damage;
use crate::engine::{Cf, EngineError, EngineKind};

/// RocksDB's `BackgroundErrorReason::kCompaction`.
const REASON_COMPACTION: u32 = 1;

thread_local! {
    /// Set while this thread compacts chosen tables.
    pub(super) static IS_COMPACTING_FILES: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether an error of RocksDB means that a table is corrupt, missing or on a bad sector.
/// The cause is recognised by its text, because RocksDB does not expose the system's error code.
pub(super) fn is_damage(error: &str) -> bool {
    let has = |text| error.contains(text);
    let is_missing = has("No such file") && is_failed_open(error);
    let is_bad_sector = has("While pread") && has("Input/output error");
    error.starts_with("Corruption")
        || (has(".sst") || has(".blob")) && (is_missing || is_bad_sector)
}

/// Returns whether an error of RocksDB means that it could not open a table or blob file to read it.
fn is_failed_open(error: &str) -> bool {
    let has = |text| error.contains(text);
    has("for random read") || has("stat a file") && has(".blob")
}

/// The damage that has been detected in an engine. Shared with RocksDB's background threads.
pub(super) struct Detector {
    kind: EngineKind,
    pub(super) damage: Damage,
    /// The error of a failed compaction. `suspend_failed_compactions` takes and handles it.
    failed_compaction: Mutex<Option<String>>,
    /// The column families whose compactions are suspended.
    suspended: Mutex<BTreeSet<Cf>>,
    /// The names of the tables that a compaction could not read.
    pub(super) unreadable: Mutex<BTreeSet<String>>,
    /// Kept here because it is updated by the same event listener.
    pub(super) written: Written,
}

impl Detector {
    pub(super) fn new(kind: EngineKind, damage: Damage) -> Arc<Self> {
        Arc::new(Detector {
            kind,
            damage,
            failed_compaction: Mutex::default(),
            suspended: Mutex::default(),
            unreadable: Mutex::default(),
            written: Written::default(),
        })
    }

    pub(super) fn is_suspended(&self, cf: Cf) -> bool {
        self.suspended.lock().contains(&cf)
    }

    /// Listens to the background jobs of the database that is opened with `options`.
    pub(super) fn listen(self: &Arc<Self>, options: &mut Options) {
        let state = Arc::into_raw(self.clone()).cast_mut().cast();
        // SAFETY: `state` is valid until RocksDB calls `release`. The options take ownership of the
        // listener. Every callback is set, because RocksDB calls them without checking for null.
        unsafe {
            let listener = ffi::rocksdb_eventlistener_create(
                state,
                Some(release),
                Some(ignore_job),
                Some(on_flushed),
                Some(ignore_job),
                Some(on_compacted),
                Some(ignore),
                Some(ignore),
                Some(ignore_job),
                Some(on_background_error),
                Some(ignore),
                Some(ignore),
            );
            ffi::rocksdb_options_add_eventlistener(options.as_raw_ptr(), listener);
        }
    }

    /// Disables RocksDB's write stalls if the engine is known to be damaged. The previous process
    /// may have suspended compactions, so level 0 may already exceed its limit. RocksDB would then
    /// stall writes after the restart. The stall would last until another compaction failed and
    /// compactions were suspended again.
    pub(super) fn lift_write_stops(&self, family: &mut Options) {
        if self.damage.get().is_some() {
            family.set_level_zero_slowdown_writes_trigger(i32::MAX);
            family.set_soft_pending_compaction_bytes_limit(0);
            family.set_level_zero_stop_writes_trigger(i32::MAX);
            family.set_hard_pending_compaction_bytes_limit(0);
        }
    }
}

extern "C" fn ignore<T>(_: *mut c_void, _: *const T) {}

extern "C" fn ignore_job<T>(_: *mut c_void, _: *mut ffi::rocksdb_t, _: *const T) {}

unsafe extern "C" fn release(state: *mut c_void) {
    // SAFETY: `state` is from `Arc::into_raw`, and RocksDB releases it once.
    drop(unsafe { Arc::from_raw(state.cast::<Detector>()) });
}

unsafe extern "C" fn on_flushed(
    state: *mut c_void,
    _: *mut ffi::rocksdb_t,
    job: *const ffi::rocksdb_flushjobinfo_t,
) {
    // SAFETY: `state` and `job` are valid during the callback.
    unsafe { (*state.cast::<Detector>()).written.add_flush(job) }
}

unsafe extern "C" fn on_compacted(
    state: *mut c_void,
    _: *mut ffi::rocksdb_t,
    job: *const ffi::rocksdb_compactionjobinfo_t,
) {
    // SAFETY: `state` and `job` are valid during the callback.
    unsafe { (*state.cast::<Detector>()).written.add_compaction(job) }
}

unsafe extern "C" fn on_background_error(
    state: *mut c_void,
    reason: u32,
    status: *mut ffi::rocksdb_status_ptr_t,
) {
    // SAFETY: `state` and `status` are valid during the callback.
    unsafe {
        let Err(error) = with_error(|text| ffi::rocksdb_status_ptr_get_error(status, text)) else {
            return;
        };
        if reason == REASON_COMPACTION && is_damage(&error) {
            let detector = &*state.cast::<Detector>();
            detector.damage.record(&error);
            if detector.kind == EngineKind::Kv {
                // RocksDB's own compactions read no blobs, so a damaged one need not suspend them.
                if !super::blobs::is_rewriting() {
                    *detector.failed_compaction.lock() = Some(error);
                }
                ffi::rocksdb_reset_status(status);
            }
        } else if reason == REASON_COMPACTION
            && (super::blobs::is_rewriting() || IS_COMPACTING_FILES.get())
            && is_failed_open(&error)
        {
            ffi::rocksdb_reset_status(status);
        }
    }
}

impl Inner {
    /// Converts a RocksDB read error to an `EngineError`. If the error indicates a damaged table,
    /// also records the damage.
    pub(super) fn read_error(&self, error: impl Into<String>) -> EngineError {
        let (engine, detail) = (self.kind, error.into());
        if super::page_cache::is_running() {
            EngineError::NotCached
        } else if is_damage(&detail) {
            self.detector.damage.record(&detail);
            EngineError::Corruption { engine, detail }
        } else if detail.starts_with("Result incomplete") {
            // A scan has exceeded its limit on skipped keys.
            EngineError::TooManyDeleted { engine }
        } else {
            EngineError::ReadFailed { engine, detail }
        }
    }

    /// Returns the table of this engine whose file name appears in an error message, if any.
    pub(super) fn table_named_in(&self, error: &str) -> Option<LiveFile> {
        let mut tables = self.db.live_files().ok()?.into_iter();
        tables.find(|table| error.contains(&table.name))
    }

    /// If a compaction has failed, suspends further compactions. If the error names a table, only
    /// that table's column family is affected. Otherwise all families are. Suspending a family's
    /// compactions also ends its write stalls.
    pub(super) fn suspend_failed_compactions(&self) {
        let Some(error) = self.detector.failed_compaction.lock().take() else {
            return;
        };
        let table = self.table_named_in(&error);
        let (name, family) = table.map(|t| (t.name, t.column_family_name)).unzip();
        self.detector.unreadable.lock().extend(name);
        for &cf in self.kind.column_families() {
            if let Some(handle) = self.families.get(cf)
                && family.as_ref().is_none_or(|name| name == cf.name())
            {
                // Errors can be ignored here. RocksDB would retry the compaction, and its next
                // failure triggers another attempt to suspend compactions.
                let _ = (self.db).set_options_cf(handle, &[("disable_auto_compactions", "true")]);
                self.detector.suspended.lock().insert(cf);
            }
        }
    }
}
