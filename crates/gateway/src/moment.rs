//! The forms of a time, which the HTTP API and the command line share.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Timestamp};
use strata_client::internal::moment::Moment;
use strata_client::txn::Time;

/// Parses an age such as `-10m`, a date with an offset, a timestamp or a version.
#[must_use]
pub fn parse_moment(text: &str) -> Option<Moment> {
    if let Some(ago) = text.strip_prefix('-') {
        return Some(Moment::Time(Time::Ago(parse_age(ago.trim())?)));
    }
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Moment::Time(Time::At(text.parse().ok()?)));
    }
    // The summary of an archive has the form `2026-05-04 12:30:00 UTC`.
    let date = text.strip_suffix(" UTC").map(|date| format!("{date}Z"));
    let Ok(date) = date.as_deref().unwrap_or(text).parse::<Timestamp>() else {
        return text.parse().ok().map(Moment::Version);
    };
    // Rounding down could omit a write from before the date.
    let is_inexact = date.subsec_nanosecond() % 1_000_000 > 0;
    Some(Moment::Date(date.as_millisecond() + i64::from(is_inexact)))
}

fn parse_age(text: &str) -> Option<Duration> {
    // jiff takes a comma for a decimal point, so `1,000s` would be one second.
    let span: Span = text.parse().ok().filter(|_| !text.contains(','))?;
    let age = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    age.try_into().ok()
}
