//! Formats sizes and durations for display.

use bytesize::ByteSize;

/// Formats a size with a binary unit. Only a number below 10 has a fraction.
#[must_use]
pub fn size(bytes: u64) -> String {
    let exact = ByteSize(bytes).to_string();
    match exact.find('.') {
        Some(1) => exact,
        _ => format!("{:.0}", ByteSize(bytes)),
    }
}

/// Formats a duration that is given in milliseconds.
#[must_use]
pub fn lasting(millis: u64) -> String {
    match millis / 1000 {
        seconds if seconds < 120 => format!("{seconds} s"),
        seconds if seconds <= 3600 => format!("{} min", seconds / 60),
        seconds if seconds < 172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
