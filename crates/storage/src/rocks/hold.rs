//! Holds back RocksDB's own compactions of the data engine while its disk is nearly full.
//!
//! When a full store hands its replicas over, each deletion adds a table to level 0, and a few of
//! those start a compaction. RocksDB does not check whether the output fits, and a failed write
//! ends the process. Freeing space would thus stop the store. Below the reserve, where the store
//! takes no new values, RocksDB's own compactions are therefore *held*. Only reclamation still
//! compacts, because it checks the space first.

use super::engine::{Inner, RocksEngine};
use crate::engine::Cf;

impl Inner {
    /// Returns whether RocksDB's own compactions of a family are off, for damage or lack of space.
    pub(super) fn is_uncompacted(&self, cf: Cf) -> bool {
        *self.is_held.lock() || self.detector.is_suspended(cf)
    }
}

impl RocksEngine {
    /// Suspends RocksDB's automatic compactions if `free_bytes` is below the disk's reserve, and
    /// resumes them otherwise.
    pub(super) fn hold_compactions(&self, free_bytes: u64) {
        let inner = &self.inner;
        let mut is_held = inner.is_held.lock();
        // A store that was full refuses puts until it is well above its reserve. Compactions may be
        // what gets it there, so they resume at the reserve itself.
        let is_full = free_bytes < inner.reserve_bytes;
        if std::mem::replace(&mut *is_held, is_full) == is_full {
            return;
        }
        for &cf in inner.kind.column_families() {
            if let Some(family) = inner.families.get(cf) {
                let is_off = (is_full || inner.detector.is_suspended(cf)).to_string();
                // Ignore an error. On a full disk, RocksDB may fail to write its OPTIONS file, but
                // the changed option takes effect anyway.
                let _ = (inner.db).set_options_cf(family, &[("disable_auto_compactions", &is_off)]);
            }
        }
    }
}
