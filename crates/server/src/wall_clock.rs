//! This machine's wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns this machine's uncorrected wall clock, in milliseconds since 1970.
pub(crate) fn wall_clock_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}
