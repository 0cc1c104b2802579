//! This machine's wall clock.

use std::time::UNIX_EPOCH;

/// Returns this machine's uncorrected wall clock, in milliseconds since 1970.
pub fn wall_clock_ms() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.as_millis() as u64)
}
