//! Counts the bytes that RocksDB's flushes and compactions write.

use std::sync::atomic::{AtomicU64, Ordering};

use librocksdb_sys as ffi;

use crate::engine::WrittenBytes;

/// RocksDB's `CompactionReason::kManualCompaction`. Every manual compaction reclaims space, except
/// on a damaged store.
const REASON_MANUAL: u32 = 9;

/// Totals since the engine was opened.
#[derive(Default)]
pub(super) struct Written {
    flush: AtomicU64,
    compaction: AtomicU64,
    reclamation: AtomicU64,
}

impl Written {
    /// # Safety
    /// `job` must be the argument of a running `OnFlushCompleted` callback.
    pub(super) unsafe fn add_flush(&self, job: *const ffi::rocksdb_flushjobinfo_t) {
        // SAFETY: `job` is valid, and owns the properties.
        let bytes = unsafe {
            let table = ffi::rocksdb_flushjobinfo_table_properties(job);
            let blobs =
                (0..ffi::rocksdb_flushjobinfo_blob_file_addition_infos_count(job)).map(|at| {
                    let file = ffi::rocksdb_flushjobinfo_blob_file_addition_info_at(job, at);
                    ffi::rocksdb_blob_file_addition_info_total_blob_bytes(file)
                });
            blobs.sum::<u64>()
                + ffi::rocksdb_table_properties_data_size(table)
                + ffi::rocksdb_table_properties_index_size(table)
                + ffi::rocksdb_table_properties_filter_size(table)
        };
        self.flush.fetch_add(bytes, Ordering::Relaxed);
    }

    /// # Safety
    /// `job` must be the argument of a running `OnCompactionCompleted` callback.
    pub(super) unsafe fn add_compaction(&self, job: *const ffi::rocksdb_compactionjobinfo_t) {
        // SAFETY: `job` is valid.
        let (reason, bytes) = unsafe {
            let blobs = (0..ffi::rocksdb_compactionjobinfo_blob_file_addition_infos_count(job))
                .map(|at| {
                    let file = ffi::rocksdb_compactionjobinfo_blob_file_addition_info_at(job, at);
                    ffi::rocksdb_blob_file_addition_info_total_blob_bytes(file)
                });
            (
                ffi::rocksdb_compactionjobinfo_compaction_reason(job),
                ffi::rocksdb_compactionjobinfo_total_output_bytes(job) + blobs.sum::<u64>(),
            )
        };
        let total = match reason {
            REASON_MANUAL => &self.reclamation,
            _ => &self.compaction,
        };
        total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a compaction of chosen files, which RocksDB does not report to listeners.
    pub(super) fn add_reclamation(&self, bytes: u64) {
        self.reclamation.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn totals(&self) -> WrittenBytes {
        WrittenBytes {
            flush: self.flush.load(Ordering::Relaxed),
            compaction: self.compaction.load(Ordering::Relaxed),
            reclamation: self.reclamation.load(Ordering::Relaxed),
        }
    }
}
