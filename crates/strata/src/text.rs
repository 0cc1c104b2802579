//! Converts between bytes and text: hexadecimal, escaped text and JSON strings.

use crate::args::Global;
use crate::exit::Failure;
use crate::output;
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use std::borrow::Cow;
pub use strata_keys::text::escape;

/// Like [`value`], but warns about escapes that are not decoded, because the key was probably
/// pasted from a scan.
pub fn key(global: &Global, word: &str, hex: bool) -> Result<Bytes, Failure> {
    let is_escape =
        |four: &[u8]| four.starts_with(b"\\x") && four[2..].iter().all(u8::is_ascii_hexdigit);
    if !hex
        && !global.escaped
        && (word.contains(r"\\") || word.as_bytes().windows(4).any(is_escape))
    {
        output::note("warning: escapes in a key are taken literally: add --escaped to decode them");
    }
    value(global, word, hex)
}

/// Parses an argument in the notation that `--hex` or `--escaped` selects.
pub fn value(global: &Global, word: &str, hex: bool) -> Result<Bytes, Failure> {
    if !global.escaped {
        // Binary region boundaries are printed with this prefix.
        let digits = word
            .strip_prefix("0x")
            .filter(|digits| hex && !digits.is_empty());
        return parse(digits.unwrap_or(word), hex);
    }
    if hex {
        return Err(Failure::CommandLine(
            "specify either --hex or --escaped".into(),
        ));
    }
    // Error messages escape the quotes in a key.
    strata_keys::text::unescape(word.as_bytes(), b"'\"")
        .map(Bytes::from)
        .map_err(Failure::CommandLine)
}

/// Converts literal text or hexadecimal digits to bytes.
///
/// # Errors
/// A usage error if `hex` is set and the argument is not valid hexadecimal.
pub fn parse(word: &str, hex: bool) -> Result<Bytes, Failure> {
    if !hex {
        return Ok(Bytes::copy_from_slice(word.as_bytes()));
    }
    hex::decode(word).map(Bytes::from).map_err(|_| {
        Failure::CommandLine(format!(
            "{word:?} is not hexadecimal: expected two digits 0-9 a-f per byte"
        ))
    })
}

/// Reverses [`escape`], and also accepts `\t`, `\n` and `\r`.
///
/// # Errors
/// The reason why an escape is invalid.
pub fn unescape(cell: &[u8]) -> Result<Bytes, String> {
    strata_keys::text::unescape(cell, b"").map(Bytes::from)
}

/// Formats bytes as hexadecimal if `as_hex` is set, and otherwise as escaped text.
pub fn show(bytes: &[u8], as_hex: bool) -> String {
    if as_hex {
        hex::encode(bytes)
    } else {
        escape(bytes)
    }
}

/// Converts bytes to a JSON string, which is hexadecimal if `as_hex` is set. Without `as_hex`,
/// bytes that are not valid UTF-8 become the object `{"hex": "..."}`.
pub fn to_json(bytes: &[u8], as_hex: bool) -> Value {
    json!(Json::new(bytes, as_hex))
}

/// The JSON of [`to_json`], for long outputs. It is written without building a tree of copies.
#[derive(Serialize)]
#[serde(untagged)]
pub enum Json<'a> {
    Text(Cow<'a, str>),
    Binary { hex: String },
}

impl<'a> Json<'a> {
    pub fn new(bytes: &'a [u8], as_hex: bool) -> Self {
        match str::from_utf8(bytes) {
            _ if as_hex => Self::Text(hex::encode(bytes).into()),
            Ok(text) => Self::Text(text.into()),
            Err(_) => Self::Binary {
                hex: hex::encode(bytes),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_rejects_invalid_digits() {
        let bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(parse(&hex::encode(&bytes), true).unwrap(), bytes);
        assert_eq!(parse("0aFF", true).unwrap(), &b"\x0a\xff"[..]);
        for wrong in ["0", "zz", "0x00", "é"] {
            assert!(matches!(parse(wrong, true), Err(Failure::CommandLine(_))));
        }
    }

    #[test]
    fn every_printed_key_can_be_pasted_back() {
        use clap::Parser;
        let global = crate::args::Cli::parse_from(["strata", "why", "--escaped"]).global;
        let bytes: Vec<u8> = (0..=255).collect();
        for printed in [escape(&bytes), bytes.escape_ascii().to_string()] {
            assert_eq!(key(&global, &printed, false).unwrap(), bytes);
        }
        assert!(key(&global, "00", true).is_err());
        let literal = Global {
            escaped: false,
            ..global
        };
        assert_eq!(key(&literal, "0x6b", true).unwrap(), "k");
        assert_eq!(key(&literal, "0x6b", false).unwrap(), "0x6b");
    }

    #[test]
    fn unprintable_bytes_are_escaped() {
        assert_eq!(escape("grüße".as_bytes()), "grüße");
        assert_eq!(escape(b"a\0\n\\\xff"), "a\\x00\\x0a\\\\\\xff");
        assert_eq!(to_json(b"\xff", false), json!({ "hex": "ff" }));
        assert_eq!(to_json(b"a", true), json!("61"));
    }
}
