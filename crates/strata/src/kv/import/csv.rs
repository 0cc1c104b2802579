//! CSV of spreadsheets and databases: detects separator and columns, and reads rows.

use super::input::Input;
use super::records::Found;
use crate::args::CsvColumns;
use crate::exit::Failure;
use crate::kv::rows::{self, Row};
use csv::{ByteRecord, ReaderBuilder};
use csv_core::ReadRecordResult;

/// Separators that are tried where none is given.
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];
/// Rows that are inspected to find the separator and the header.
const FIRST_ROWS: usize = 64;
/// Most cells of a row.
const CELLS_MAX: usize = 16 << 10;
/// Most bytes of a row's cells. The largest value is shorter.
const ROW_BYTES_MAX: usize = 64 << 20;

/// Separator and columns of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    separator: u8,
    /// Rows before the first one to import: the header, and titles above it.
    skipped: usize,
    key: usize,
    value: usize,
    ttl: Option<usize>,
    /// Number of columns of the first row. Later rows must not have more filled cells.
    width: usize,
    /// Each separator is followed by a space.
    is_spaced: bool,
}

/// Detects the layout of a file from its beginning, `head`.
///
/// # Errors
/// When there is no possible layout or more than one. Names the flag that helps.
pub fn layout(
    head: &[u8],
    is_all: bool,
    separator: Option<u8>,
    columns: &CsvColumns,
) -> Result<Layout, String> {
    // Excel's line that names the separator.
    let separator_line = head.strip_prefix(b"sep=").and_then(|rest| match rest {
        [byte, rest @ ..] if matches!(rest.first(), Some(b'\r' | b'\n')) => Some((*byte, rest)),
        _ => None,
    });
    let head = separator_line.map_or(head, |(_, rest)| rest);
    let found: Vec<Layout> = match separator.or(separator_line.map(|(byte, _)| byte)) {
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
                key, value, ttl, ..
            },
        ) => {
            let ttl = ttl
                .iter()
                .map(|name| format!(", {name:?}"))
                .collect::<String>();
            Err(format!(
                "the header has no columns {key:?}, {value:?}{ttl}; specify their names, as in \
                 --columns id,name, or their numbers if there is no header: --columns 1,2"
            ))
        }
        ([], CsvColumns::Placed { .. }) => Err(
            "with any separator, the first rows have fewer columns than --columns requires; \
             specify --separator or other column numbers"
                .into(),
        ),
        _ => {
            Err("the column separator is ambiguous; specify it with --separator".into())
        }
    }
}

fn find(head: &[u8], is_all: bool, separator: u8, columns: &CsvColumns) -> Option<Layout> {
    let rows = first_rows(head, is_all, separator);
    let is_filled = |cell: &&[u8]| !cell.trim_ascii().is_empty();
    match columns {
        CsvColumns::Placed { key, value, ttl } => {
            let last = *key.max(value);
            let fits =
                |row: &ByteRecord| row.len() > last || !row.iter().any(|cell| is_filled(&cell));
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
            // A title has one cell.
            let titles = rows
                .iter()
                .take_while(|row| row.iter().filter(is_filled).count() < 2)
                .count();
            let header = rows.get(titles)?;
            let place = |name: &str| {
                let same = |cell: &[u8]| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes());
                let mut places = (0..header.len()).filter(|place| same(&header[*place]));
                // A name that occurs twice is ambiguous.
                places.next().filter(|_| places.next().is_none())
            };
            let ttl_place = ttl.as_deref().and_then(place);
            if ttl.is_some() && ttl_place.is_none() && !ttl_optional {
                return None;
            }
            Some(Layout {
                separator,
                skipped: titles + 1,
                key: place(key)?,
                value: place(value)?,
                ttl: ttl_place,
                width: header.len(),
                is_spaced: header.iter().skip(1).all(|cell| cell.starts_with(b" ")),
            })
        }
    }
}

