//! The ticks that an idle peer may skip (`hibernate`).

use std::time::Duration;

/// How long the shard may skip a peer's ticks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hibernation {
    /// Number of the shard's last tick that the peer has counted.
    pub counted: u64,
    /// Number of the first tick that must not be skipped.
    pub until_tick: u64,
    /// No tick from this time on may be skipped.
    pub until: Duration,
}

impl Hibernation {
    /// Awake, with all ticks up to `ticks` counted.
    pub(crate) fn awake(ticks: u64) -> Hibernation {
        Hibernation {
            counted: ticks,
            until_tick: 0,
            until: Duration::ZERO,
        }
    }

    /// Whether the peer may skip the shard's tick `tick`.
    pub(crate) fn covers(&self, tick: u64, now: Duration) -> bool {
        tick < self.until_tick && now < self.until
    }
}
