//! Spreads GC's work over time. Each visit wakes a sleeping region, and each GC pass reads all of a
//! region's write records, which would take a core from the requests for seconds.

use std::time::Duration;

use super::GcOptions;
use crate::host::Host;

/// Minimum time from the start of one batch of regions to the start of the next.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Minimum number of regions in a batch.
const BATCH_MIN: usize = 8;
/// GC passes rest this many times as long as they read.
const REST_FACTOR: u32 = 15;
/// A longer rest would follow a read that has mostly waited, for a thread or the disk.
const REST_MAX: Duration = Duration::from_secs(1);

/// Decides when a series of GC passes rests. The series rests for at most half the interval between
/// rounds. If it begins late in a round, it can delay the next round by that much.
pub(super) struct Rests {
    owed: Duration,
    /// From then on, the passes run at full speed, so that garbage cannot accumulate.
    end: Duration,
}

impl Rests {
    pub(super) fn new(now: Duration, options: GcOptions) -> Self {
        Rests {
            owed: Duration::ZERO,
            end: now + options.round_interval() / 2,
        }
    }

    /// Records a read that took `time`. Returns the end of the rest that is due, if any.
    pub(super) fn after_read(&mut self, now: Duration, time: Duration) -> Option<Duration> {
        let limit = self.end.saturating_sub(now).min(REST_MAX);
        self.owed = (self.owed + time * REST_FACTOR).min(limit);
        (self.owed > BATCH_TIME).then(|| now + std::mem::take(&mut self.owed))
    }
}

pub(super) struct Pace {
    batch: usize,
    /// Number of regions that the current batch has visited.
    visited: usize,
    batch_end: Duration,
}

impl Pace {
    /// Chooses a pace that visits `regions` regions in at most three quarters of the interval
    /// between GC rounds.
    pub(super) fn new(host: &dyn Host, options: GcOptions, regions: usize) -> Self {
        let batches = (options.round_interval() * 3 / 4).as_millis() / BATCH_TIME.as_millis();
        Pace {
            batch: regions.div_ceil(batches.max(1) as usize).max(BATCH_MIN),
            visited: 0,
            batch_end: host.now() + BATCH_TIME,
        }
    }

    /// Waits until the next region may be visited.
    pub(super) async fn next(&mut self, host: &dyn Host) {
        if self.visited == self.batch {
            if host.now() < self.batch_end {
                host.sleep_until(self.batch_end).await;
            }
            (self.visited, self.batch_end) = (0, host.now() + BATCH_TIME);
        }
        self.visited += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many seconds it takes to read for `seconds`, in a round of ten minutes.
    fn seconds_for(seconds: u64) -> u64 {
        let life_time = Duration::from_secs(3 * 3600);
        let (mut now, slice) = (Duration::ZERO, Duration::from_millis(5));
        let mut rests = Rests::new(now, GcOptions { life_time });
        for _ in 0..seconds * 200 {
            now += slice;
            now = rests.after_read(now, slice).unwrap_or(now);
        }
        now.as_secs()
    }

    #[test]
    fn passes_take_a_small_share_of_a_core_until_half_of_the_round_has_passed() {
        assert_eq!(seconds_for(10), 160);
        assert_eq!(seconds_for(1000), 1000 + 300 * 15 / 16);
    }

    #[test]
    fn stalled_read_causes_only_a_short_rest() {
        let life_time = Duration::from_secs(3 * 3600);
        let mut rests = Rests::new(Duration::ZERO, GcOptions { life_time });
        let now = Duration::from_secs(5);
        assert_eq!(rests.after_read(now, now), Some(now + REST_MAX));
    }
}
