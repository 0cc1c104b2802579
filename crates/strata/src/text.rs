//! Converts between bytes and text: hexadecimal, escaped text and JSON strings.

use crate::exit::Failure;
use bytes::Bytes;
use serde_json::{Value, json};

/// Parses a key or value from the command line.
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
    fn unprintable_bytes_are_escaped() {
        assert_eq!(escape("grüße".as_bytes()), "grüße");
        assert_eq!(escape(b"a\0\n\\\xff"), "a\\x00\\x0a\\\\\\xff");
        assert_eq!(to_json(b"\xff", false), json!({ "hex": "ff" }));
        assert_eq!(to_json(b"a", true), json!("61"));
    }
}
