//! The settings of garbage collection, and the intervals that follow from them.

use std::time::Duration;

/// Settings of garbage collection.
#[derive(Clone, Copy, Debug)]
pub struct GcOptions {
    /// How long old versions stay readable. It also limits how long a transaction may run without
    /// heartbeats.
    pub life_time: Duration,
}

impl GcOptions {
    /// Time between two GC rounds: ten minutes at the default GC life time of three hours.
    #[must_use]
    pub fn round_interval(self) -> Duration {
        (self.life_time / 18).clamp(self.report_interval(), Duration::from_secs(600))
    }

    /// Time between a store's GC reports to region 1: 30 seconds at the default GC life time.
    #[must_use]
    pub fn report_interval(self) -> Duration {
        (self.life_time / 360).clamp(Duration::from_millis(200), Duration::from_secs(30))
    }

    /// Time between two searches for expired locks. It is normally 15 seconds, which gives a client
    /// time to send its first heartbeat. The interval is shorter if the GC life time is below a
    /// minute.
    #[must_use]
    pub fn sweep_interval(self) -> Duration {
        (self.life_time / 4).clamp(Duration::from_millis(200), Duration::from_secs(15))
    }
}
