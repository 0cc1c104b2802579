//! Reads CSV as spreadsheets and databases write it, detecting the separator and columns.

use super::input::Input;
use super::records::Found;
use crate::args::CsvColumns;
use crate::commands::kv::rows::{self, Row};
use crate::exit::Failure;
use crate::output;
use csv::{ByteRecord, ReaderBuilder};
use csv_core::ReadRecordResult;

/// Separators to try if none is specified.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Number of rows that are inspected to find the separator and the header.
const FIRST_ROWS: usize = 64;
/// Maximum number of cells in a row.
const CELLS_MAX: usize = 16 << 10;
/// Maximum total size of a row's cells. This exceeds the largest allowed value.
const ROW_BYTES_MAX: usize = 64 << 20;

/// Separator and columns of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub separator: u8,
    /// Number of rows to skip at the start: the header, and any titles above it.
    skipped: usize,
    key: usize,
    value: usize,
    ttl: Option<usize>,
    /// Number of columns in the first row. In later rows, any further cells must be empty.
    width: usize,
    /// Whether each separator is followed by a space.
    is_spaced: bool,
}

/// Detects the layout of a file from `head`, which holds its first bytes. `is_all` is true if
/// `head` is the whole file.
///
/// # Errors
/// If no layout fits, or more than one does. The message names the flag that the user must specify.
pub fn layout(
    head: &[u8],
    is_all: bool,
    separator: Option<u8>,
    columns: &CsvColumns,
) -> Result<Layout, String> {
    // Excel may start the file with a line that declares the separator.
    let separator_line = head.strip_prefix(b"sep=").and_then(|rest| match rest {
        [byte, rest @ ..] if matches!(rest.first(), Some(b'\r' | b'\n')) => Some((*byte, rest)),
        _ => None,
    });
    let head = separator_line.map_or(head, |(_, rest)| rest);
    let separator = separator.or(separator_line.map(|(byte, _)| byte));
    let found: Vec<Layout> = match separator {
        Some(separator) => find(head, is_all, separator, columns).into_iter().collect(),
        None => SEPARATORS
            .iter()
            .filter_map(|separator| find(head, is_all, *separator, columns))
            .collect(),
    };
    match (&found[..], columns) {
        ([Layout { is_spaced: true, .. }], _) => Err(
            "each separator is followed by a space, which would become part of the fields; remove the spaces"
                .into(),
        ),
        ([layout], _) => Ok(Layout {
            skipped: layout.skipped + usize::from(separator_line.is_some()),
            ..*layout
        }),
        (
            [],
            CsvColumns::Named {
                key,
                value,
                ttl,
                ttl_optional,
            },
        ) => {
            let required = [Some(key), Some(value), ttl.as_ref().filter(|_| !ttl_optional)];
            let missing = missing_columns(head, is_all, separator, &required);
            Err(format!(
                "the header needs one column named {missing}; specify the names, as in \
                 --columns id,name, or the numbers if there is no header: --columns 1,2"
            ))
        }
        ([], CsvColumns::Indexed { .. }) => Err(
            "with any separator, the first rows have fewer columns than --columns requires; \
             specify --separator or other column numbers"
                .into(),
        ),
        _ => {
            Err("the column separator is ambiguous; specify it with --separator".into())
        }
    }
}

/// Lists the names that the header lacks or repeats, with the separator that fits best.
fn missing_columns(
    head: &[u8],
    is_all: bool,
    separator: Option<u8>,
    names: &[Option<&String>],
) -> String {
    let missing_with = |separator: &u8| {
        let rows = first_rows(head, is_all, *separator);
        let header = rows.get(title_rows(&rows));
        let missing = names
            .iter()
            .flatten()
            .filter(|name| header.and_then(|row| column(row, name)).is_none());
        Vec::from_iter(missing.map(|name| format!("{name:?}")))
    };
    let separators = separator
        .as_ref()
        .map_or(&SEPARATORS[..], std::slice::from_ref);
    let fewest = separators.iter().map(missing_with).min_by_key(Vec::len);
    fewest.unwrap_or_default().join(" and one named ")
}

