//! The flag `--at`, and the errors for other flags that take a time.

use clap::Args;
pub use strata_client::internal::moment::Moment;
use strata_client::txn::Time;
use strata_gateway::parse_moment;

const EXPECTED: &str = "expected a time such as -15m, 2026-05-04T12:30:00Z or 2026-05-04T14:30:00+02:00, or a cluster timestamp";

#[derive(Debug, Args)]
pub struct At {
    /// Read transactional keys as they were at this time, within gc.life-time: -15m, a date on
    /// this machine's clock (2026-05-04T12:30:00Z), a cluster timestamp, or a version from a watch.
    #[arg(long = "at", value_name = "TIME", value_parser = moment, allow_hyphen_values = true)]
    pub time: Option<Moment>,
}

pub(super) fn moment(word: &str) -> Result<Moment, String> {
    parse_moment(word).ok_or_else(|| format!("{EXPECTED}, or a version from a watch"))
}

/// For arguments that name one commit, which an age or a date would miss.
pub(super) fn commit(word: &str) -> Result<Moment, &'static str> {
    let is_exact =
        |moment: &Moment| matches!(moment, Moment::Version(_) | Moment::Time(Time::At(_)));
    let moment = parse_moment(word).filter(is_exact);
    moment.ok_or("expected a commit's version or timestamp, as `strata txn history` lists them")
}

/// For flags whose command cannot check the history of a version.
pub(super) fn without_version(word: &str) -> Result<Moment, &'static str> {
    let moment = parse_moment(word).filter(|moment| !matches!(moment, Moment::Version(_)));
    moment.ok_or(EXPECTED)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;
    use jiff::tz::Offset;

    use super::*;

    fn parse(word: &str) -> Result<Time, &'static str> {
        without_version(word).map(Moment::literal)
    }

    #[test]
    fn ages_have_the_forms_of_settings() {
        for (word, ms) in [
            ("-0s", 0),
            ("-0.5h", 1_800_000),
            ("-2d", 172_800_000),
            ("-0.0001h", 360),
            ("- 1 hour 30 minutes ", 5_400_000),
            ("-1hr 30secs", 3_630_000),
            ("-2000µs", 2),
        ] {
            assert_eq!(
                parse(word),
                Ok(Time::Ago(Duration::from_millis(ms))),
                "{word}"
            );
        }
        assert_eq!(parse("1970-01-01T00:00:00.0001Z"), Ok(Time::At(1 << 18)));
    }

    #[test]
    fn bad_input_ambiguous_time_is_refused() {
        for word in [
            "",
            "-",
            "15m",
            "-15",
            "+15",
            "--15m",
            "-1,000s",
            "-1M",
            "-m",
            "-1m0",
            "-1.2.3s",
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
            let zone = Offset::from_seconds(60 * minutes).unwrap();
            let date = Timestamp::from_millisecond(ms as i64).unwrap();
            for (word, time) in [
                (number.to_string(), Time::At(number)),
                (
                    date.strftime("%F %T UTC").to_string(),
                    Time::At((ms - ms % 1000) << 18),
                ),
                (format!("-{ms}ms"), Time::Ago(Duration::from_millis(ms))),
                (
                    date.display_with_offset(zone).to_string(),
                    Time::At(ms << 18),
                ),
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
