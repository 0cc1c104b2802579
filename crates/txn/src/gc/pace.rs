//! Spreads GC's visits to regions over time, because each visit wakes a sleeping region.

use std::time::Duration;

use super::GcOptions;
use crate::host::Host;

/// Minimum time from the start of one batch of regions to the start of the next.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Minimum number of regions in a batch.
const BATCH_MIN: usize = 8;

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
