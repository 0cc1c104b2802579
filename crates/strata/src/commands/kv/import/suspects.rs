//! Notices rows that look like a header, a title or a total. They are imported anyway, because
//! they may be data.

use crate::commands::kv::rows::Row;
use crate::output;

const TOTALS: [&[u8]; 5] = [b"total", b"totals", b"grand total", b"subtotal", b"sum"];
/// The names of columns often end with one of these words.
const COLUMN_WORDS: [&str; 8] = ["id", "uuid", "key", "code", "sku", "value", "name", "data"];

#[derive(Default)]
pub struct Suspects {
    has_header: bool,
    empty_values: u64,
    expiring: u64,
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
            self.first_empty_line.get_or_insert(line);
        }
        let key = row.key.trim_ascii();
        let key = key.strip_suffix(b":").unwrap_or(key);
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

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let rows = output::count(self.empty_values, "row");
        let empty = self.first_empty_line.map(|line| {
            format!("imported {rows} with an empty value; is line {line} a title or a total?")
        });
        let total = self
            .total_line
            .filter(|line| Some(*line) != self.first_empty_line);
        let total = total.map(|line| format!("imported line {line}, which looks like a total"));
        let header = self.has_header.then(|| {
            "imported line 1, which looks like a header; to skip a header, name its columns in --columns".to_owned()
        });
        header.into_iter().chain(empty).chain(total)
    }
}

fn is_header(row: &Row) -> bool {
    let cells = [&row.key, &row.value].map(|cell| String::from_utf8_lossy(cell).to_lowercase());
    let is_name = |cell: &String| {
        cell.split(['_', ' '])
            .all(|word| word.chars().all(char::is_alphabetic))
    };
    let mut last_words = cells
        .iter()
        .filter_map(|cell| cell.rsplit(['_', ' ']).next());
    cells.iter().all(is_name) && last_words.any(|word| COLUMN_WORDS.contains(&word))
}
