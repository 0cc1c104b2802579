//! Monitors the free space on the data directory's disk, and reacts when it runs low.
//!
//! A full disk terminates the process (rule `failed-write-ends-the-process`). Two thresholds
//! prevent that:
//!
//! * Below the *reserve*, the store hands over its leaders, and the scheduler moves its replicas.
//!   A region rejects writes that need space unless a majority of its stores is above the reserve.
//! * Below the *floor*, which is half of the reserve, the store's replicas pause.
//!
//! The space below the floor is left for deletions, and for flushes and compactions of earlier
//! writes. That space may still run out, because a compaction or another program may need more.
//!
//! Deleted values free their space only when their SST files are compacted, so this module starts
//! compactions while space is low.
//!
//! The free space above the reserve also limits how much log the store retains for followers that
//! recover from a snapshot.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use event_listener::Event;
use futures::future::join;
use parking_lot::Mutex;
use slog::{info, warn};
use strata_raftstore::{DiskShortage, Notice, Shortages, SnapshotSpace};

use crate::context::Context;
use crate::health::PULSE_INTERVAL;
use crate::host::{StoreInput, within};

/// Minimum interval between compactions that reclaim deleted values. They are costly, because they
/// also read the live values in the same files.
const COMPACTION_PAUSE: Duration = Duration::from_secs(5);

/// Whether this store's disk is short of space.
#[derive(Default)]
pub(crate) struct DiskCondition {
    shortage: Mutex<Option<DiskShortage>>,
    is_paused: AtomicBool,
    /// Notified after each measurement of the free space.
    measured: Event,
}

impl DiskCondition {
    /// Returns whether the free space is below the reserve.
    pub(crate) fn is_short(&self) -> bool {
        self.shortage.lock().is_some()
    }

    /// Returns whether the free space is below the floor (half of the reserve), where replicas
    /// pause.
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }
}

/// A free space threshold with hysteresis. Tracks whether space is currently low.
#[derive(Debug, Clone, Copy)]
struct Threshold {
    bytes: u64,
    short: bool,
}

impl Threshold {
    /// Creates a threshold of `bytes`. 0 disables it.
    fn new(bytes: u64) -> Self {
        Threshold {
            bytes,
            short: false,
        }
    }

    /// Returns the number of free bytes above the threshold.
    fn above(&self, available: u64) -> u64 {
        available.saturating_sub(self.bytes)
    }

    /// Records a measurement. Returns `Some(true)` if space has just become low, and `Some(false)`
    /// if it has just recovered. Space stays low until 1.25 times the threshold is free, so that
    /// the state does not flap whenever a file is created or deleted.
    fn measured(&mut self, available: u64) -> Option<bool> {
        let needed = match self.short {
            true => self.bytes.saturating_add(self.bytes / 4),
            false => self.bytes,
        };
        let short = available < needed;
        (std::mem::replace(&mut self.short, short) != short).then_some(short)
    }
}

/// Returns the floor, which is half of `reserve_bytes`. A store pauses its replicas when its free
/// space falls below the floor.
#[must_use]
pub fn space_floor(reserve_bytes: u64) -> u64 {
    reserve_bytes / 2
}

/// Keeps the store informed about its own disk space and that of the other stores.
pub(crate) async fn watch_space(context: &Context, disk: &DiskCondition) {
    // Measure and send in separate loops, because a measurement blocks while the disk hangs.
    join(measure_space(context, disk), send_shortages(context, disk)).await;
}

