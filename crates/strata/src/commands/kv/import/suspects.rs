//! Notices rows that may be a header, a title or a total instead of data.
//!
//! TSV needs no header, so nothing marks these rows: `id`, `name` is probably a header, and `name`,
//! `Alice` is probably a pair. No single sign separates the two, which is why a few words are listed
//! here. With several signs, a file is refused before anything is written. With fewer, the row is
//! imported with a warning, so that ordinary files and exports need no flags.

use super::input::{BOM, Input};
use super::layout::{self, Layout};
use super::lines::Line;
use crate::commands::kv::rows::{self, Row};
use crate::output;

const TOTALS: [&[u8]; 5] = [b"total", b"totals", b"grand total", b"subtotal", b"sum"];
/// The names of columns often end with one of these words.
const COLUMN_WORDS: [&str; 8] = ["id", "uuid", "key", "code", "sku", "value", "name", "data"];
const WORD_SEPARATORS: [char; 3] = ['_', '-', ' '];
/// A file is refused if its first row has this many signs of a header.
const HEADER_SIGNS: usize = 3;
/// A file is refused if its first row has this many signs of a title.
const TITLE_SIGNS: usize = 2;
/// What distinguishes a title from a key such as `user/1`.
const PROSE: [fn(&[u8]) -> bool; 3] = [
    |key| key.first().is_some_and(u8::is_ascii_uppercase),
    |key| key.contains(&b' '),
    |key| !key.is_ascii(),
];

/// Returns whether `export` can have written the head of a TSV file. Its keys ascend, and it has no
/// byte-order mark, carriage return, blank line or empty TTL.
pub fn may_be_export(input: &Input) -> bool {
    let mut lines = Vec::from_iter(input.head().split(|byte| *byte == b'\n'));
    let is_whole = lines.pop().is_some_and(<[u8]>::is_empty) || !input.is_short();
    let key = |line: &&[u8]| {
        let row = rows::parse_tsv(line, false).ok()?;
        let tabs = line.iter().filter(|byte| **byte == b'\t').count();
        (!line.starts_with(BOM) && (tabs == 1 || row.ttl_seconds > 0)).then_some(row.key)
    };
    let keys: Option<Vec<_>> = lines.iter().map(key).collect();
    is_whole
        && !input.head().contains(&b'\r')
        && keys.is_some_and(|keys| keys.is_sorted_by(|one, next| one < next))
}

pub fn is_prose(key: &[u8]) -> bool {
    PROSE.iter().any(|has| has(key))
}

/// The first row of a file without a known header, if that row resembles one.
pub struct Header {
    pub number: u64,
    /// The argument of `--columns` that selects the row's names.
    pub columns: String,
    pub is_likely: bool,
}

/// Inspects the first row below any titles. `key` and `value` are the columns that are imported.
pub fn header(lines: &[Line], key: usize, value: usize, may_be_export: bool) -> Option<Header> {
    let (first, later) = lines[layout::title_rows(lines)..].split_first()?;
    let (key_name, value_name) = (name(first.cell(key))?, name(first.cell(value))?);
    let later_names = Vec::from_iter(later.iter().filter_map(|line| name(line.cell(key))));
    let is_numbered = |line: &Line| line.cell(key).first().is_some_and(u8::is_ascii_digit);
    let signs = [
        // In a file of `first_key` and `second_key`, the word means nothing.
        is_column_word(key_name) && !later_names.iter().copied().any(is_column_word),
        is_column_word(value_name),
        // Unlike the first key, no later one is a plain word.
        later_names
            .iter()
            .all(|name| name.ends_with(char::is_numeric)),
        later.iter().all(is_numbered),
        !may_be_export,
    ];
    // Real exports begin with pairs such as `api_key`, `secret_value`, and with the trial `key`, `value`.
    let is_bare = |name: &str| COLUMN_WORDS.contains(&name.to_lowercase().as_str());
    let is_pair = may_be_export
        && (!is_bare(key_name)
            || !is_bare(value_name)
            || (key_name, value_name) == ("key", "value"));
    let is_likely = !later.is_empty() && !is_pair && count(signs) >= HEADER_SIGNS;
    let ttl = layout::column(&first.cells, "ttl").map_or("", |_| ",ttl");
    let mut columns = format!("{key_name},{value_name}{ttl}");
    if columns.contains(' ') {
        columns = format!("'{columns}'");
    }
    (is_likely || signs[0] || signs[1]).then_some(Header {
        number: first.number,
        columns,
        is_likely,
    })
}