fn is_filled(cell: &[u8]) -> bool {
    !cell.trim_ascii().is_empty()
}

/// Counts the title rows above the header. A title row has at most one non-empty cell.
fn title_rows(rows: &[ByteRecord]) -> usize {
    let is_title = |row: &&ByteRecord| row.iter().filter(|cell| is_filled(cell)).count() < 2;
    rows.iter().take_while(is_title).count()
}

/// Finds a column by name. A name that occurs twice is ambiguous, and counts as not found.
pub fn column(header: &ByteRecord, name: &str) -> Option<usize> {
    let same = |cell: &[u8]| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes());
    let mut found = (0..header.len()).filter(|column| same(&header[*column]));
    found.next().filter(|_| found.next().is_none())
}

fn find(head: &[u8], is_all: bool, separator: u8, columns: &CsvColumns) -> Option<Layout> {
    let rows = first_rows(head, is_all, separator);
    match columns {
        CsvColumns::Indexed { key, value, ttl } => {
            let last = *key.max(value);
            let fits = |row: &ByteRecord| row.len() > last || !row.iter().any(is_filled);
            let layout = Layout {
                separator,
                skipped: 0,
                key: *key,
                value: *value,
                ttl: *ttl,
                width: rows.first()?.len(),
                is_spaced: false,
            };
            (!rows.is_empty() && rows.iter().all(fits)).then_some(layout)
        }
        CsvColumns::Named {
            key,
            value,
            ttl,
            ttl_optional,
        } => {
            let titles = title_rows(&rows);
            let header = rows.get(titles)?;
            let column = |name: &str| column(header, name);
            let ttl_column = ttl.as_deref().and_then(column);
            if ttl.is_some() && ttl_column.is_none() && !ttl_optional {
                return None;
            }
            Some(Layout {
                separator,
                skipped: titles + 1,
                key: column(key)?,
                value: column(value)?,
                ttl: ttl_column,
                width: header.len(),
                is_spaced: header.iter().skip(1).all(|cell| cell.starts_with(b" ")),
            })
        }
    }
}

/// Parses the first complete rows in `head`.
fn first_rows(head: &[u8], is_all: bool, separator: u8) -> Vec<ByteRecord> {
    let reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator)
        .from_reader(head);
    let rows = reader.into_byte_records().take(FIRST_ROWS + 1);
    // No errors are lost here, because reading from memory cannot fail.
    let mut rows: Vec<ByteRecord> = rows.filter_map(Result::ok).collect();
    if rows.len() > FIRST_ROWS || !is_all && rows.len() > 1 {
        rows.pop();
    }
    rows
}

/// Reads rows from an input.
pub struct CsvRows {
    core: csv_core::Reader,
    layout: Layout,
    /// The cells of the current row, concatenated. `ends` holds the end offset of each.
    cells: Vec<u8>,
    ends: Vec<usize>,
}

/// The result of reading one row.
enum Taken {
    /// A row with this number of cells.
    Cells(usize),
    End,
}