/// Measures the disk periodically.
async fn measure_space(context: &Context, disk: &DiskCondition) {
    let (host, logger, options) = (&context.host, &context.logger, &context.options);
    let (mut reserve, mut next_compaction) = (Threshold::new(options.reserve_bytes), host.now());
    let mut floor = Threshold::new(space_floor(options.reserve_bytes));
    loop {
        // If the measurement fails, keep the previous state.
        if let Some(free_bytes) = host.measure_free_space().await {
            host.send(StoreInput::FreeSpace(reserve.above(free_bytes)));
            if let Some(is_short) = reserve.measured(free_bytes) {
                match is_short {
                    true => {
                        warn!(logger, "the disk is nearly full: regions reject writes unless most of their replicas have space; reads, raw deletes and range deletions still work";
                        "free_bytes" => free_bytes, "reserve_bytes" => reserve.bytes,
                        "folder" => &options.data_dir)
                    }
                    false => info!(logger, "disk space is available again: accepting writes";
                        "free_bytes" => free_bytes, "folder" => &options.data_dir),
                }
            }
            context.health.measure(|health, own| {
                health.disk_short = reserve.short;
                own.free_bytes = free_bytes;
                own.reserve_bytes = reserve.bytes;
            });
            if floor.bytes > 0 {
                host.send(StoreInput::SnapshotSpace(SnapshotSpace {
                    above_reserve: reserve.above(free_bytes),
                    above_floor: floor.above(free_bytes),
                }));
                match floor.measured(free_bytes) {
                    Some(true) => {
                        warn!(logger, "pausing this store's replicas until its disk has more space";
                        "free_bytes" => free_bytes, "folder" => &options.data_dir)
                    }
                    Some(false) => info!(logger, "resuming this store's replicas";
                        "free_bytes" => free_bytes, "folder" => &options.data_dir),
                    None => {}
                }
            }
            *disk.shortage.lock() = reserve.short.then_some(DiskShortage {
                free_bytes,
                reserve_bytes: reserve.bytes,
            });
            disk.is_paused.store(floor.short, Ordering::Relaxed);
            disk.measured.notify(usize::MAX);
            if reserve.short && host.now() >= next_compaction && host.compact_deleted(free_bytes) {
                next_compaction = host.now() + COMPACTION_PAUSE;
            }
        }
        maintain_journal(context, reserve.short);
        host.sleep(options.space_check_interval).await;
    }
}

/// Fits the journal to the disk, and deletes it if no consumer needs it or space is short.
fn maintain_journal(context: &Context, is_short: bool) {
    let (host, regions) = (context.host.clone(), context.host.local_regions());
    let Some(batch) = regions
        .journal
        .maintain(host.now(), host.disk_usage().bytes, is_short)
    else {
        return;
    };
    let (cluster, logger) = (context.cluster.clone(), context.logger.clone());
    let delete = move || {
        if let Err(reason) = cluster.records.write(&batch) {
            warn!(logger, "cannot delete the journal"; "reason" => reason);
        }
    };
    context.host.spawn(Box::pin(async move {
        host.run_blocking(Box::new(delete)).await
    }));
}

/// Notifies the local store whenever the set of stores that lack space changes. The set is derived
/// from the last measurement and from the pulses.
async fn send_shortages(context: &Context, disk: &DiskCondition) {
    let (host, mut sent) = (&*context.host, Shortages::default());
    loop {
        let measured = disk.measured.listen();
        let mut shortages = Shortages {
            own: *disk.shortage.lock(),
            is_paused: disk.is_paused(),
            ..Shortages::default()
        };
        for (store_id, health) in context.health.reachable() {
            match health.disk_short {
                true => shortages.short.insert(store_id),
                false => shortages.with_space.insert(store_id),
            };
        }
        if shortages.own.is_none() && shortages.short.is_empty() {
            shortages.with_space.clear();
        }
        if shortages != sent {
            sent = shortages.clone();
            host.send(StoreInput::Notice(Notice::Shortages(Box::new(shortages))));
        }
        within(host, host.now() + PULSE_INTERVAL, measured).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_counts_as_low_until_it_exceeds_the_reserve_by_a_quarter() {
        let mut reserve = Threshold::new(1000);
        let measured = [1000, 999, 1000, 1249, 1250, 1249, 1000, 999];
        let changes = measured.map(|available| reserve.measured(available));
        let short = Some(true);
        let recovered = Some(false);
        assert_eq!(
            changes,
            [None, short, None, None, recovered, None, None, short]
        );
        let mut without = Threshold::new(0);
        assert_eq!(without.measured(0), None);
        assert_eq!((reserve.above(1001), reserve.above(999)), (1, 0));
    }
}
