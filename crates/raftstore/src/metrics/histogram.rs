//! A histogram of durations, built from plain atomics.
//!
//! The bucket bounds are powers of two from 16 microseconds to about 8 seconds. That is precise
//! enough to distinguish a context switch from a disk sync. It also means that a duration's bucket
//! can be computed from its bit length.
//!
//! Durations are whole microseconds, so the sums for the stages of a write add up exactly to the
//! sum for the whole write. The `prometheus` crate's histogram cannot guarantee that, because it
//! sums floats.
//!
//! A snapshot taken during concurrent recording may include a duration in a bucket but not in the
//! sum, or vice versa. The count is computed from the buckets, so it always matches them.

use std::sync::atomic::{AtomicU64, Ordering};

/// Base-2 logarithm of the lowest bound, which is 16 microseconds.
const LOWEST_BOUND_LOG2: usize = 4;
/// Number of buckets with an upper bound. The highest bound is 2^23 microseconds, about 8.4
/// seconds.
const BOUNDS: usize = 20;

/// A thread-safe histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    /// Number of durations in each bucket, not cumulative. The last bucket has no upper bound.
    buckets: [AtomicU64; BOUNDS + 1],
    sum_us: AtomicU64,
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// Inclusive upper bounds in microseconds, in ascending order, each with its cumulative count.
    pub buckets: Vec<(u64, u64)>,
    /// Total number of recorded durations.
    pub count: u64,
    /// Sum of the recorded durations in microseconds.
    pub sum_us: u64,
}

impl Histogram {
    /// Records `times` occurrences of a duration in microseconds.
    pub fn record(&self, micros: u64, times: u64) {
        self.buckets[bucket_of(micros)].fetch_add(times, Ordering::Relaxed);
        let sum = micros.saturating_mul(times);
        self.sum_us.fetch_add(sum, Ordering::Relaxed);
    }

    /// Returns a copy of the current contents.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let sum_us = self.sum_us.load(Ordering::Relaxed);
        let mut count = 0;
        let mut buckets = Vec::with_capacity(BOUNDS);
        for (position, bucket) in self.buckets.iter().enumerate() {
            count += bucket.load(Ordering::Relaxed);
            if position < BOUNDS {
                buckets.push((1 << (LOWEST_BOUND_LOG2 + position), count));
            }
        }
        HistogramSnapshot {
            buckets,
            count,
            sum_us,
        }
    }
}

/// Returns the index of the first bucket whose bound is at least `micros`.
fn bucket_of(micros: u64) -> usize {
    // The bit length of `micros - 1` is the base-2 logarithm of `micros`, rounded up: 4 for 9 to
    // 16, and 5 for 17 to 32.
    let bits = micros.saturating_sub(1).bit_width() as usize;
    bits.saturating_sub(LOWEST_BOUND_LOG2).min(BOUNDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let bounds = Histogram::default().snapshot().buckets;
        assert_eq!(bounds.len(), BOUNDS);
        assert_eq!((bounds[0].0, bounds[19].0), (16, 8_388_608));
        for (position, (bound, _)) in bounds.into_iter().enumerate() {
            assert_eq!(bucket_of(bound - 1), position, "just below {bound}");
            assert_eq!(bucket_of(bound), position, "at {bound}");
            assert_eq!(bucket_of(bound + 1), position + 1, "just above {bound}");
        }
        assert_eq!(bucket_of(0), 0);
        assert_eq!(bucket_of(1), 0);
        assert_eq!(bucket_of(u64::MAX), BOUNDS);
    }

    #[test]
    fn histogram_snapshot_reports_cumulative_totals() {
        let histogram = Histogram::default();
        histogram.record(16, 1);
        histogram.record(17, 3);
        histogram.record(100, 1);
        histogram.record(9_000_000, 2);
        let found = histogram.snapshot();
        assert_eq!(
            found.buckets[..4],
            [(16, 1), (32, 4), (64, 4), (128, 5)],
            "cumulative"
        );
        assert_eq!(
            found.buckets[19],
            (8_388_608, 5),
            "two are above all bounds"
        );
        assert_eq!(found.count, 7);
        assert_eq!(found.sum_us, 16 + 3 * 17 + 100 + 2 * 9_000_000);
    }

    #[test]
    fn new_histogram_is_empty() {
        let found = Histogram::default().snapshot();
        assert_eq!((found.count, found.sum_us), (0, 0));
        assert!(found.buckets.iter().all(|(_, count)| *count == 0));
    }

    #[test]
    fn concurrent_recording_loses_no_values() {
        const THREADS: u64 = 4;
        const TIMES: u64 = 10_000;
        let histogram = Histogram::default();
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let histogram = &histogram;
                scope.spawn(move || {
                    for time in 0..TIMES {
                        histogram.record(time + thread, 1);
                    }
                });
            }
        });
        let found = histogram.snapshot();
        assert_eq!(found.count, THREADS * TIMES);
        let below = THREADS * TIMES * (TIMES - 1) / 2;
        assert_eq!(found.sum_us, below + TIMES * (1 + 2 + 3));
        // The first bucket holds the values 0 to 16. The first thread records all 17 of them, and
        // each later thread records one fewer.
        assert_eq!(found.buckets[0], (16, 17 + 16 + 15 + 14));
    }
}
