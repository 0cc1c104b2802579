//! Formats keys for display: as text if they are valid text, otherwise in hexadecimal, and
//! truncated to fit on a line. Pages must still escape the result.

/// Maximum number of characters shown for a key.
const CHARACTERS_MAX: usize = 48;

/// Formats a key for display.
pub(crate) fn shown(key: &[u8]) -> String {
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

/// Formats a region boundary for display, decoding it first if it is an encoded key.
pub(crate) fn boundary_shown(boundary: &[u8]) -> String {
    match strata_storage::memcomparable::decode(boundary) {
        Ok((key, length)) if length == boundary.len() => shown(&key),
        _ => shown(boundary),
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
pub(crate) fn from_hex(digits: &str) -> Option<Vec<u8>> {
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