/// The complete rows of the head.
fn first_rows(head: &[u8], is_all: bool, separator: u8) -> Vec<ByteRecord> {
    let reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(separator)
        .from_reader(head);
    let rows = reader.into_byte_records().take(FIRST_ROWS + 1);
    // Reading from memory does not fail.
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
    /// The cells of a row, concatenated, and the end of each.
    cells: Vec<u8>,
    ends: Vec<usize>,
}

/// The result of a read.
enum Taken {
    /// A row with this number of cells.
    Cells(usize),
    End,
}

impl CsvRows {
    /// Skips the header.
    ///
    /// # Errors
    /// The input cannot be read.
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

    /// The next row with its first line; `None` at the end.
    ///
    /// # Errors
    /// The input cannot be read; a row is too long.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        loop {
            skip_line_ends(input)?;
            let line = input.line();
            match self.read(input)? {
                Ok(Taken::End) => return Ok(None),
                Ok(Taken::Cells(count)) => {
                    let all = self.ends[..count].last().copied().unwrap_or(0);
                    let row = self.row(count, hex);
                    // Spaces are a row only if they make a key and a value.
                    if row.is_ok() || !self.cells[..all].trim_ascii().is_empty() {
                        return Ok(Some((line, row)));
                    }
                }
                Err(reason) => return Ok(Some((line, Err(reason)))),
            }
        }
    }

    fn row(&self, count: usize, hex: bool) -> Result<Row, String> {
        let cell = |place: usize| {
            let begin = if place == 0 { 0 } else { self.ends[place - 1] };
            (place < count).then(|| &self.cells[begin..self.ends[place]])
        };
        let needed = |name: &str, place: usize| {
            let missing = || {
                format!(
                    "it has {count} columns, and no {name} in column {}",
                    place + 1
                )
            };
            rows::from_cell(name, cell(place).ok_or_else(missing)?, hex)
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
            let there = input.fill()?;
            let (result, read, written, ended) =
                self.core
                    .read_record(there, &mut self.cells[bytes..], &mut self.ends[count..]);
            quotes.see(&there[..read]);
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
                    // The reader stops between `\r` and `\n`.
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

/// Checks the quotes of a row. The reader accepts any, and with a missing quote it would swallow the
/// following rows.
struct Quotes {
    separator: u8,
    place: Place,
    /// A closing quote is followed by something else than a separator.
    is_broken: bool,
    /// An opening quote follows spaces. The reader takes it for a part of the cell, which then ends at the
    /// next separator.
    is_spaced: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Before a cell.
    Start,
    /// Behind spaces at the begin of a cell.
    Spaces,
    /// In a cell without quotes around it.
    Bare,
    Quoted,
    /// Behind a quote that closes the cell, or is the first of two within it.
    Behind,
}

impl Quotes {
    fn new(separator: u8) -> Self {
        Quotes {
            separator,
            place: Place::Start,
            is_broken: false,
            is_spaced: false,
        }
    }

    fn see(&mut self, bytes: &[u8]) {
        for byte in bytes {
            let ends = *byte == self.separator || matches!(byte, b'\r' | b'\n');
            self.place = match (self.place, *byte) {
                (Place::Quoted, b'"') => Place::Behind,
                (Place::Quoted, _) | (Place::Behind | Place::Start, b'"') => Place::Quoted,
                _ if ends => Place::Start,
                (Place::Start | Place::Spaces, b' ') => Place::Spaces,
                (Place::Spaces, b'"') => {
                    self.is_spaced = true;
                    Place::Bare
                }
                (Place::Behind, _) => {
                    self.is_broken = true;
                    Place::Bare
                }
                (Place::Start | Place::Spaces | Place::Bare, _) => Place::Bare,
            };
        }
    }

    fn is_open(&self) -> bool {
        self.place == Place::Quoted
    }
}

/// Skips empty lines.
fn skip_line_ends(input: &mut Input) -> Result<(), Failure> {
    loop {
        let there = input.fill()?;
        let ends = there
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
    fn header_tells_separator_and_columns() {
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
        // A title, an empty row, and Excel's line.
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
    fn columns_by_number_need_one_separator() {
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
