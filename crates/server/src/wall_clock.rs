//! This machine's wall clock.

use std::time::UNIX_EPOCH;

use nix::sys::time::TimeValLike;
use nix::time::ClockId;

/// Returns this machine's uncorrected wall clock, in milliseconds since 1970.
pub fn wall_clock_ms() -> u64 {
    UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.as_millis() as u64)
}

/// Returns how far the time daemon has slewed this machine's clocks since it booted, in microseconds.
/// Neither of the two clocks counts a suspension, and only the first is slewed.
pub(crate) fn clock_adjustment_us() -> i64 {
    let read = |clock: ClockId| clock.now().expect("every Linux has both clocks");
    (read(ClockId::CLOCK_MONOTONIC) - read(ClockId::CLOCK_MONOTONIC_RAW)).num_microseconds()
}