impl CsvRows {
    /// Skips the header.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn open(input: &mut Input, layout: Layout) -> Result<Self, Failure> {
        let mut core = csv_core::ReaderBuilder::new();
        let mut rows = CsvRows {
            core: core.delimiter(layout.separator).build(),
            layout,
            cells: vec![0; 4 << 10],
            ends: vec![0; 16],
        };
        for _ in 0..layout.skipped {
            let _ = rows.read(input)?;
        }
        Ok(rows)
    }

    /// Returns the next row with the number of its first line, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        loop {
            skip_line_ends(input)?;
            let line = input.line();
            match self.read(input)? {
                Ok(Taken::End) => return Ok(None),
                Ok(Taken::Cells(count)) => {
                    let all = self.ends[..count].last().copied().unwrap_or(0);
                    let row = self.row(count, hex);
                    // Treat a row as a blank line, and skip it, if it is invalid and contains only
                    // whitespace. Return all other rows.
                    if row.is_ok() || !self.cells[..all].trim_ascii().is_empty() {
                        return Ok(Some((line, row)));
                    }
                }
                Err(reason) => return Ok(Some((line, Err(reason)))),
            }
        }
    }

    fn row(&self, count: usize, hex: bool) -> Result<Row, String> {
        let cell = |index: usize| {
            let begin = if index == 0 { 0 } else { self.ends[index - 1] };
            (index < count).then(|| &self.cells[begin..self.ends[index]])
        };
        let needed = |name: &str, index: usize| {
            let missing = || {
                format!(
                    "it has {}, but the {name} is expected in column {}",
                    output::count(count as u64, "column"),
                    index + 1
                )
            };
            rows::from_cell(name, cell(index).ok_or_else(missing)?, hex)
        };
        let width = self.layout.width;
        if (width..count).filter_map(cell).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "it has {count} columns, but the first row has {width}; quote fields that contain \
                 the separator"
            ));
        }
        let ttl = self.layout.ttl.and_then(cell);
        Ok(Row {
            key: rows::checked_key(needed("key", self.layout.key)?)?,
            value: needed("value", self.layout.value)?,
            ttl_seconds: ttl.map_or(Ok(0), rows::ttl_from_cell)?,
        })
    }

    fn read(&mut self, input: &mut Input) -> Result<Result<Taken, String>, Failure> {
        let (mut bytes, mut count) = (0, 0);
        let mut quotes = Quotes::new(self.layout.separator);
        loop {
            let buffered = input.fill()?;
            let (result, read, written, ended) =
                self.core
                    .read_record(buffered, &mut self.cells[bytes..], &mut self.ends[count..]);
            quotes.feed(&buffered[..read]);
            input.take(read)?;
            bytes += written;
            count += ended;
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if self.cells.len() < ROW_BYTES_MAX => {
                    self.cells.resize(self.cells.len() * 2, 0);
                }
                ReadRecordResult::OutputEndsFull if self.ends.len() < CELLS_MAX => {
                    self.ends.resize(self.ends.len() * 2, 0);
                }
                ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                    return Ok(Err(format!(
                        "a row exceeds {ROW_BYTES_MAX} bytes or {CELLS_MAX} columns; is a quote missing?"
                    )));
                }
                ReadRecordResult::Record if quotes.is_open() => {
                    return Ok(Err("a quote that opens here is never closed".into()));
                }
                ReadRecordResult::Record if quotes.is_broken => {
                    return Ok(Err(
                        "unexpected text after a closing quote: quotes within a field must be doubled"
                            .into(),
                    ));
                }
                ReadRecordResult::Record if quotes.is_spaced => {
                    return Ok(Err(
                        "a space precedes a quote, which would become part of the field".into(),
                    ));
                }
                ReadRecordResult::Record => {
                    // The CSV reader ends a row at `\r`, so consume the `\n` that follows it, if
                    // any.
                    if input.fill()?.first() == Some(&b'\n') {
                        input.take(1)?;
                    }
                    return Ok(Ok(Taken::Cells(count)));
                }
                ReadRecordResult::End => return Ok(Ok(Taken::End)),
            }
        }
    }
}

/// Validates the quotes in a row, which the CSV reader does not do. If a closing quote were
/// missing, the reader would silently merge the following rows into one cell.
struct Quotes {
    separator: u8,
    state: QuoteState,
    /// Whether a closing quote was followed by something other than a separator.
    is_broken: bool,
    /// Whether a cell has spaces before its opening quote. The CSV reader treats such a quote as
    /// ordinary text, so the cell ends at the next separator.
    is_spaced: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QuoteState {
    /// At the start of a cell.
    Start,
    /// After leading spaces in a cell.
    Spaces,
    /// In an unquoted cell.
    Bare,
    Quoted,
    /// Just after a quote inside a quoted cell. That quote either closes the cell or is the first
    /// half of a doubled quote.
    AfterQuote,
}

impl Quotes {
    fn new(separator: u8) -> Self {
        Quotes {
            separator,
            state: QuoteState::Start,
            is_broken: false,
            is_spaced: false,
        }
    }

