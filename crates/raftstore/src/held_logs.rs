//! Store-wide limits on the logs that are retained for followers recovering from a snapshot.
//!
//! While a follower receives a snapshot, the region's log grows beyond its normal limits on every
//! replica, because only the leader decides when to compact. Each store therefore tracks the
//! oversized logs of all its peers and computes a size limit for each log
//! (`HeldLogs::capacity_for`). A leader respects the smallest limit that its replicas' stores
//! report (`peer::log_capacity`).
//!
//! * Together, a store's oversized logs may use half of the free space above `store.reserve-space`,
//!   up to [`HELD_LOG_BYTES_MAX`].
//! * This space is allocated first come, first served. The log that has been retained longest may
//!   use all of it, the next log whatever is left, and so on. When space runs short, the newest log
//!   is therefore compacted first. Age is measured by the leader's wall clock, so all stores agree
//!   on the order.
//! * Logs that are retained only for an absent follower share the space that is left.
//!
//! Equal shares would not work, because a follower needs the whole log after its snapshot. All logs
//! could reach their limits at once, and then no follower would recover.
//!
//! See `peer::compact_log` for when a log is retained and when it is compacted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum total size of the logs that a store retains for recovering followers.
pub const HELD_LOG_BYTES_MAX: u64 = 4 << 30;
/// The retained logs together may use at most `1 / FREE_SPACE_PARTS` of the free space above the
/// reserve.
const FREE_SPACE_PARTS: u64 = 2;
/// A log is no longer tracked once this much time has passed since its last `capacity_for` call.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// Divides a store's disk space among retained Raft logs. A log is retained while a follower
/// recovers from a snapshot. The store's Raft shards share one instance.
#[derive(Debug)]
pub struct HeldLogs {
    bytes_max: u64,
    /// Total size allowed for all logs, given the current free space. Never exceeds `bytes_max`.
    allowed: AtomicU64,
    /// The tracked logs, by region ID.
    logs: Mutex<BTreeMap<u64, HeldLog>>,
}

#[derive(Clone, Copy, Debug)]
struct HeldLog {
    /// When the leader started retaining the log, by its wall clock, in milliseconds since 1970.
    since_ms: u64,
    asked_at: Duration,
    bytes: u64,
}

/// Describes a region's log to `HeldLogs::capacity_for`, which returns its size limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LongLog {
    pub region_id: u64,
    /// When the leader started retaining the log, by its wall clock, in milliseconds since 1970.
    pub since_ms: u64,
    /// Size of the log on this store.
    pub bytes: u64,
}

impl HeldLogs {
    /// Creates an empty tracker. The total limit is `bytes_max` until the free space is known.
    pub(crate) fn new(bytes_max: u64) -> Self {
        HeldLogs {
            bytes_max,
            allowed: AtomicU64::new(bytes_max),
            logs: Mutex::default(),
        }
    }

    /// Sets the disk's free space above `store.reserve-space`, in bytes. The space that the
    /// retained logs occupy does not count as free.
    pub fn set_free_space(&self, above_reserve: u64) {
        let allowed = (above_reserve / FREE_SPACE_PARTS).min(self.bytes_max);
        self.allowed.store(allowed, Ordering::Relaxed);
    }

    /// Returns the size up to which a region's log may grow on this store. If the log is already
    /// larger than `ordinary` bytes, this function also tracks it, and deducts its size from the
    /// limits of newer logs. Tracking ends if the log's limit is not requested again within
    /// `FORGOTTEN_AFTER`.
    pub(crate) fn capacity_for(&self, now: Duration, log: LongLog, ordinary: u64) -> u64 {
        let mut logs = self.logs.lock();
        logs.retain(|_, log| now < log.asked_at + FORGOTTEN_AFTER);
        if log.bytes > ordinary {
            let held = HeldLog {
                since_ms: log.since_ms,
                asked_at: now,
                bytes: log.bytes,
            };
            logs.insert(log.region_id, held);
        } else {
            logs.remove(&log.region_id);
        }
        let position = (log.since_ms, log.region_id);
        let older = logs
            .iter()
            .filter(|(id, other)| (other.since_ms, **id) < position)
            .fold(0, |sum: u64, (_, other)| sum.saturating_add(other.bytes));
        self.allowed.load(Ordering::Relaxed).saturating_sub(older)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maximum size of a normal log.
    const ORDINARY: u64 = 10;

    /// Requests the limit for a region's log, which has been retained since `since_ms`.
    fn ask(held: &HeldLogs, second: u64, region_id: u64, since_ms: u64, bytes: u64) -> u64 {
        let log = LongLog {
            region_id,
            since_ms,
            bytes,
        };
        held.capacity_for(Duration::from_secs(second), log, ORDINARY)
    }

    #[test]
    fn older_retained_logs_have_priority_for_disk_space() {
        let held = HeldLogs::new(1_000);
        // The order of the requests does not matter.
        ask(&held, 1, 6, 30, 50);
        ask(&held, 1, 5, 20, 300);
        assert_eq!(ask(&held, 1, 7, 10, 100), 1_000);
        assert_eq!(ask(&held, 1, 5, 20, 300), 900);
        assert_eq!(ask(&held, 1, 6, 30, 50), 600);
        // As the oldest log grows, the limits of the newer logs shrink. The newest log is the first
        // to exceed its limit.
        assert_eq!(ask(&held, 4, 7, 10, 660), 1_000);
        assert_eq!(ask(&held, 4, 5, 20, 300), 340);
        assert_eq!(ask(&held, 4, 6, 30, 50), 40);
    }

    #[test]
    fn normal_sized_logs_do_not_count_towards_the_limit() {
        let held = HeldLogs::new(1_000);
        ask(&held, 1, 7, 10, ORDINARY);
        assert_eq!(ask(&held, 1, 8, 20, 900), 1_000);
        assert_eq!(ask(&held, 2, 9, 30, 1), 100);
        // Region 8's log was compacted.
        ask(&held, 2, 8, 20, 2);
        assert_eq!(ask(&held, 2, 9, 30, 1), 1_000);
    }

    #[test]
    fn log_is_no_longer_tracked_after_ten_seconds_without_an_update() {
        let held = HeldLogs::new(1_000);
        ask(&held, 1, 7, 10, 900);
        assert_eq!(ask(&held, 10, 8, 20, 50), 100);
        assert_eq!(ask(&held, 11, 8, 20, 50), 1_000);
    }

    #[test]
    fn limit_is_capped_at_half_of_the_free_space_above_the_reserve() {
        let held = HeldLogs::new(1_000);
        for (free, capacity) in [(600, 300), (0, 0), (u64::MAX, 1_000)] {
            held.set_free_space(free);
            assert_eq!(ask(&held, 1, 7, 10, 100), capacity);
        }
    }
}