/// Returns the number of the first line if it is probably a title: unlike all other rows, it has no
/// value, and its key is prose.
pub fn title(lines: &[Line], may_be_export: bool) -> Option<u64> {
    let titles = layout::title_rows(lines);
    let (first, later) = (lines[..titles].first()?, &lines[titles..]);
    let differs =
        |has: fn(&[u8]) -> bool| has(first.cell(0)) && !later.iter().any(|line| has(line.cell(0)));
    let is_alone = !later.is_empty() && later.iter().all(|line| line.filled() > 1);
    let signs = count(PROSE.map(differs)) + usize::from(!may_be_export);
    (is_alone && signs >= TITLE_SIGNS).then_some(first.number)
}

/// Rejects joined files whose titles differ. A later title cannot be told from a last row with an
/// empty value.
///
/// # Errors
/// The message names the line.
pub fn check_joined_titles(lines: &[Line], layout: &Layout) -> Result<(), String> {
    for [line, next] in lines.array_windows() {
        let is_title = line.filled() == 1 && is_prose(line.cells.as_slice());
        if is_title && !layout.is_preamble(line) && layout.is_preamble(next) {
            return Err(format!(
                "line {} looks like the title of a second file; remove it, or import each file separately",
                line.number
            ));
        }
    }
    Ok(())
}

fn count(signs: impl IntoIterator<Item = bool>) -> usize {
    signs.into_iter().filter(|sign| *sign).count()
}

/// Returns a cell that could name a column, such as `user_id` or `Address 2`.
fn name(cell: &[u8]) -> Option<&str> {
    let name = str::from_utf8(cell).ok()?;
    let words = name.trim_end_matches(|last: char| last.is_ascii_digit());
    let is_part = |one: char| one.is_alphabetic() || WORD_SEPARATORS.contains(&one);
    (words.starts_with(char::is_alphabetic) && words.chars().all(is_part)).then_some(name)
}

/// Checks the last word of a name. A word follows a separator, or begins with a capital as in
/// `userId`.
fn is_column_word(name: &str) -> bool {
    let last = name.rsplit(WORD_SEPARATORS).next().unwrap_or(name);
    let capital = last.rfind(char::is_uppercase).unwrap_or(0);
    [last, &last[capital..]]
        .iter()
        .any(|word| COLUMN_WORDS.contains(&word.to_lowercase().as_str()))
}

/// The imported rows that may be titles or totals.
#[derive(Default)]
pub struct Suspects {
    empty_values: u64,
    /// The line of the first row whose value is empty, and whose key is prose.
    first_empty_line: Option<u64>,
    /// The line of the latest row, if that row looks like a total.
    total_line: Option<u64>,
}

impl Suspects {
    pub fn inspect(&mut self, line: u64, row: &Row) {
        if row.value.is_empty() {
            self.empty_values += 1;
            self.first_empty_line = self.first_empty_line.or(is_prose(&row.key).then_some(line));
        }
        let key = row.key.trim_ascii();
        let key = key.trim_suffix(b":");
        let is_total = TOTALS.iter().any(|word| key.eq_ignore_ascii_case(word));
        self.total_line = is_total.then_some(line);
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let rows = output::count(self.empty_values, "row");
        let empty = self.first_empty_line.map(|line| {
            format!("imported {rows} with an empty value; is line {line} a title or a total?")
        });
        let total = self
            .total_line
            .filter(|line| Some(*line) != self.first_empty_line);
        let total = total.map(|line| format!("imported line {line}, which looks like a total"));
        empty.into_iter().chain(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_columns_are_recognized_in_each_common_style() {
        for (key, value, expected) in [
            ("ID", "Email", true),
            ("user_id", "email", true),
            ("user-id", "email", true),
            ("userId", "email", true),
            ("id", "address1", true),
            ("key1", "value1", false),
            ("name", "42", false),
            ("paid", "yes", false),
        ] {
            let line = Line {
                number: 1,
                cells: vec![key, value].into(),
                flaw: None,
            };
            let found = header(&[line], 0, 1, false);
            assert_eq!(found.is_some(), expected, "{key} {value}");
        }
    }
}
