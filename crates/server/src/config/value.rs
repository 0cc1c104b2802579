//! The value types of settings, and their text forms.
//!
//! A duration is one or more numbers with units (`200ms`, `1.5s`, `1h30m`). A size is a number with
//! a binary or decimal unit (`1.5GiB`, `1Gi`, `1GB`). Both reject a number without a unit, because
//! it is ambiguous. So is `1G`, which is binary in Docker and decimal in Kubernetes.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::{Span, SpanRelativeTo};

/// A setting's value, which can be parsed from text and rendered back.
pub trait Setting: Sized + Clone {
    /// Parses a value. The error describes what was expected.
    fn parse(text: &str) -> Result<Self, String>;
    /// Writes the value in the form that `parse` accepts.
    fn render(&self) -> String;
    /// Whether the value is written without quotes in TOML.
    const BARE: bool = false;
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

fn parse_duration(text: &str) -> Option<Duration> {
    // jiff takes a comma for a decimal point, so `1,000ms` would be one millisecond.
    let span: Span = text.parse().ok().filter(|_| !text.contains(','))?;
    let time = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    let is_exact = time.subsec_nanos() % 1_000_000 == 0;
    time.try_into().ok().filter(|_| is_exact)
}

fn parse_bytes(text: &str) -> Option<u64> {
    let ByteSize(bytes) = text.parse().ok()?;
    let has_clear_unit = match text.trim_start_matches(|c: char| !c.is_ascii_alphabetic()) {
        // `1.5B` is most likely a typo.
        "B" | "b" => !text.contains('.'),
        unit => unit.ends_with(['B', 'b', 'I', 'i']),
    };
    // Never round to zero, which disables some limits. Too large a size saturates.
    let is_lost = bytes == 0 && text.contains(|c| matches!(c, '1'..='9')) || bytes == u64::MAX;
    (has_clear_unit && !is_lost).then_some(bytes)
}

impl Setting for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        parse_duration(text.trim()).ok_or_else(|| {
            format!(
                "`{text}` is not a duration such as 200ms, 1.5s, 1h30m or 7d (days take no fraction)"
            )
        })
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
}

impl Setting for Size {
    fn parse(text: &str) -> Result<Self, String> {
        parse_bytes(text.trim())
            .map(Size)
            .ok_or_else(|| format!("`{text}` is not a size such as 100B, 512KiB or 8MiB"))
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
}

impl Setting for f64 {
    fn parse(text: &str) -> Result<Self, String> {
        match text.trim().parse::<f64>() {
            Ok(number) if number.is_finite() => Ok(number),
            _ => Err(format!("`{text}` is not a number")),
        }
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
            "1,000ms",
            "1h ago",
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
            ("36500d", 3_153_600_000_000),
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
            ("18446744073709551614B", u64::MAX - 1),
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
