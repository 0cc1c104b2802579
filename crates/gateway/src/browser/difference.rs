//! Renders the changes between two values, each with a little context.
//!
//! Whole values are compared, line by line, and long lines word by word. They may have megabytes, so
//! the time, the memory and the output are limited.
//!
//! Invariant: no limit hides that something has changed. It only makes a change appear larger than it
//! is, or omits text and says how much.

use std::iter::zip;
use std::time::{Duration, Instant};

use maud::{Html, html};
use similar::{Algorithm, DiffTag, capture_diff_slices_deadline};

use super::value::{hexadecimal, json, plain};

/// How long all comparisons of a page may search for the smallest changes.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// Longer lines are compared word by word, and longer words in parts of this size.
const PIECE_BYTES_MAX: usize = 120;
/// Maximum number of lines and words into which a text is split. Its rest is compared as a whole.
const PIECES_MAX: usize = 32 << 10;
/// How much unchanged text is shown on each side of a change.
const CONTEXT_BYTES: usize = 40;
/// How much is shown of each end of a removed or added text.
const CHANGE_END_BYTES: usize = 4 << 10;
/// Once a comparison has shown this much text, it only counts the further changes.
const SHOWN_BYTES: usize = 32 << 10;

/// Compares the values of one page.
pub(super) struct Comparer {
    deadline: Instant,
}

impl Comparer {
    pub(super) fn new() -> Self {
        Self {
            deadline: Instant::now() + SEARCH_TIME,
        }
    }

    /// Renders the changes from `old`, which is `None` for a key that did not exist, to `new`.
    pub(super) fn render(&self, old: Option<&[u8]>, new: &[u8]) -> Html {
        if old.unwrap_or_default() == new {
            return html! { span.quiet { @if old.is_some() { "the same value" } @else { "an empty value" } } };
        }
        // Both values need the same form, and one in which they still differ.
        let old = old.unwrap_or_default();
        let indented = |value: &[u8]| json(value).or(value.is_empty().then(String::new));
        if let (Some(old), Some(new)) = (indented(old), indented(new))
            && old != new
        {
            return self.changes(&old, &new, str::to_owned);
        }
        let (Some(old), Some(new)) = (plain(old), plain(new)) else {
            let changes = self.changes(&hexadecimal(old), &hexadecimal(new), str::to_owned);
            return html! { span.quiet { "in hexadecimal:" } (changes) };
        };
        let is_ink = |character: &char| !character.is_whitespace();
        if old.chars().filter(is_ink).eq(new.chars().filter(is_ink)) {
            return html! { span.quiet { "only white space differs:" } (self.changes(old, new, mark_spaces)) };
        }
        self.changes(old, new, str::to_owned)
    }

    /// Renders two different texts as one. `show` formats the parts that only one of them has.
    fn changes(&self, old: &str, new: &str, show: fn(&str) -> String) -> Html {
        let [old, new] = without_common_ends(old, new).map(pieces);
        let steps = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, Some(self.deadline));
        let (mut shown, mut omitted) = (String::new(), 0);
        for (index, step) in steps.iter().enumerate() {
            let (tag, removed, added) = step.as_tag_tuple();
            if shown.len() >= SHOWN_BYTES {
                omitted += usize::from(tag != DiffTag::Equal);
                continue;
            }
            let (removed, added) = (old[removed].concat(), new[added].concat());
            let part = if tag == DiffTag::Equal {
                let context = |has_change| if has_change { CONTEXT_BYTES } else { 0 };
                match ends(&added, context(index > 0), context(index + 1 < steps.len())) {
                    Some((head, tail)) => html! { (head) span.gap { "…" } (tail) },
                    None => html! { (added) },
                }
            } else {
                html! {
                    @if !removed.is_empty() { del { (excerpt(&removed, show)) } }
                    @if !added.is_empty() { ins { (excerpt(&added, show)) } }
                }
            };
            shown += &part.into_string();
        }
        html! {
            div.changes { (Html::from_already_escaped(shown)) }
            @if omitted > 0 { p.quiet { (omitted) " more changes are not shown." } }
        }
    }
}

/// Drops most of what both texts begin and end with, so that its pieces do not count against
/// [`PIECES_MAX`]. Enough remains for the first and last changed lines, and for their context.
fn without_common_ends<'a>(old: &'a str, new: &'a str) -> [&'a str; 2] {
    let margin = 2 * PIECE_BYTES_MAX;
    let head = zip(old.bytes(), new.bytes())
        .take_while(|(a, b)| a == b)
        .count();
    let tail = zip(old.bytes().rev(), new.bytes().rev())
        .take_while(|(a, b)| a == b)
        .count();
    let tail = tail.min(old.len().min(new.len()) - head);
    [old, new].map(|text| {
        let start = text.floor_char_boundary(head.saturating_sub(margin));
        &text[start..text.ceil_char_boundary(text.len() - tail.saturating_sub(margin))]
    })
}

/// Splits a text into the lines and words that are compared.
fn pieces(text: &str) -> Vec<&str> {
    let (mut pieces, mut bytes) = (Vec::new(), 0);
    for line in text.split_inclusive('\n') {
        let is_long = line.len() > PIECE_BYTES_MAX;
        for mut word in
            line.split_inclusive(|it: char| is_long && it.is_ascii() && !it.is_alphanumeric())
        {
            while !word.is_empty() {
                if pieces.len() == PIECES_MAX {
                    pieces.push(&text[bytes..]);
                    return pieces;
                }
                let piece;
                (piece, word) = word.split_at(word.floor_char_boundary(PIECE_BYTES_MAX));
                bytes += piece.len();
                pieces.push(piece);
            }
        }
    }
    pieces
}

