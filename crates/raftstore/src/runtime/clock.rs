//! Reads the system's monotonic and wall clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};

use crate::time::{MajorityClock, Now};

/// Reads CLOCK_BOOTTIME. This monotonic clock keeps running while the machine is suspended, so
/// leases expire during a suspension too.
pub(super) fn monotonic() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has CLOCK_BOOTTIME");
    time.into()
}

/// A store's monotonic and wall clocks. The local wall clock is checked against the wall clock of
/// the majority of stores, whose bounds all clones share.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    earliest: Arc<AtomicI64>,
    latest: Arc<AtomicI64>,
}

impl Clock {
    /// Creates a clock that has no information about other stores.
    pub(super) fn new() -> Self {
        Clock {
            earliest: Arc::new(MajorityClock::UNKNOWN.earliest.into()),
            latest: Arc::new(MajorityClock::UNKNOWN.latest.into()),
        }
    }

    pub(super) fn set_majority_clock(&self, majority: MajorityClock) {
        self.earliest.store(majority.earliest, Ordering::Relaxed);
        self.latest.store(majority.latest, Ordering::Relaxed);
    }

    /// Reads both clocks.
    pub(super) fn now(&self) -> Now {
        let wall = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let monotonic = monotonic();
        let majority = MajorityClock {
            earliest: self.earliest.load(Ordering::Relaxed),
            latest: self.latest.load(Ordering::Relaxed),
        };
        Now {
            monotonic,
            wall_ms: majority.trusted_wall_ms(wall.as_millis() as u64, monotonic),
        }
    }
}
