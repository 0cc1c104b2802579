//! Formats values as indented JSON, as text, or in hexadecimal.

use serde::de::IgnoredAny;
use strata_client::internal::expired_lock;

/// Maximum size of the text with which the key browser shows a value. Longer text is truncated.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Maximum indentation of JSON. Without it, deep nesting would square the size of the text.
const DEPTH_MAX: usize = 12;
const HEX_LINE_BYTES: usize = 16;
/// In a lock's record, this character and a checksum separate the owner from its published value.
const LOCK_VALUE_MARK: char = '\u{fdd0}';
const LOCK_CHECKSUM_DIGITS: usize = 8;

/// Returns the beginning of a value, in the first form that suits it.
pub(super) fn text(value: &[u8]) -> String {
    if let Some(text) = json(value).as_deref().or_else(|| plain(value)) {
        return cut(text);
    }
    let beginning = &value[..value.len().min(TEXT_BYTES_MAX)];
    cut(format!("(hexadecimal)\n{}", hexadecimal(beginning)).trim_end())
}

fn cut(text: &str) -> String {
    match text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX)) {
        (whole, "") => whole.to_owned(),
        (beginning, _) => format!("{beginning}\n… (the rest is not shown)"),
    }
}

/// Returns a value that is text.
pub(super) fn plain(value: &[u8]) -> Option<&str> {
    let is_binary = |character: char| character.is_control() && !character.is_ascii_whitespace();
    (str::from_utf8(value).ok()).filter(|text| !text.contains(is_binary))
}

pub(super) fn hexadecimal(value: &[u8]) -> String {
    String::from_iter(
        value
            .chunks(HEX_LINE_BYTES)
            .map(|line| hex::encode(line) + "\n"),
    )
}

/// Indents a value that is a short JSON object or array. A number keeps its white space, because that
/// decides whether it is a counter.
pub(super) fn json(value: &[u8]) -> Option<String> {
    let text = plain(value).filter(|text| text.len() <= TEXT_BYTES_MAX)?;
    if !text.trim_start().starts_with(['{', '['])
        || serde_json::from_str::<IgnoredAny>(text).is_err()
    {
        return None;
    }
    if let Some((owner, rest)) = text.split_once(LOCK_VALUE_MARK)
        && let Some((checksum, published)) = rest.split_at_checked(LOCK_CHECKSUM_DIGITS)
        && hex::decode(checksum).is_ok()
        && expired_lock(value).is_some()
    {
        return Some(indent(&format!(r#"{owner}","value":"{published}"#)));
    }
    Some(indent(text))
}

/// Changes only the white space of valid JSON. A parser would also reorder fields and round numbers.
fn indent(json: &str) -> String {
    let mut text = String::new();
    let (mut depth, mut in_string, mut is_escaped, mut last) = (0, false, false, ' ');
    for character in json.chars() {
        if in_string {
            in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if character.is_ascii_whitespace() {
            continue;
        } else {
            let (has_opened, closes) = ("[{".contains(last), "]}".contains(character));
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if has_opened != closes || last == ',' {
                text.push('\n');
                text += &"  ".repeat(depth.min(DEPTH_MAX));
            } else if last == ':' {
                text.push(' ');
            }
            (in_string, last) = (character == '"', character);
        }
        text.push(character);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_changes_only_in_its_white_space() {
        let json = br#"{"z":12345678901234567890123, "a":[{},[1.10]],"s":"\\\",:{ \\"}"#;
        let expected = r#"{
  "z": 12345678901234567890123,
  "a": [
    {},
    [
      1.10
    ]
  ],
  "s": "\\\",:{ \\"
}"#;
        assert_eq!(text(json), expected);
        assert_eq!(text(b"]}{a,\n b"), "]}{a,\n b");
        assert_eq!(text(b"a\0"), "(hexadecimal)\n6100");
    }

    #[test]
    fn large_values_are_cut() {
        let nested = "[".repeat(30_000) + &"]".repeat(30_000);
        for value in [
            nested.into(),
            "€".repeat(1 << 20).into(),
            vec![0xff; 1 << 20],
        ] {
            let text = text(&value);
            assert!(text.len() < TEXT_BYTES_MAX + 50 && text.ends_with("not shown)"));
        }
    }

    #[test]
    fn number_keeps_its_line_break() {
        assert_eq!(text(b"42\n"), "42\n");
    }

    #[test]
    fn only_a_lock_has_its_published_value_in_a_field_of_its_own() {
        let owner = "worker-7\u{fdd0}044568ae10.0.0.7:80";
        let lock = format!(r#"{{"owner":"{owner}","token":"7","expires_ms":9}}"#);
        let shown = text(lock.as_bytes());
        assert!(
            shown.contains("\"worker-7\",\n  \"value\": \"10.0.0.7:80\","),
            "{shown}"
        );
        assert!(text(lock.replace("token", "other").as_bytes()).contains(owner));
    }
}
