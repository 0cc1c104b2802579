//! Counts each thread's allocations, so that a test can bound them.
//!
//! A test binary that uses [`peak_of`] must set [`CountingAllocator`] as its global allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// The number of bytes that this thread has allocated and not yet freed, and the peak of that
    /// number.
    static HELD: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator, with a byte count per thread.
#[derive(Clone, Copy, Debug)]
pub struct CountingAllocator;

fn count(bytes: isize) {
    // If the thread is exiting, its thread-locals may be destroyed already. Ignore that error,
    // because nobody will read the count.
    let _ = HELD.try_with(|held| {
        held.set(held.get() + bytes);
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(held.get())));
    });
}

// SAFETY: every call is forwarded unchanged to the system allocator. Counting only touches
// thread-local cells, which do not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Runs `work`, and returns its result and its peak allocation in bytes.
pub fn peak_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = HELD.get();
    PEAK.set(before);
    let result = work();
    let peak = PEAK.get() - before;
    (result, usize::try_from(peak).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: CountingAllocator = CountingAllocator;

    #[test]
    fn peak_includes_memory_that_was_freed() {
        let (length, peak) = peak_of(|| {
            drop(std::hint::black_box(vec![1u8; 1 << 20]));
            std::hint::black_box(vec![1u8; 1 << 10]).len()
        });
        assert_eq!(length, 1 << 10);
        assert!((1 << 20..1 << 21).contains(&peak), "{peak} bytes");
        let ((), none) = peak_of(|| ());
        assert_eq!(none, 0);
    }
}