/// Returns about this many bytes from each end of a text, or `None` if that would omit very little.
/// The ends consist of whole lines, if there are any.
fn ends(text: &str, head_bytes: usize, tail_bytes: usize) -> Option<(&str, &str)> {
    if text.len() <= head_bytes + tail_bytes + CONTEXT_BYTES {
        return None;
    }
    let head = &text[..text.floor_char_boundary(head_bytes)];
    let tail = &text[text.ceil_char_boundary(text.len() - tail_bytes)..];
    let head = head.rfind('\n').map_or(head, |end| &head[..=end]);
    Some((head, tail.find('\n').map_or(tail, |start| &tail[start..])))
}

fn excerpt(text: &str, show: fn(&str) -> String) -> Html {
    let Some((head, tail)) = ends(text, CHANGE_END_BYTES, CHANGE_END_BYTES) else {
        return html! { (show(text)) };
    };
    let omitted = text[head.len()..text.len() - tail.len()].chars().count();
    html! { (show(head)) span.gap { "… " (omitted) " more characters …" } (show(tail)) }
}

fn mark_spaces(text: &str) -> String {
    let text = text.replace(' ', "·").replace('\t', "→");
    text.replace('\r', "␍").replace('\n', "↵\n")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn render(old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) -> String {
        let deadline = Instant::now() + Duration::from_secs(3600);
        let html = Comparer { deadline }.render(Some(old.as_ref()), new.as_ref());
        html.into_string().replace("&quot;", "'")
    }

    /// Returns the texts of the elements with this name.
    fn texts<'a>(html: &'a str, name: &str) -> Vec<&'a str> {
        let (open, close) = (format!("<{name}>"), format!("</{name}>"));
        let rests = html.split(&open).skip(1);
        Vec::from_iter(rests.map(|rest| rest.split_once(&close).unwrap().0))
    }

    #[test]
    fn each_changed_field_is_shown_with_little_else() {
        let record = |changed: &[usize]| {
            let field = |at| format!(r#""f{at}":{}"#, u8::from(changed.contains(&at)));
            format!("{{{}}}", Vec::from_iter((0..400).map(field)).join(","))
        };
        let html = render(record(&[]), record(&[0, 200, 399]));
        assert_eq!(
            texts(&html, "del"),
            ["  'f0': 0,\n", "  'f200': 0,\n", "  'f399': 0\n"]
        );
        assert_eq!(
            texts(&html, "ins"),
            ["  'f0': 1,\n", "  'f200': 1,\n", "  'f399': 1\n"]
        );
        assert!(
            html.contains("'f199'") && !html.contains("'f100'"),
            "{html}"
        );
    }

    #[test]
    fn changes_are_found_anywhere_in_a_long_value() {
        for unit in ["x", "€", "entry,", "a line\n", "\n"] {
            let long = unit.repeat(400_000 / unit.len());
            let html = render(format!("{long}A{long}"), format!("{long}B{long}"));
            assert!(
                texts(&html, "ins")[0].contains('B') && html.len() < 1000,
                "{html}"
            );
            let html = render(format!("A{long}C"), format!("B{long}<"));
            let added = texts(&html, "ins").concat();
            assert!(
                added.starts_with('B') && added.ends_with("&lt;"),
                "{unit:?}"
            );
        }
        let line = String::from_iter((0..500).map(|entry| format!("entry{entry},")));
        let html = render(&line, line.replace("y100,", "y100,new,") + "last");
        assert_eq!(
            (texts(&html, "del"), texts(&html, "ins")),
            (vec![], vec!["new,", "last"])
        );
        let html = render([0; 100_000], [&[0; 100_000][..], &[0xff]].concat());
        assert_eq!(texts(&html, "ins"), ["ff\n"]);
    }

    #[test]
    fn invisible_changes_are_named() {
        for (old, new, expected) in [
            ("42", "42\n", "<del>42</del><ins>42↵\n</ins>"),
            ("[1,2]", "[1, 2]", "only white space differs"),
            ("a\n", "a\r\n", "<ins>a␍↵"),
            ("a", "", "<del>a</del>"),
            ("a", "a", "the same value"),
        ] {
            let html = render(old, new);
            assert!(html.contains(expected), "{html}");
        }
    }

    #[test]
    fn changes_beyond_the_limit_are_counted() {
        let text = |word| String::from_iter((0..5000).map(|at| format!("{at}\n{word}{at}\n")));
        let html = render(text("old"), text("new"));
        let omitted = 5000 - texts(&html, "ins").len();
        assert!(html.len() < 2 * SHOWN_BYTES && html.contains(&format!(">{omitted} more changes")));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn different_values_show_a_change_even_after_the_deadline(
            head in "[aé€ \n]{0,400}",
            old in "[aéè€ \n\0]{0,3}",
            new in "[aéè€ \n\0]{0,3}",
            tail in "[aé€]{0,400}",
        ) {
            let [old, new] = [old, new].map(|middle| format!("{head}{middle}{tail}"));
            let comparer = Comparer { deadline: Instant::now() };
            let html = comparer.render(Some(old.as_bytes()), new.as_bytes()).into_string();
            prop_assert_eq!(html.contains("<del>") || html.contains("<ins>"), old != new);
        }
    }
}
