//! The flag `--at`, and the forms of a time.

use std::time::Duration;

use clap::Args;
use strata_backup::Time;
use strata_client::Timestamp;
use strata_client::txn::Version;
use strata_server::config::Setting;

const EXPECTED: &str = "expected a time such as -15m, 2026-05-04T12:30:00Z or 2026-05-04T14:30:00+02:00, or a cluster timestamp";

#[derive(Debug, Args)]
pub struct At {
    /// Read transactional keys as they were at this time, within gc.life-time: -15m by the
    /// cluster's clock, RFC 3339 with an offset (2026-05-04T12:30:00Z), a cluster timestamp, or a
    /// version from a watch.
    #[arg(long = "at", value_name = "TIME", value_parser = moment, allow_hyphen_values = true)]
    pub time: Option<Moment>,
}

/// A time, or a version, which also names its history.
#[derive(Debug, Clone, Copy)]
pub enum Moment {
    Time(Time),
    Version(Version),
}

pub(super) fn moment(word: &str) -> Result<Moment, String> {
    parse(word).map(Moment::Time).or_else(|expected| {
        word.parse()
            .map(Moment::Version)
            .map_err(|_| format!("{expected}, or a version from a watch"))
    })
}

pub(super) fn parse(word: &str) -> Result<Time, &'static str> {
    if let Some(ago) = word.strip_prefix('-') {
        return Duration::parse(ago).map(Time::Ago).map_err(|_| EXPECTED);
    }
    if word.bytes().all(|byte| byte.is_ascii_digit()) {
        return word.parse().map(Time::At).map_err(|_| EXPECTED);
    }
    // The summary of an archive has the form `2026-05-04 12:30:00 UTC`.
    let word = word
        .strip_suffix(" UTC")
        .map_or(word.to_owned(), |time| format!("{time}Z"));
    let time = chrono::DateTime::parse_from_rfc3339(&word).map_err(|_| EXPECTED)?;
    // A date that no timestamp can hold must not wrap around to a readable time.
    let physical = time
        .timestamp_millis()
        .clamp(0, Timestamp::from_version(u64::MAX).physical);
    Ok(Time::At(
        Timestamp {
            physical,
            logical: 0,
        }
        .version(),
    ))
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, FixedOffset};

    use super::*;

    #[test]
    fn bad_input_ambiguous_time_is_refused() {
        for word in [
            "",
            "-",
            "15m",
            "-15",
            "+15",
            "--15m",
            "2026-05-04",
            "2026-05-04T12:30:00",
            "2026-02-30T12:30:00Z",
            "18446744073709551616",
        ] {
            assert_eq!(parse(word), Err(EXPECTED), "{word}");
        }
        assert_eq!(parse("1969-12-31T23:59:59Z"), Ok(Time::At(0)));
        assert_eq!(parse("9999-01-01T00:00:00Z"), Ok(Time::At(u64::MAX << 18)));
    }

    #[test]
    fn fuzz_times() {
        strata_mutator::run("times", 10_000, |mutator| {
            let number = mutator.number();
            let ms = number % (1 << 46);
            let minutes = (mutator.number() % 2879) as i32 - 1439;
            let zone = FixedOffset::east_opt(60 * minutes).unwrap();
            let date = DateTime::from_timestamp_millis(ms as i64).unwrap();
            for (word, time) in [
                (number.to_string(), Time::At(number)),
                (
                    date.format("%F %T UTC").to_string(),
                    Time::At((ms - ms % 1000) << 18),
                ),
                (format!("-{ms}ms"), Time::Ago(Duration::from_millis(ms))),
                (date.with_timezone(&zone).to_rfc3339(), Time::At(ms << 18)),
            ] {
                assert_eq!(parse(&word), Ok(time), "{word}");
                let damaged = mutator.damaged_text(&word);
                if let Ok(time) = parse(&damaged) {
                    assert_eq!(matches!(time, Time::Ago(_)), damaged.starts_with('-'));
                }
            }
        });
    }
}
