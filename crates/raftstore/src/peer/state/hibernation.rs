//! The ticks that an idle peer may skip (`hibernate`).

use std::time::Duration;

/// How long the shard may skip a peer's ticks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hibernation {
    /// The last of the shard's ticks that the peer has counted.
    pub counted: u64,
    /// The first tick that must not be skipped.
    pub until_tick: u64,
    /// No tick at or after this time may be skipped.
    pub until: Duration,
}

impl Hibernation {
    /// Returns the state of an awake peer that has counted all ticks up to `ticks`.
    pub(crate) fn awake(ticks: u64) -> Hibernation {
        Hibernation {
            counted: ticks,
            until_tick: 0,
            until: Duration::ZERO,
        }
    }

    /// Returns whether the peer may skip the shard's tick number `tick`.
    pub(crate) fn covers(&self, tick: u64, now: Duration) -> bool {
        tick < self.until_tick && now < self.until
    }
}
