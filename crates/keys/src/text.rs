//! Prints and parses keys.
//!
//! The notation is text with backslash escapes. [`unescape`] reads what [`escape`] prints, and also
//! the output of `escape_ascii`, which error messages use. Only [`shown`] has another notation.

/// Maximum number of bytes that [`abbreviated`] prints.
pub const SHOWN_BYTES_MAX: usize = 48;
/// Maximum number of characters that [`shown`] prints.
const CHARACTERS_MAX: usize = 48;

/// Keeps printable text, doubles backslashes, and escapes all other bytes as `\xNN`.
#[must_use]
pub fn escape(bytes: &[u8]) -> String {
    escape_unless(bytes, |character| !character.is_control())
}

/// Like [`escape`], for a web page. Characters that are invisible or change the direction of text
/// are escaped too.
#[must_use]
pub fn printable(key: &[u8]) -> String {
    escape_unless(key, |character| {
        character.is_ascii_graphic() || character.escape_debug().len() == 1
    })
}

/// Like [`printable`], for the beginning of a key.
#[must_use]
pub fn abbreviated(key: &[u8]) -> String {
    let mut text = printable(&key[..key.len().min(SHOWN_BYTES_MAX)]);
    text.extend((key.len() > SHOWN_BYTES_MAX).then_some('…'));
    text
}

fn escape_unless(bytes: &[u8], is_kept: impl Fn(char) -> bool) -> String {
    let escaped = |byte: u8| format!("\\x{byte:02x}");
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                _ if is_kept(character) => text.push(character),
                _ => text.extend(character.encode_utf8(&mut [0; 4]).bytes().map(escaped)),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escaped));
    }
    text
}

/// Reverses [`escape`]. Also accepts `\t`, `\n`, `\r`, and a backslash before any of `quotes`.
///
/// # Errors
/// The reason why an escape is invalid.
pub fn unescape(text: &[u8], quotes: &[u8]) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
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
                let byte = rest.get(..2).and_then(|two| hex::decode(two).ok());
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
    Ok(bytes)
}

/// Formats a key for a diagnosis: as text if it is text, otherwise in hexadecimal, and truncated.
#[must_use]
pub fn shown(key: &[u8]) -> String {
    let text = std::str::from_utf8(key).ok();
    // Show the key in hexadecimal if it is not UTF-8 or has control characters. In text, escape the
    // characters that would change how the surrounding text is displayed.
    let whole = match text.filter(|text| !text.chars().any(char::is_control)) {
        Some(text) => text.chars().flat_map(visible).collect(),
        None => format!("0x{}", hex::encode_upper(key)),
    };
    let mut characters = whole.chars();
    let short: String = characters.by_ref().take(CHARACTERS_MAX).collect();
    match characters.next() {
        None => short,
        Some(_) => format!("{short}… ({} bytes)", key.len()),
    }
}

fn visible(character: char) -> impl Iterator<Item = char> {
    let is_plain = matches!(character, '"' | '\'' | '\\');
    let (plain, escaped) = match is_plain {
        true => (Some(character), None),
        false => (None, Some(character.escape_debug())),
    };
    plain.into_iter().chain(escaped.into_iter().flatten())
}

/// Parses a key written in hexadecimal, with an optional `0x` prefix.
#[must_use]
pub fn from_hex(digits: &str) -> Option<Vec<u8>> {
    let digits = digits.trim().trim_start_matches("0x");
    hex::decode(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_shown_as_text_or_hex_and_truncated() {
        assert_eq!(shown(b"user:1"), "user:1");
        assert_eq!(shown(b"say \"hi\" \\o/"), "say \"hi\" \\o/");
        assert_eq!(shown("schlüssel".as_bytes()), "schlüssel");
        assert_eq!(shown("a\u{202e}b".as_bytes()), "a\\u{202e}b");
        assert_eq!(shown(&[0xff, 0]), "0xFF00");
        assert_eq!(shown(b"a\nb"), "0x610A62");
        let long = shown(&[b'k'; 4096]);
        assert!(
            long.ends_with("k… (4096 bytes)") && long.chars().count() < 64,
            "{long}"
        );
        assert_eq!(from_hex("0xFF00"), Some(vec![0xff, 0]));
        for none in ["f", "+f", "zz", "ää"] {
            assert_eq!(from_hex(none), None);
        }
    }
}
