//! Monitors the free space on the data directory's disk, and reacts when it runs low.
//!
//! A full disk terminates the process (rule `failed-write-ends-the-process`). To prevent that, the
//! store rejects writes that need space while the free space is below a reserve. Deletes and reads
//! continue. The reserve is for Raft, and for flushes and compactions of earlier writes. It is not
//! a guarantee: a large snapshot or a compaction may need more. Deleted values free their space
//! only when their SST files are compacted, so this module starts compactions while space is low.
//!
//! The free space above the reserve also limits how much log the store retains for followers that
//! recover from a snapshot.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use slog::{info, warn};
use strata_raftstore::DiskShortage;

use crate::context::Context;
use crate::host::StoreInput;

/// Minimum interval between compactions that reclaim deleted values. They are costly, because they
/// also read the live values in the same files.
const COMPACTION_PAUSE: Duration = Duration::from_secs(5);

/// What this store has concluded about its disk.
#[derive(Default)]
pub(crate) struct DiskCondition {
    is_short: AtomicBool,
    is_slow: AtomicBool,
}

impl DiskCondition {
    /// Returns whether writes are rejected because space is low.
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    pub(super) fn set_slow(&self, is_slow: bool) {
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }
}

/// Decides when to reject writes because space is low, and when to accept them again.
#[derive(Debug, Clone, Copy)]
struct Reserve {
    bytes: u64,
    short: bool,
}

impl Reserve {
    /// Creates a reserve of `bytes`. 0 disables the reserve.
    fn new(bytes: u64) -> Self {
        Reserve {
            bytes,
            short: false,
        }
    }

    /// Returns the number of free bytes above the reserve.
    fn above(&self, available: u64) -> u64 {
        available.saturating_sub(self.bytes)
    }

    /// Records a measurement. If the state changed, returns whether space is now low. Space stays
    /// low until 1.25 times the reserve is free, so that the state does not flap with each file.
    fn measured(&mut self, available: u64) -> Option<bool> {
        let needed = match self.short {
            true => self.bytes.saturating_add(self.bytes / 4),
            false => self.bytes,
        };
        let short = available < needed;
        (std::mem::replace(&mut self.short, short) != short).then_some(short)
    }
}

/// Measures the disk periodically. Notifies the store of the free space above the reserve, and of
/// whether space is low.
pub(crate) async fn watch_space(context: &Context, disk: &DiskCondition) {
    let (host, logger, options) = (&context.host, &context.logger, &context.options);
    let (mut reserve, mut next_compaction) = (Reserve::new(options.reserve_bytes), host.now());
    loop {
        // A failed measurement changes nothing.
        if let Some(free_bytes) = host.measure_free_space().await {
            host.send(StoreInput::FreeSpace(reserve.above(free_bytes)));
            if let Some(is_short) = reserve.measured(free_bytes) {
                match is_short {
                    true => {
                        warn!(logger, "the disk is nearly full: rejecting writes; reads, raw deletes and range deletions still work";
                        "free_bytes" => free_bytes, "reserve_bytes" => reserve.bytes,
                        "folder" => &options.data_dir)
                    }
                    false => info!(logger, "disk space is available again: accepting writes";
                        "free_bytes" => free_bytes, "folder" => &options.data_dir),
                }
                disk.is_short.store(is_short, Ordering::Relaxed);
                (context.pulses).change_health(|health| health.disk_short = is_short);
                host.send(StoreInput::DiskNearlyFull(is_short.then_some(
                    DiskShortage {
                        free_bytes,
                        reserve_bytes: reserve.bytes,
                    },
                )));
            }
            if reserve.short && host.now() >= next_compaction && host.compact_deleted(free_bytes) {
                next_compaction = host.now() + COMPACTION_PAUSE;
            }
        }
        host.sleep(options.space_check_interval).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_state_ends_only_a_quarter_above_the_reserve() {
        let mut reserve = Reserve::new(1000);
        let measured = [1000, 999, 1000, 1249, 1250, 1249, 1000, 999];
        let changes = measured.map(|available| reserve.measured(available));
        let short = Some(true);
        let recovered = Some(false);
        assert_eq!(
            changes,
            [None, short, None, None, recovered, None, None, short]
        );
        let mut without = Reserve::new(0);
        assert_eq!(without.measured(0), None);
        assert_eq!((reserve.above(1001), reserve.above(999)), (1, 0));
    }
}
