//! Formats values, and the differences between them.

use maud::{Html, html};
use serde::de::IgnoredAny;

/// Maximum size of the text with which the key browser shows a value. Longer text is truncated.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The key browser shows a change of a value as removed lines and added lines. Each of the two
/// parts is truncated at this size.
const CHANGE_BYTES_MAX: usize = 2 << 10;
/// Maximum indentation of JSON. Without it, deep nesting would square the size of the text.
const DEPTH_MAX: usize = 12;
const HEX_LINE_BYTES: usize = 16;

/// Returns the beginning of a value as indented JSON, as text, or else in hexadecimal.
pub(super) fn text(value: &[u8]) -> String {
    let is_binary = |character: char| character.is_control() && !character.is_ascii_whitespace();
    let text = match str::from_utf8(value) {
        Ok(text) if !text.contains(is_binary) => text,
        _ => {
            let lines = value
                .chunks(HEX_LINE_BYTES)
                .take(TEXT_BYTES_MAX / HEX_LINE_BYTES);
            let lines = Vec::from_iter(lines.map(hex::encode)).join("\n");
            return cut(&format!("(hexadecimal)\n{lines}"), TEXT_BYTES_MAX);
        }
    };
    if text.len() <= TEXT_BYTES_MAX && serde_json::from_str::<IgnoredAny>(text).is_ok() {
        return cut(&indent(text), TEXT_BYTES_MAX);
    }
    cut(text, TEXT_BYTES_MAX)
}

fn cut(text: &str, bytes_max: usize) -> String {
    match text.split_at(text.floor_char_boundary(bytes_max)) {
        (whole, "") => whole.to_owned(),
        (beginning, _) => format!("{beginning}\n… (the rest is not shown)"),
    }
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

/// Renders the difference between the old and the new text of a value. The lines that both have in
/// common at the beginning and at the end are omitted.
pub(super) fn difference(old: &str, new: &str) -> Html {
    let [old, new] = [old, new].map(|text| Vec::from_iter(text.split('\n')));
    let (mut old, mut new) = (old.as_slice(), new.as_slice());
    while !old.is_empty() && old.first() == new.first() {
        (old, new) = (&old[1..], &new[1..]);
    }
    while !old.is_empty() && old.last() == new.last() {
        (old, new) = (&old[..old.len() - 1], &new[..new.len() - 1]);
    }
    let [removed, added] = [old, new].map(|lines| cut(&lines.join("\n"), CHANGE_BYTES_MAX));
    html! {
        @if !removed.is_empty() { del { (removed) } }
        @if !added.is_empty() { ins { (added) } }
        @if removed == added { span.quiet { "written, with no visible change" } }
    }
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
    fn difference_omits_the_lines_that_both_begin_and_end_with() {
        for (old, new, expected) in [
            ("a\nb\nc", "a\n<\nc", "<del>b</del><ins>&lt;</ins>"),
            ("a\na", "a", "<del>a</del>"),
            ("", "a", "<ins>a</ins>"),
            ("a", "a", "no visible change"),
        ] {
            let shown = difference(old, new).into_string();
            assert!(shown.contains(expected), "{shown}");
            assert_eq!(
                shown.matches("</").count(),
                expected.matches("</").count().max(1)
            );
        }
    }
}
