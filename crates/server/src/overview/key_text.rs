//! Renders keys for people: as text where they are text, else as hexadecimal digits, and never longer than
//! a line. Pages still have to escape them.

/// Characters of a key that are shown.
const CHARACTERS_MAX: usize = 48;

/// A key for people.
pub(crate) fn shown(key: &[u8]) -> String {
    let text = std::str::from_utf8(key).ok();
    // Characters that change how the text around them is displayed are shown as their code.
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

/// A region boundary for people: the key that it encodes, if it does.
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

/// Bytes of a key that somebody wrote with hexadecimal digits.
pub(crate) fn from_hex(digits: &str) -> Option<Vec<u8>> {
    let digits = digits.trim().trim_start_matches("0x");
    hex::decode(digits).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_text_or_digits_and_never_long() {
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
