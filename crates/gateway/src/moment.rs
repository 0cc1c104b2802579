//! The forms of a time, which the HTTP API and the command line share.

use std::time::Duration;

use strata_client::txn::Time;
use strata_client::txn::moment::Moment;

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
    let Ok(date) = chrono::DateTime::parse_from_rfc3339(date.as_deref().unwrap_or(text)) else {
        return text.parse().ok().map(Moment::Version);
    };
    // Rounding down could omit a write from before the date.
    let is_inexact = !date.timestamp_subsec_nanos().is_multiple_of(1_000_000);
    Some(Moment::Date(
        date.timestamp_millis() + i64::from(is_inexact),
    ))
}

/// `humantime` supplies only the units, because it refuses numbers such as `.5`, and panics on some
/// sums near 2^64 seconds.
fn parse_age(mut text: &str) -> Option<Duration> {
    let mut nanos = 0u128;
    if text == "0" {
        return Some(Duration::ZERO);
    }
    loop {
        let (number, from_unit) = text.split_at(text.find(char::is_alphabetic)?);
        text = from_unit.trim_start_matches(char::is_alphabetic);
        let unit =
            humantime::parse_duration(&format!("1{}", from_unit.strip_suffix(text)?)).ok()?;
        let number = number.replace(char::is_whitespace, "");
        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        // The sign makes the parser refuse another one.
        let digits: u128 = format!("+{whole}{fraction}").parse().ok()?;
        let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
        nanos = nanos.checked_add(digits.checked_mul(unit.as_nanos())? / divisor)?;
        if text.is_empty() {
            let seconds = (nanos / 1_000_000_000).try_into().ok()?;
            return Some(Duration::new(seconds, (nanos % 1_000_000_000) as u32));
        }
    }
}
