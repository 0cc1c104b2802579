//! Parses flags that take a duration or a size. A bare number counts seconds or bytes.

use std::ops::RangeInclusive;
use std::time::Duration;
use strata_server::config::{Setting, Size};

/// Parses `--timeout` into seconds.
pub fn timeout(word: &str) -> Result<f64, String> {
    let with_unit = |_| Duration::parse(word).map(|time| time.as_secs_f64());
    match word.parse::<f64>().or_else(with_unit) {
        Ok(value) if value > 0.0 && value <= 86_400.0 => Ok(value),
        _ => Err("expected a duration such as 5s or 500ms, greater than 0 and at most 1d".into()),
    }
}

/// Returns a parser for a duration of whole seconds.
pub fn seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |word| {
        let time = word
            .parse()
            .map(Duration::from_secs)
            .or_else(|_| Duration::parse(word));
        match time {
            Ok(time) if time.subsec_nanos() == 0 => within(time.as_secs(), &range, "seconds"),
            _ => Err("expected a duration in whole seconds, such as 90, 10m, 1h30m or 7d (days take no fraction)".into()),
        }
    }
}

/// Returns a parser for a size in bytes.
pub fn bytes(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |word| {
        let size = word.parse().map(Size).or_else(|_| Size::parse(word))?;
        within(size.0, &range, "bytes")
    }
}

fn within(value: u64, range: &RangeInclusive<u64>, unit: &str) -> Result<u64, String> {
    if range.contains(&value) {
        return Ok(value);
    }
    Err(format!(
        "expected {} to {} {unit}",
        range.start(),
        range.end()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_accept_units_and_bare_numbers() {
        for word in ["0.5", "5e-1", "+.5", "500ms"] {
            assert_eq!(timeout(word), Ok(0.5), "{word}");
        }
        for word in ["0s", "2d", "NaN", "soon"] {
            assert!(timeout(word).is_err(), "{word}");
        }
        let ttl = seconds(0..=u64::MAX);
        assert_eq!(ttl("10m"), Ok(600));
        assert_eq!(ttl("+18446744073709551615"), Ok(u64::MAX));
        // Rounded down, this would mean "never expires".
        assert!(ttl("500ms").is_err());
        let size = bytes(0..=1000);
        assert_eq!([size("1000"), size("1kB")], [Ok(1000), Ok(1000)]);
        assert!(size("1KiB").is_err());
    }
}
