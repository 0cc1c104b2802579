//! Samples of individual calls, for diagnosing slow calls in one region. The histograms are not
//! suitable for this, because they aggregate all regions.
//!
//! One call in [`SAMPLED_EVERY`] is sampled, as is every call that takes [`SLOW`] or longer. The
//! oldest samples are dropped first.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// One call in this many is sampled, regardless of its duration.
const SAMPLED_EVERY: u64 = 64;
/// A call that takes at least this long is always sampled.
pub const SLOW: Duration = Duration::from_millis(100);
/// Maximum number of samples.
const SAMPLES_MAX: usize = 1000;

/// Recent samples of calls, each with its region ID.
#[derive(Debug)]
pub struct Samples<T> {
    calls: AtomicU64,
    kept: Mutex<VecDeque<(u64, T)>>,
}

impl<T> Default for Samples<T> {
    fn default() -> Self {
        Samples {
            calls: AtomicU64::new(0),
            kept: Mutex::default(),
        }
    }
}

impl<T: Copy> Samples<T> {
    /// Counts `count` finished calls. `slowest` is the duration of the slowest call. If a sample is
    /// due, this function calls `sample`, which should return the slowest call's region ID and
    /// sample.
    pub fn note(&self, count: u64, slowest: Duration, sample: impl FnOnce() -> (u64, T)) {
        let before = self.calls.fetch_add(count, Ordering::Relaxed);
        let is_due = (before + count) / SAMPLED_EVERY > before / SAMPLED_EVERY;
        if !is_due && slowest < SLOW {
            return;
        }
        let mut kept = self.kept.lock();
        if kept.len() == SAMPLES_MAX {
            kept.pop_front();
        }
        kept.push_back(sample());
    }

    /// Returns a region's samples, oldest first.
    pub fn of_region(&self, region_id: u64) -> Vec<T> {
        let kept = self.kept.lock();
        let of_region = kept.iter().filter(|(of, _)| *of == region_id);
        of_region.map(|(_, sample)| *sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_include_some_fast_calls_and_all_recent_slow_calls() {
        let samples = Samples::default();
        for _ in 0..SAMPLED_EVERY * 3 {
            samples.note(1, Duration::ZERO, || (7, 'q'));
        }
        samples.note(SAMPLED_EVERY, Duration::ZERO, || (7, 'b'));
        assert_eq!(samples.of_region(7), ['q', 'q', 'q', 'b']);
        samples.note(1, SLOW, || (8, 's'));
        assert_eq!(samples.of_region(8), ['s']);
        for _ in 0..SAMPLES_MAX {
            samples.note(1, SLOW, || (9, 's'));
        }
        assert_eq!(samples.of_region(9).len(), SAMPLES_MAX);
        assert!(
            samples.of_region(8).is_empty(),
            "the oldest are dropped first"
        );
    }
}
