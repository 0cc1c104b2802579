//! The memory allocators: jemalloc for Rust, and the C library's allocator for RocksDB.
//!
//! Every allocation runs code of the crate that declares the allocator. That cannot be the binary's
//! own crate, because `make run` does not optimize it.

use std::ptr::null_mut;

/// Below this memory limit, the allocators must not keep freed memory.
const SMALL_LIMIT_BYTES: u64 = 1 << 30;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The settings of jemalloc, which reads them from this symbol before `main`. With these settings,
/// a background thread returns free pages to the system after two seconds instead of ten. This
/// saves 15 MB on a loaded node, at no measurable cost. The environment variable
/// `_RJEM_MALLOC_CONF` overrides the settings.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_SETTINGS: Option<&'static std::ffi::c_char> = Some(
    // SAFETY: the literal is static and read-only.
    unsafe { &*c"background_thread:true,dirty_decay_ms:2000,muzzy_decay_ms:0".as_ptr() },
);

/// If the memory limit is small, makes both allocators return freed memory immediately. Otherwise
/// they would keep about 200 MiB under a workload with 1 MiB values. The cost is that large writes
/// become slower, because their pages must be mapped again.
///
/// Call this before any thread starts. Errors are ignored, because a rejected setting only costs
/// memory.
pub fn fit(memory_limit_bytes: u64) {
    if memory_limit_bytes >= SMALL_LIMIT_BYTES {
        return;
    }
    // Set glibc's mmap threshold to a fixed value, so that large blocks are unmapped when they are
    // freed. By default, glibc raises the threshold whenever a larger block is freed.
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointer.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
    // Make jemalloc purge free pages immediately, both in new arenas and in this thread's arena.
    for name in [c"arenas.dirty_decay_ms", c"arena.0.dirty_decay_ms"] {
        let mut milliseconds: isize = 0;
        let value = (&raw mut milliseconds).cast();
        // SAFETY: both settings take an `ssize_t`, and no previous value is requested.
        unsafe {
            tikv_jemalloc_sys::mallctl(
                name.as_ptr(),
                null_mut(),
                null_mut(),
                value,
                size_of::<isize>(),
            );
        }
    }
}
