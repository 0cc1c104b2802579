//! The value types of settings, and their text forms.
//!
//! A duration is one or more numbers with units (`200ms`, `1.5s`, `1h30m`). A size is a number with
//! a binary or decimal unit (`1.5GiB`, `1Gi`, `1GB`). Both reject a number without a unit, because
//! it is ambiguous. So is `1G`, which is binary in Docker and decimal in Kubernetes.

use std::time::Duration;

/// A setting's value, which can be parsed from text and rendered back.
pub trait Setting: Sized + Clone {
    /// Parses a value. The error describes what was expected.
    fn parse(text: &str) -> Result<Self, String>;
    /// Writes the value in the form that `parse` accepts.
    fn render(&self) -> String;
    /// Whether the value is written without quotes in TOML.
    const BARE: bool;
}

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl Size {
    /// Returns the size as a `usize`, saturating if it does not fit.
    pub fn bytes(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

/// Splits `1h30m` into its first number, that number's unit, and the rest.
fn first_term(text: &str) -> (&str, &str, &str) {
    let after_number = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = &text[..text.len() - after_number.len()];
    let from_unit = after_number.trim_start();
    let rest = from_unit.trim_start_matches(|c: char| c.is_ascii_alphabetic());
    (
        number,
        &from_unit[..from_unit.len() - rest.len()],
        rest.trim_start(),
    )
}

/// Multiplies a decimal number by `factor`. Returns the product rounded down, and whether it is
/// exact.
fn scale(number: &str, factor: u64) -> Option<(u64, bool)> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    let product = digits.checked_mul(factor.into())?;
    let quotient = product / divisor;
    Some((quotient.try_into().ok()?, quotient * divisor == product))
}

fn parse_milliseconds(mut text: &str) -> Option<u64> {
    let (mut total, mut previous_factor) = (0u64, u64::MAX);
    loop {
        let (number, unit, rest) = first_term(text);
        let factor = match unit {
            "ms" => 1,
            "s" | "sec" | "second" | "seconds" => 1_000,
            "m" | "min" | "minute" | "minutes" => 60_000,
            "h" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => 86_400_000,
            "w" | "week" | "weeks" => 604_800_000,
            _ => return None,
        };
        let (milliseconds, is_exact) = scale(number, factor)?;
        // Units must descend, because `1m30m` is most likely a typo.
        if !is_exact || factor >= previous_factor {
            return None;
        }
        total = total.checked_add(milliseconds)?;
        if rest.is_empty() {
            return Some(total);
        }
        text = rest;
        previous_factor = factor;
    }
}

fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit, rest) = first_term(text);
    let factor = match unit.to_ascii_lowercase().as_str() {
        "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "kib" | "ki" => 1 << 10,
        "mib" | "mi" => 1 << 20,
        "gib" | "gi" => 1 << 30,
        "tib" | "ti" => 1 << 40,
        _ => return None,
    };
    let (bytes, is_exact) = scale(number, factor)?;
    // Never round to zero, which disables some limits.
    let may_round = factor > 1 && bytes > 0;
    (rest.is_empty() && (is_exact || may_round)).then_some(bytes)
}

impl Setting for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = || format!("`{text}` is not a duration such as 200ms, 1s or 5m");
        parse_milliseconds(text.trim())
            .map(Duration::from_millis)
            .ok_or_else(expected)
    }

    fn render(&self) -> String {
        let milliseconds = self.as_millis();
        match milliseconds {
            0 => "0ms".to_owned(),
            whole if whole % 60_000 == 0 => format!("{}m", whole / 60_000),
            whole if whole % 1_000 == 0 => format!("{}s", whole / 1_000),
            _ => format!("{milliseconds}ms"),
        }
    }

    const BARE: bool = false;
}

impl Setting for Size {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = || format!("`{text}` is not a size such as 100B, 512KiB or 8MiB");
        parse_bytes(text.trim()).map(Size).ok_or_else(expected)
    }

    fn render(&self) -> String {
        match self.0 {
            0 => "0B".to_owned(),
            bytes if bytes % (1 << 30) == 0 => format!("{}GiB", bytes >> 30),
            bytes if bytes % (1 << 20) == 0 => format!("{}MiB", bytes >> 20),
            bytes if bytes % (1 << 10) == 0 => format!("{}KiB", bytes >> 10),
            bytes => format!("{bytes}B"),
        }
    }

    const BARE: bool = false;
}

impl Setting for u64 {
    fn parse(text: &str) -> Result<Self, String> {
        text.trim()
            .parse()
            .map_err(|_| format!("`{text}` is not a non-negative integer"))
    }

