//! Prints and parses keys.
//!
//! The notation is text with backslash escapes. [`unescape`] reads what [`escape`] prints, and also
//! the output of `escape_ascii`, which error messages use. Only [`shown`] has another notation.

/// Maximum number of bytes that [`abbreviated`] prints.
pub const SHOWN_BYTES_MAX: usize = 48;
/// Maximum number of characters that [`shown`] prints.
const CHARACTERS_MAX: usize = 48;
/// Maximum number of combining marks that are kept on one letter. A taller stack would cover other lines.
const MARKS_MAX: usize = 4;

/// Keeps printable text, doubles backslashes, and escapes all other bytes as `\xNN`.
#[must_use]
pub fn escape(bytes: &[u8]) -> String {
    escape_unless(bytes, |_, character, _| !character.is_control())
}

/// Like [`escape`], for a web page. Characters that are invisible or change the direction of text
/// are escaped too.
#[must_use]
pub fn printable(key: &[u8]) -> String {
    escape_unless(key, is_legible)
}

/// Like [`printable`], for the beginning of a key.
#[must_use]
pub fn abbreviated(key: &[u8]) -> String {
    let end = str::from_utf8(key).map_or(SHOWN_BYTES_MAX, |text| {
        text.floor_char_boundary(SHOWN_BYTES_MAX)
    });
    let mut text = printable(&key[..key.len().min(end)]);
    text.extend((key.len() > SHOWN_BYTES_MAX).then_some('…'));
    text
}

/// Returns each character, between the text before it and the text after it.
fn in_context(text: &str) -> impl Iterator<Item = (&str, char, &str)> {
    (text.char_indices()).map(|(at, it)| (&text[..at], it, &text[at + it.len_utf8()..]))
}

/// Returns whether a reader can see a character at this place.
///
/// Many scripts write vowels and accents as marks, which combine with the preceding letter. Without a
/// letter, a mark would alter a slash, a quote or an escape instead. Likewise, a joiner shapes letters
/// in Arabic and Indic scripts, but elsewhere it only makes two different keys look the same.
fn is_legible(before: &str, character: char, after: &str) -> bool {
    let mut earlier = before.chars().rev().take(MARKS_MAX);
    let is_symbol = |it: char| !it.is_ascii() && !it.is_alphabetic() && stands_alone(it);
    let is_shaped =
        |it: char| ('\u{620}'..='\u{dff}').contains(&it) && (stands_alone(it) || is_mark(it));
    match character {
        _ if stands_alone(character) => true,
        // This selects the emoji form of a symbol, such as a heart.
        '\u{fe0f}' => earlier.next().is_some_and(is_symbol),
        '\u{200c}' | '\u{200d}' => before.ends_with(is_shaped) && after.starts_with(is_shaped),
        _ => {
            let base = earlier.find(|it| !is_mark(*it));
            is_mark(character) && base.is_some_and(|it| it.is_alphabetic() && stands_alone(it))
        }
    }
}

fn stands_alone(character: char) -> bool {
    character.is_ascii_graphic() || character.escape_debug().len() == 1
}

/// Returns whether a character is a visible combining mark. Unicode allows letters, digits and marks
/// inside an identifier, and of those only the marks cannot stand alone.
fn is_mark(character: char) -> bool {
    // The characters of identifiers that have the property `Default_Ignorable_Code_Point`.
    let is_invisible = matches!(
        u32::from(character),
        0x34f | 0x115f | 0x1160 | 0x17b4 | 0x17b5 | 0x180b..=0x180f | 0x200c | 0x200d | 0x3164 | 0xfe00..=0xfe0f | 0xffa0 | 0xe0100..=0xe01ef
    );
    unicode_ident::is_xid_continue(character) && !stands_alone(character) && !is_invisible
}

fn escape_unless(bytes: &[u8], is_kept: impl Fn(&str, char, &str) -> bool) -> String {
    let escaped = |byte: u8| format!("\\x{byte:02x}");
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for (before, character, after) in in_context(chunk.valid()) {
            match character {
                '\\' => text.push_str("\\\\"),
                _ if is_kept(before, character, after) => text.push(character),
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
        Some(text) => in_context(text).flat_map(visible).collect(),
        None => format!("0x{}", hex::encode_upper(key)),
    };
    let mut characters = whole.chars();
    let short: String = characters.by_ref().take(CHARACTERS_MAX).collect();
    match characters.next() {
        None => short,
        Some(_) => format!("{short}… ({} bytes)", key.len()),
    }
}

fn visible((before, character, after): (&str, char, &str)) -> impl Iterator<Item = char> {
    let (plain, escaped) = match is_legible(before, character, after) {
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
    fn words_of_any_script_are_kept() {
        for word in [
            "हिन्दी/",
            "ที่นี่",
            "தமிழ்",
            "cafe\u{301}/",
            "Vie\u{323}\u{302}t",
            "می\u{200c}خواهم",
            "ශ්\u{200d}රී",
            "❤\u{fe0f}",
        ] {
            assert_eq!(
                [printable, shown].map(|show| show(word.as_bytes())),
                [word; 2]
            );
        }
        let long = format!("a{}", "ท".repeat(20));
        assert_eq!(
            abbreviated(long.as_bytes()),
            format!("a{}…", "ท".repeat(15))
        );
    }

    #[test]
    fn invisible_characters_and_marks_without_a_letter_are_escaped() {
        for (before, hidden, after) in [
            ("", '\u{301}', "a"),
            ("a/", '\u{338}', ""),
            ("a\u{202e}", '\u{301}', ""),
            ("a\u{301}\u{302}\u{303}\u{304}", '\u{305}', ""),
            ("a", '\u{202e}', "b"),
            ("a", '\u{200d}', "b"),
            ("д", '\u{200c}', "а"),
            ("ह", '\u{200d}', ""),
            ("a", '\u{fe0f}', ""),
            ("a", '\u{fe00}', ""),
            ("a", '\u{34f}', ""),
            ("a", '\u{17b4}', ""),
            ("a", '\u{180b}', ""),
            ("a", '\u{3164}', ""),
            ("a", '\u{e0100}', ""),
        ] {
            let key = format!("{before}{hidden}{after}").into_bytes();
            let printed = printable(&key);
            assert!(
                !printed.contains(hidden) && !shown(&key).contains(hidden),
                "{hidden:?}"
            );
            assert_eq!(unescape(printed.as_bytes(), b""), Ok(key));
        }
        assert_eq!(printable(b"a\xff\xcc\x81"), r"a\xff\xcc\x81");
    }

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
