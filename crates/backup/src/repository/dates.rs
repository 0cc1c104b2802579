//! Converts timestamps to dates and durations.

use std::time::Duration;

/// Returns a timestamp's milliseconds since 1970.
pub(super) fn millis(timestamp: u64) -> u64 {
    strata_client::Timestamp::from_version(timestamp).physical as u64
}

pub(super) fn between(earlier_ts: u64, later_ts: u64) -> Duration {
    Duration::from_millis(millis(later_ts).saturating_sub(millis(earlier_ts)))
}

/// Formats a timestamp as in RFC 3339, rounded down to a millisecond.
#[must_use]
pub fn date(timestamp: u64) -> String {
    strata_client::internal::past::date(millis(timestamp) as i64)
}

/// Like [`date`], but rounds up, so that the beginning of an interval stays within it.
#[must_use]
pub fn first_date(timestamp: u64) -> String {
    strata_client::internal::past::date(millis(timestamp.saturating_sub(1)) as i64 + 1)
}
