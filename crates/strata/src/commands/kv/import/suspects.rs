//! Notices rows that look like a header, a title or a total. They are imported anyway, because
//! they may be data.

use crate::commands::kv::rows::Row;
use crate::output;

const TOTALS: [&[u8]; 5] = [b"total", b"totals", b"grand total", b"subtotal", b"sum"];
/// The names of columns often end with one of these words.
const COLUMN_WORDS: [&str; 8] = ["id", "uuid", "key", "code", "sku", "value", "name", "data"];
const WORD_SEPARATORS: [char; 3] = ['_', '-', ' '];

#[derive(Default)]
pub struct Suspects {
    has_header: bool,
    empty_values: u64,
    expiring: u64,
    /// The line number of the first imported row that may be a title instead of data: its value is
    /// empty, and its key looks like a heading.
    first_empty_line: Option<u64>,
    /// The line of the latest row, if that row looks like a total.
    total_line: Option<u64>,
}

impl Suspects {
    pub fn inspect(&mut self, line: u64, row: &Row) {
        self.has_header |= line == 1 && is_header(row);
        self.expiring += u64::from(row.ttl_seconds > 0);
        if row.value.is_empty() {
            self.empty_values += 1;
            self.first_empty_line = self.first_empty_line.or(is_prose(&row.key).then_some(line));
        }
        let key = row.key.trim_ascii();
        let key = key.trim_suffix(b":");
        let is_total = TOTALS.iter().any(|word| key.eq_ignore_ascii_case(word));
        self.total_line = is_total.then_some(line);
    }

    /// Returns a note about rows with a TTL, which an unnamed column may have set by accident.
    pub fn expiry_note(&self) -> Option<String> {
        (self.expiring > 0).then(|| {
            format!(
                "{} will expire, because the third column is a TTL in seconds",
                output::count(self.expiring, "row")
            )
        })
    }

    pub fn warnings(&self, is_tsv: bool) -> impl Iterator<Item = String> {
        let rows = output::count(self.empty_values, "row");
        let empty = self.first_empty_line.map(|line| {
            format!("imported {rows} with an empty value; is line {line} a title or a total?")
        });
        let total = self
            .total_line
            .filter(|line| Some(*line) != self.first_empty_line);
        let total = total.map(|line| format!("imported line {line}, which looks like a total"));
        // On its own, `--columns` can select CSV, which decodes values differently.
        let rows = if is_tsv { "--rows tsv " } else { "" };
        let header = self.has_header.then(|| {
            format!("imported line 1, which looks like a header; to skip it, use {rows}--columns with the names of the key and value")
        });
        header.into_iter().chain(empty).chain(total)
    }
}

/// Returns whether a key looks like a title line: it begins with a capital, has several words, or
/// is not ASCII. Only then is an empty value suspicious. For a key such as `user/1`, it is
/// ordinary.
fn is_prose(key: &[u8]) -> bool {
    key.first().is_some_and(u8::is_ascii_uppercase) || key.contains(&b' ') || !key.is_ascii()
}

fn is_header(row: &Row) -> bool {
    let cells = [&row.key, &row.value].map(|cell| String::from_utf8_lossy(cell));
    let is_name = |cell: &str| {
        let cell = cell.trim_end_matches(|last: char| last.is_ascii_digit());
        let is_part = |one: char| one.is_alphabetic() || WORD_SEPARATORS.contains(&one);
        cell.starts_with(char::is_alphabetic) && cell.chars().all(is_part)
    };
    cells.iter().all(|cell| is_name(cell)) && cells.iter().any(|cell| ends_with_column_word(cell))
}

/// A word follows a separator, or begins with a capital as in `userId`.
fn ends_with_column_word(name: &str) -> bool {
    let last = name.rsplit(WORD_SEPARATORS).next().unwrap_or(name);
    let capital = last.rfind(char::is_uppercase).unwrap_or(0);
    [last, &last[capital..]]
        .iter()
        .any(|word| COLUMN_WORDS.contains(&word.to_lowercase().as_str()))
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
            let row = Row {
                key: key.into(),
                value: value.into(),
                ttl_seconds: 0,
            };
            assert_eq!(is_header(&row), expected, "{key} {value}");
        }
    }
}
