//! Reads TSV. Each row is first brought into the form that `export` writes.

use super::detect::{self, cells};
use super::input::Input;
use super::records::{Found, ROW_BYTES_MAX, too_long};
use crate::args::{CsvColumns, Dialect, ImportArgs};
use crate::commands::kv::rows::{self, Row};
use crate::exit::{Failure, Outcome};
use crate::output;

/// How both databases write NULL.
const NULL: &[u8] = b"\\N";
/// Ends the data of PostgreSQL's `COPY` in a dump.
const END_OF_DATA: &[u8] = b"\\.";

pub struct TsvRows {
    /// Whether the format was detected rather than specified.
    is_guessed: bool,
    dialect: Option<Dialect>,
    /// The indexes of the key, the value and any TTL, if `--columns` selects them.
    columns: Option<Vec<usize>>,
    /// The number of columns in the header, if there is one.
    width: Option<usize>,
}

impl TsvRows {
    /// Skips the header, if `--columns` has names.
    ///
    /// # Errors
    /// If the input cannot be read, or the header lacks a name.
    pub fn open(input: &mut Input, args: &ImportArgs) -> Result<Self, Failure> {
        let refused = |reason| Failure::error(format!("{}: {reason}", args.file));
        let mut rows = TsvRows {
            is_guessed: args.rows.is_none() && args.dialect.is_none(),
            dialect: args.dialect,
            columns: None,
            width: None,
        };
        rows.columns = match &args.columns {
            None => None,
            Some(CsvColumns::Indexed { key, value, ttl }) => {
                Some([*key, *value].into_iter().chain(*ttl).collect())
            }
            Some(CsvColumns::Named {
                key, value, ttl, ..
            }) => {
                let line = take_line(input, rows.dialect)?
                    .transpose()
                    .map_err(refused)?;
                let header = cells(&line.unwrap_or_default()).collect::<csv::ByteRecord>();
                rows.width = Some(header.len());
                let indexes = [key, value].into_iter().chain(ttl).map(|name| {
                    super::csv::column(&header, name).ok_or_else(|| refused(format!(
                        "the first line needs one column named {name:?}; if there is no header, \
                         specify numbers: --columns 1,2"
                    )))
                });
                Some(indexes.collect::<Result<_, _>>()?)
            }
        };
        Ok(rows)
    }

    /// Returns the next row, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        loop {
            let number = input.line();
            match take_line(input, self.dialect)? {
                None => return Ok(None),
                Some(Ok(line)) if rows::is_blank(&line) => {}
                Some(Ok(line))
                    if self.dialect == Some(Dialect::Postgres) && line == END_OF_DATA =>
                {
                    return skip_rest(input, number).map(|()| None);
                }
                Some(line) => {
                    return Ok(Some((number, line.and_then(|line| self.parse(line, hex)))));
                }
            }
        }
    }

    fn parse(&self, mut line: Vec<u8>, hex: bool) -> Result<Row, String> {
        if self.is_guessed && !hex {
            if detect::has_path(&line) {
                return Err(format!("it {}; {}", detect::PATH, detect::CSV_OR_TSV));
            }
            // `export` escapes all bytes that are not valid UTF-8.
            if std::str::from_utf8(&line).is_err() {
                return Err(
                    "it is not UTF-8 text; specify --encoding, or --rows tsv for bytes".into(),
                );
            }
        }
        if let Some(dialect) = self.dialect {
            line = translate(&line, dialect);
        }
        let row = self
            .select(&line)
            .and_then(|line| rows::parse_tsv(&line, hex));
        row.map_err(
            |reason| match self.dialect.is_none() && line.contains(&b'\\') {
                true => format!("{reason}; --dialect decodes the escapes of PostgreSQL or MySQL"),
                false => reason,
            },
        )
    }

    /// Returns a line of only the key, the value and the TTL.
    fn select(&self, line: &[u8]) -> Result<Vec<u8>, String> {
        let mut cells = Vec::from_iter(cells(line));
        let count = cells.len();
        if let Some(width) = self.width.filter(|width| *width != count) {
            return Err(format!(
                "the header has {width} columns, but this row has {count}"
            ));
        }
        if let Some(columns) = &self.columns {
            // Without the dialect, the later columns would shift unnoticed.
            if cells.iter().any(|cell| ends_in_escape(cell)) {
                return Err("a column ends with a backslash".into());
            }
            let cell = |index: &usize| {
                cells
                    .get(*index)
                    .copied()
                    .ok_or_else(|| format!("it has no column {}", index + 1))
            };
            cells = columns.iter().map(cell).collect::<Result<_, _>>()?;
        }
        match cells[..] {
            [NULL, ..] | [_, NULL, ..] => {
                Err("the key or value is NULL: omit the row, or export it with COALESCE".into())
            }
            [key, value, NULL] => Ok([key, value].join(&b'\t')),
            _ => Ok(cells.join(&b'\t')),
        }
    }
}

/// Reads and discards the input after the end-of-data line, with a warning if any of it is data. If
/// the import simply stopped reading, a program that writes to it through a pipe would fail.
fn skip_rest(input: &mut Input, end: u64) -> Outcome {
    let mut skipped = 0;
    while let Some(line) = take_line(input, None)? {
        skipped += u64::from(!line.is_ok_and(|line| rows::is_blank(&line) || line == END_OF_DATA));
    }
    if skipped > 0 {
        output::note(&format!(
            "warning: skipped {} after line {end}, whose \\. ends the data",
            output::count(skipped, "line")
        ));
    }
    Ok(())
}

/// Consumes a row and returns it without its line ending. Returns `None` at the end of the input.
pub fn take_line(
    input: &mut Input,
    dialect: Option<Dialect>,
) -> Result<Option<Result<Vec<u8>, String>>, Failure> {
    // MySQL puts a backslash before a line feed in a value, and leaves a carriage return as it is.
    let is_mysql = dialect == Some(Dialect::Mysql);
    let mut line = Vec::new();
    loop {
        let buffered = input.fill()?;
        if buffered.is_empty() && line.is_empty() {
            return Ok(None);
        }
        let end = buffered.iter().position(|byte| *byte == b'\n');
        let count = end.map_or(buffered.len(), |end| end + 1);
        line.extend_from_slice(&buffered[..end.unwrap_or(count)]);
        input.take(count)?;
        if end.is_some() && is_mysql && ends_in_escape(&line) {
            line.push(b'\n');
        } else if end.is_some() || count == 0 {
            line.pop_if(|last| *last == b'\r' && !is_mysql);
            return Ok(Some(Ok(line)));
        }
        if line.len() > ROW_BYTES_MAX {
            return Ok(Some(Err(too_long())));
        }
    }
}

fn ends_in_escape(text: &[u8]) -> bool {
    text.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 1
}

/// Rewrites the escapes that only this database has.
fn translate(line: &[u8], dialect: Dialect) -> Vec<u8> {
    let (mut translated, mut is_escaped) = (Vec::with_capacity(line.len()), false);
    for byte in line {
        translated.extend_from_slice(match (is_escaped.then_some(dialect), byte) {
            (Some(Dialect::Postgres), b'b') => b"x08",
            (Some(Dialect::Postgres), b'v') => b"x0b",
            (Some(Dialect::Postgres), b'f') => b"x0c",
            (Some(Dialect::Mysql), b'0') => b"x00",
            (Some(Dialect::Mysql), b'\t') => b"t",
            (Some(Dialect::Mysql), b'\n') => b"n",
            _ => std::slice::from_ref(byte),
        });
        is_escaped = !is_escaped && *byte == b'\\';
    }
    translated
}
