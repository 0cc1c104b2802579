//! Converts between bytes and text: hexadecimal, escaped text and JSON strings.

use crate::args::Global;
use crate::exit::Failure;
use crate::output;
use bytes::Bytes;
use serde_json::{Value, json};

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
    unescape_with(word.as_bytes(), b"'\"").map_err(Failure::CommandLine)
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

/// Keeps printable text, doubles backslashes, and escapes all other bytes as `\xNN`.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                character if character.is_control() => {
                    let mut buffer = [0; 4];
                    for byte in character.encode_utf8(&mut buffer).bytes() {
                        text.push_str(&format!("\\x{byte:02x}"));
                    }
                }
                character => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Reverses [`escape`], and also accepts `\t`, `\n` and `\r`.
///
/// # Errors
/// The reason why an escape is invalid.
pub fn unescape(cell: &[u8]) -> Result<Bytes, String> {
    unescape_with(cell, b"")
}

/// Like [`unescape`], but also accepts a backslash before any of `quotes`.
fn unescape_with(cell: &[u8], quotes: &[u8]) -> Result<Bytes, String> {
    let mut bytes = Vec::with_capacity(cell.len());
    let mut rest = cell;
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first != b'\\' {
            bytes.push(*first);
            continue;
        }
        let (letter, after) = rest
            .split_first()
            .ok_or("trailing backslash: write it twice")?;
        rest = after;
        match letter {
            b'\\' => bytes.push(b'\\'),
            b't' => bytes.push(b'\t'),
            b'n' => bytes.push(b'\n'),
            b'r' => bytes.push(b'\r'),
            quote if quotes.contains(quote) => bytes.push(*quote),
            b'x' => {
                let digits = rest.get(..2).and_then(|two| std::str::from_utf8(two).ok());
                let byte = digits.and_then(|two| parse(two, true).ok());
                let byte = byte.ok_or("\\x needs two hexadecimal digits")?;
                bytes.extend_from_slice(&byte);
                rest = &rest[2..];
            }
            _ => {
                return Err(format!(
                    "\\{} is not a valid escape: use \\\\ \\t \\n \\r or \\xNN",
                    char::from(*letter).escape_default()
                ));
            }
        }
    }
    Ok(bytes.into())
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
    if as_hex {
        return json!(hex::encode(bytes));
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "hex": hex::encode(bytes) }),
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