    fn feed(&mut self, bytes: &[u8]) {
        for byte in bytes {
            let ends = *byte == self.separator || matches!(byte, b'\r' | b'\n');
            self.state = match (self.state, *byte) {
                (QuoteState::Quoted, b'"') => QuoteState::AfterQuote,
                (QuoteState::Quoted, _) | (QuoteState::AfterQuote | QuoteState::Start, b'"') => {
                    QuoteState::Quoted
                }
                _ if ends => QuoteState::Start,
                (QuoteState::Start | QuoteState::Spaces, b' ') => QuoteState::Spaces,
                (QuoteState::Spaces, b'"') => {
                    self.is_spaced = true;
                    QuoteState::Bare
                }
                (QuoteState::AfterQuote, _) => {
                    self.is_broken = true;
                    QuoteState::Bare
                }
                (QuoteState::Start | QuoteState::Spaces | QuoteState::Bare, _) => QuoteState::Bare,
            };
        }
    }

    fn is_open(&self) -> bool {
        self.state == QuoteState::Quoted
    }
}

/// Skips empty lines.
fn skip_line_ends(input: &mut Input) -> Result<(), Failure> {
    loop {
        let buffered = input.fill()?;
        let ends = buffered
            .iter()
            .take_while(|byte| matches!(byte, b'\r' | b'\n'));
        match ends.count() {
            0 => return Ok(()),
            count => input.take(count)?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(head: &str) -> Result<Layout, String> {
        layout(head.as_bytes(), true, None, &CsvColumns::default())
    }

    #[test]
    fn separator_and_columns_are_detected_from_the_header() {
        let expected = |separator, skipped, key, value, ttl, width| {
            Ok(Layout {
                separator,
                skipped,
                key,
                value,
                ttl,
                width,
                is_spaced: false,
            })
        };
        assert_eq!(found("key,value\na,1"), expected(b',', 1, 0, 1, None, 2));
        assert_eq!(
            found("TTL; Value ;x;KEY\r\n"),
            expected(b';', 1, 3, 1, Some(0), 4)
        );
        assert_eq!(
            found("key\tvalue,x\tvalue"),
            expected(b'\t', 1, 0, 2, None, 3)
        );
        // A title row, an empty row and Excel's `sep=` line are all skipped.
        assert_eq!(
            found("Stock, 2026\n\nkey|value\n"),
            expected(b'|', 2, 0, 1, None, 2)
        );
        assert_eq!(
            found("sep=;\nkey;value\n"),
            expected(b';', 2, 0, 1, None, 2)
        );
        assert!(found("key, value\na, 1").unwrap_err().contains("space"));
        for refused in ["", "a,1\nb,2", "key,value,value\n", "id;name\n1;2"] {
            assert!(
                found(refused).unwrap_err().contains("--columns"),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn numbered_columns_require_an_unambiguous_separator() {
        let columns: CsvColumns = "2,1".parse().unwrap();
        let by_number = |head: &str| layout(head.as_bytes(), true, None, &columns);
        let semicolon = by_number("a;1,5\nb;2").unwrap();
        assert_eq!(
            (semicolon.separator, semicolon.key, semicolon.value),
            (b';', 1, 0)
        );
        assert_eq!(semicolon.skipped, 0);
        assert!(
            by_number("a;1,5\nb;2,5")
                .unwrap_err()
                .contains("--separator")
        );
        assert!(by_number("a\nb").unwrap_err().contains("fewer columns"));
    }
}
