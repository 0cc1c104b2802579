//! The memory allocators: jemalloc for Rust, and that of the C library for RocksDB.

use std::ptr::null_mut;

/// Below this memory limit, the allocators must not keep freed memory.
const SMALL_LIMIT_BYTES: u64 = 1 << 30;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Settings of the allocator, which reads this symbol before `main`. A thread of the allocator returns free
/// pages to the system after two seconds instead of ten, which saves 15 MB on a loaded node at no measurable
/// cost. `_RJEM_MALLOC_CONF` in the environment overrides them.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_SETTINGS: Option<&'static std::ffi::c_char> = Some(
    // SAFETY: the literal is static and read-only.
    unsafe { &*c"background_thread:true,dirty_decay_ms:2000,muzzy_decay_ms:0".as_ptr() },
);

/// Under a small memory limit, has both allocators return freed memory at once. With values of 1 MiB they would
/// keep about 200 MiB. Large writes become slower, because their pages must be mapped again.
///
/// Call it before any thread starts. A setting that is refused only costs memory.
pub fn fit(memory_limit_bytes: u64) {
    if memory_limit_bytes >= SMALL_LIMIT_BYTES {
        return;
    }
    // glibc raises this threshold with each larger block that is freed, unless it is set.
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointer.
    unsafe {
        nix::libc::mallopt(nix::libc::M_MMAP_THRESHOLD, 128 << 10);
    }
    // The default for new arenas, and the arena of this thread.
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