    fn render(&self) -> String {
        self.to_string()
    }

    const BARE: bool = true;
}

impl Setting for String {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }

    fn render(&self) -> String {
        self.clone()
    }

    const BARE: bool = false;
}

impl Setting for f64 {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = || format!("`{text}` is not a number");
        let number: f64 = text.trim().parse().map_err(|_| expected())?;
        number.is_finite().then_some(number).ok_or_else(expected)
    }

    fn render(&self) -> String {
        self.to_string()
    }

    const BARE: bool = true;
}

/// Declares a setting that is one of a few words, in any letter case.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal $(| $alias:literal)?),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
        pub enum $name { $($(#[$variant_doc])* $variant),+ }

        impl Setting for $name {
            fn parse(text: &str) -> Result<Self, String> {
                match text.trim().to_ascii_lowercase().as_str() {
                    $($word $(| $alias)? => Ok(Self::$variant),)+
                    _ => Err(format!("`{text}` is not one of {}", [$($word),+].join(", "))),
                }
            }

            fn render(&self) -> String {
                match self { $(Self::$variant => $word),+ }.to_owned()
            }

            const BARE: bool = false;
        }
    };
}

words!(
    /// How API v1 keys are interpreted. This is fixed at bootstrap.
    ApiV1 {
        /// API v1 is either raw or transactional. The first client that needs one of these modes
        /// selects it.
        Auto = "auto",
        /// Raw keys only, so region boundaries may be unencoded keys.
        Raw = "raw",
    }
);

words!(
    /// A setting that is on or off.
    Switch {
        /// Disabled.
        Off = "off",
        /// Enabled.
        On = "on",
    }
);

words!(
    /// The Raft engine for a new data directory.
    RaftEngine {
        /// An append-only log that is stored in its own files.
        Log = "log",
        /// A RocksDB instance.
        RocksDb = "rocksdb",
    }
);

words!(
    /// How a leader ensures that its reads are not stale.
    ReadMode {
        /// The leader holds a lease, during which the followers vote for no other candidate.
        Lease = "lease",
        /// The leader confirms its leadership with a quorum for each read.
        Quorum = "quorum",
    }
);

words!(
    /// The minimum level that is logged.
    LogLevel {
        /// Failures that stop the node or interrupt service.
        Error = "error",
        /// Problems that an operator should check.
        Warning = "warning" | "warn",
        /// Normal events.
        Info = "info",
        /// Details for debugging.
        Debug = "debug",
    }
);

words!(
    /// How log lines are written.
    LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(
            <Duration as Setting>::parse("200ms"),
            Ok(Duration::from_millis(200))
        );
        assert_eq!(
            <Duration as Setting>::parse("5m"),
            Ok(Duration::from_secs(300))
        );
        for wrong in [
            "200",
            "",
            "ms",
            "-1s",
            "0.5ms",
            "1h30",
            "1m30m",
            "1.2.3s",
            ".s",
            "1M",
            "1 year",
            "99999999999999999h",
        ] {
            assert!(<Duration as Setting>::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_need_an_unambiguous_unit() {
        assert_eq!(Size::parse("8MiB"), Ok(Size(8 << 20)));
        assert_eq!(Size::parse("100B"), Ok(Size(100)));
        for wrong in [
            "8",
            "8M",
            "1,5GiB",
            "1GiB1",
            "1.5B",
            "0.0001KiB",
            "MiB",
            "-8MiB",
            "99999999999999GiB",
        ] {
            assert!(Size::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn fractions_compound_durations_and_decimal_sizes_are_accepted() {
        for (text, ms) in [
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
            (" 1 min 05 s ", 65_000),
            ("1d", 86_400_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(
                Duration::parse(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for (text, bytes) in [
            ("1GB", 1_000_000_000),
            ("1Gi", 1 << 30),
            ("1.5 gib", 3 << 29),
            ("0.1KiB", 102),
            ("18446744073709551615B", u64::MAX),
        ] {
            assert_eq!(Size::parse(text), Ok(Size(bytes)), "{text}");
        }
    }

    #[test]
    fn values_round_trip_through_parse_and_render() {
        for text in ["0ms", "50ms", "1s", "90s", "5m"] {
            let value = <Duration as Setting>::parse(text).unwrap();
            assert_eq!(value.render(), text);
        }
        for text in ["0B", "7B", "3KiB", "8MiB", "2GiB"] {
            assert_eq!(Size::parse(text).unwrap().render(), text);
        }
        assert_eq!(ApiV1::parse("raw").unwrap().render(), "raw");
        assert!(ApiV1::parse("both").is_err());
    }
}
