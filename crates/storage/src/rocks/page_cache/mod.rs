//! Lets the threads that run Raft read blocks from the operating system's page cache.
//!
//! A get arrives on a network thread. If its block is not in RocksDB's block cache, it is often still in
//! the page cache, and reading it from there costs less than passing the get to a reader thread. But the
//! network threads also run Raft. If one of them waited for the disk, its heartbeats would be late, and
//! followers could start elections. RocksDB has no option to read only from the page cache.
//!
//! Such a read therefore runs as an [`attempt`]. During it, the file system in `file_system.cc` refuses
//! whatever could wait for the disk: uncached pages, large reads, opening a file, and logging. The read then
//! fails with `NotCached`, as it does after any other error. A reader thread repeats it, and reports the
//! error if it is real.
//!
//! Even without the disk, the thousands of gets in a few batches would keep Raft waiting. Each thread
//! therefore has an allowance of bytes per millisecond, and begins no attempt beyond it.
//!
//! # Opening files
//!
//! RocksDB holds a mutex while it opens a file, and each mutex serves many files, its *stripe*. An attempt
//! that needs an unopened file takes that mutex before the file system can refuse. If another thread holds
//! it and waits for the disk, the attempt waits too. No attempt therefore begins while any thread opens a
//! file, or shortly afterwards. If there are more files than may stay open, attempts pause most of the time.
//!
//! The pause leaves one race, in which an attempt waits for the opening of one file of the same stripe.
//! The other thread may begin to open it just after the attempt has begun. Or it may be delayed between two
//! steps of opening it for longer than the pause, so that it seems to have finished. An attempt that needs an
//! unopened blob file can likewise wait for a thread that is replacing RocksDB's full log file, because
//! RocksDB logs the refusal.
//!
//! While attempts pause, or without the system calls of Linux 6.5, reads use only the block cache.

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options, ReadOptions, ReadTier};

use crate::engine::EngineError;

unsafe extern "C" {
    fn strata_page_cache_configure(options: *mut rocksdb_options_t);
    /// Begins an *attempt* on this thread: a read that may use the page cache, but fails instead of
    /// waiting for the disk. Returns false instead if attempts are paused or unsupported, or if the
    /// thread has used up the bytes that it may read in this way for now.
    #[link_name = "strata_page_cache_begin"]
    safe fn begin() -> bool;
    /// Ends this thread's attempt to read without waiting for the disk, and returns whether the
    /// file system has refused a call. RocksDB ignores some errors, so a read that seems to have
    /// succeeded must then be discarded too.
    #[link_name = "strata_page_cache_end"]
    safe fn end() -> bool;
    /// Returns whether this thread is inside an attempt.
    #[link_name = "strata_page_cache_is_running"]
    pub(super) safe fn is_running() -> bool;
    /// Notes the start of a get or scan. The file system cannot see when RocksDB has finished opening a
    /// file, so it counts this thread's reads of its newest file as a part of that. Without this call,
    /// ordinary gets from that file would keep all attempts paused.
    #[link_name = "strata_page_cache_on_read"]
    pub(super) safe fn on_read();
    /// Counts a value's size against the bytes that this thread may read from the page cache per
    /// millisecond. The file system sees only a blob's compressed size, and a small read may yield
    /// a large value that takes long to decompress.
    #[link_name = "strata_page_cache_on_value"]
    pub(super) safe fn on_value(bytes: usize);
}

/// Makes a database use the file system in `file_system.cc`. In any other database, nothing would refuse
/// an attempt's reads, and it would wait for the disk.
pub(super) fn configure(database: &mut Options) {
    // SAFETY: the options are valid, and not shared.
    unsafe { strata_page_cache_configure(database.as_raw_ptr()) }
}

/// Runs a read that must not wait for the disk.
pub(super) fn attempt<T>(
    mut options: ReadOptions,
    read: impl FnOnce(ReadOptions) -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    // A scan's callback may read other keys. A second attempt would end the scan's own when it returns, and
    // the rest of the scan could wait for the disk. Such a read therefore joins the running attempt.
    if is_running() {
        return read(options);
    }
    if !begin() {
        options.set_read_tier(ReadTier::BlockCache);
    }
    // The runtime catches the panic of a task and reuses its thread. If the attempt stayed open, the file
    // system would refuse that thread's later reads.
    let _end_on_panic = std::mem::DropGuard::new((), |()| _ = end());
    let result = read(options);
    match end() {
        true => Err(EngineError::NotCached),
        false => result,
    }
}
