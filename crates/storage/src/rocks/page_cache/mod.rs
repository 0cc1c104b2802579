//! Lets the threads that run Raft read blocks from the operating system's page cache.
//!
//! During an [`attempt`], the file system in `file_system.cc` refuses whatever could wait for the disk:
//! uncached pages, large reads, opening a file, and logging. The read then fails with `NotCached`, as it
//! does after any other error. A reader thread repeats it, and reports the error if it is real.
//! Each thread also has an allowance of bytes per millisecond, and begins no attempt beyond it.
//!
//! RocksDB opens files under striped mutexes, and takes one before the file system can refuse. Attempts
//! therefore pause while any thread opens a file. If there are more files than may stay open, attempts
//! pause most of the time.
//!
//! One race remains. An attempt needs an unopened file, while another thread opens one of the same
//! stripe. That thread either began after the attempt, or was delayed between two steps for longer than
//! the pause. The attempt then waits for that one open. If it needs an unopened blob file, it can
//! likewise wait for another thread that is replacing RocksDB's full log.
//!
//! While attempts pause, or without the system calls of Linux 6.5, reads use only the block cache.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options, ReadOptions, ReadTier};

use crate::engine::EngineError;

unsafe extern "C" {
    fn strata_page_cache_configure(options: *mut rocksdb_options_t);
    /// Returns whether an attempt has begun.
    #[link_name = "strata_page_cache_begin"]
    safe fn begin() -> bool;
    /// Returns whether the file system has refused a call, which RocksDB may have ignored.
    #[link_name = "strata_page_cache_end"]
    safe fn end() -> bool;
    /// Returns whether this thread is inside an attempt.
    #[link_name = "strata_page_cache_is_running"]
    pub(super) safe fn is_running() -> bool;
    /// Notes the start of a get or scan, by which this thread has finished opening any file.
    #[link_name = "strata_page_cache_on_read"]
    pub(super) safe fn on_read();
    /// Counts a blob that this attempt has decompressed from a small read against the allowance.
    #[link_name = "strata_page_cache_on_value"]
    pub(super) safe fn on_value(bytes: usize);
}

/// Makes a database use the file system. Without it, an attempt would wait for the disk.
pub(super) fn configure(database: &mut Options) {
    // SAFETY: the options are valid, and not shared.
    unsafe { strata_page_cache_configure(database.as_raw_ptr()) }
}

/// Runs a read that must not wait for the disk.
pub(super) fn attempt<T>(
    mut options: ReadOptions,
    read: impl FnOnce(ReadOptions) -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    // The reads of a scan's visitor belong to the attempt of that scan.
    if is_running() {
        return read(options);
    }
    if !begin() {
        options.set_read_tier(ReadTier::BlockCache);
    }
    let _guard = EndOnPanic;
    let result = read(options);
    match end() {
        true => Err(EngineError::NotCached),
        false => result,
    }
}

/// The runtime catches the panic of a task, and its thread must then be able to read again.
struct EndOnPanic;

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        end();
    }
}
