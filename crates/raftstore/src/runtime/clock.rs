//! Reads the system's monotonic and wall clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};

use crate::time::{Now, WallOffset, trusted_wall_ms};

/// Reads CLOCK_BOOTTIME. This monotonic clock keeps running while the machine is suspended, so
/// leases expire during a suspension too.
pub(super) fn monotonic() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has CLOCK_BOOTTIME");
    Duration::new(time.tv_sec() as u64, time.tv_nsec() as u32)
}

/// A store's monotonic and wall clocks. The local wall clock is checked against the wall clock of
/// the majority of stores, which is kept as an offset. All clones share that offset.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    majority_offset: Arc<AtomicI64>,
}

impl Clock {
    /// Creates a clock that has no information about other stores.
    pub(super) fn new() -> Self {
        Clock {
            majority_offset: Arc::new(AtomicI64::new(WallOffset::MAX)),
        }
    }

    /// Sets the wall clock offset of the majority of stores, or `None` if it is unknown.
    pub(super) fn set_majority_clock(&self, offset: Option<WallOffset>) {
        let offset = offset.unwrap_or(WallOffset::MAX);
        self.majority_offset.store(offset, Ordering::Relaxed);
    }

    /// Reads both clocks.
    pub(super) fn now(&self) -> Now {
        let wall = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let monotonic = monotonic();
        let majority_offset = self.majority_offset.load(Ordering::Relaxed);
        Now {
            monotonic,
            wall_ms: trusted_wall_ms(wall.as_millis() as u64, monotonic, majority_offset),
        }
    }
}
