//! Reads rows from an input, each with the number of its first line.

use super::foreign::{Foreign, check_etcd, check_values};
use super::input::{Input, ROW_BYTES_MAX};
use super::table::Table;
use super::tsv::{take_line, too_long};
use crate::args::Dialect;
use crate::commands::kv::rows::{self, Found};
use crate::exit::Failure;

/// Maximum size of the text before, and of that after, the keys in the output of etcd.
const ENVELOPE_BYTES_MAX: usize = 4096;

/// A row reader for one of the formats.
pub enum Records {
    Json(Json),
    Table(Box<Table>),
}

/// A reader of JSON rows.
pub struct Json {
    /// Whether the rows are enclosed in an array.
    in_array: bool,
    /// In the output of etcd, the text before that array.
    envelope: Option<Vec<u8>>,
    foreign: Option<Foreign>,
}

impl Records {
    /// Creates a reader of JSON that is positioned before the first row.
    ///
    /// # Errors
    /// If the input cannot be read, or is not of this dialect.
    pub fn json(input: &mut Input, dialect: Option<Dialect>) -> Result<Self, Failure> {
        next_visible(input)?;
        let mut envelope = None;
        if dialect == Some(Dialect::Etcd) {
            let text = take_envelope(input)?;
            let rest = input.fill()?.first().map_or(&b""[..], |_| b"[]}");
            check_etcd(&[&text, rest].concat())
                .and_then(|()| check_values(input.head()))
                .map_err(|reason| Failure::error(format!("{}: {reason}", input.name())))?;
            envelope = Some(text);
        }
        let in_array = next_visible(input)? == Some(b'[');
        if in_array {
            input.take(1);
        }
        Ok(Records::Json(Json {
            in_array,
            envelope,
            foreign: Foreign::of(dialect),
        }))
    }

    /// Returns the next row, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        match self {
            Records::Json(json) => json.next(input, hex),
            Records::Table(table) => table.next(input, hex),
        }
    }

    /// Describes what was skipped in the rows of another store, if anything.
    pub fn skipped(&self, file: &str) -> Option<String> {
        match self {
            Records::Json(json) => json.foreign.as_ref()?.note(file),
            Records::Table(table) => table.redis.as_ref()?.0.note(file),
        }
    }
}

/// Consumes the text up to the next array.
fn take_envelope(input: &mut Input) -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    while text.len() < ENVELOPE_BYTES_MAX
        && let Some(&byte) = input.fill()?.first().filter(|byte| **byte != b'[')
    {
        text.push(byte);
        input.take(1);
    }
    Ok(text)
}

/// Skips whitespace, commas and byte-order marks, and returns the next byte without consuming it.
fn next_visible(input: &mut Input) -> Result<Option<u8>, Failure> {
    loop {
        input.skip_marks()?;
        match input.fill()?.first() {
            Some(byte) if byte.is_ascii_whitespace() || *byte == b',' => input.take(1),
            found => return Ok(found.copied()),
        }
    }
}

impl Json {
    /// Reads the next row. An object may span several lines, and a line may hold several objects.
    fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        loop {
            let first = next_visible(input)?;
            let line = input.line();
            match first {
                None if self.in_array => {
                    let reason = "the array of rows is not closed; is the file truncated?";
                    return Ok(Some((line, Err(reason.into()))));
                }
                None => return Ok(None),
                Some(b']') if self.in_array => return self.end_array(input),
                Some(_) => {}
            }
            let object = take_object(input)?;
            take_line_end(input)?;
            let row = object.and_then(|text| match &mut self.foreign {
                Some(foreign) => foreign.parse(&text, hex),
                None => rows::parse_json(&text, hex).map(Some),
            });
            if let Some(row) = row.transpose() {
                return Ok(Some((line, row)));
            }
        }
    }

    fn end_array(&self, input: &mut Input) -> Result<Option<Found>, Failure> {
        input.take(1);
        if let Some(before) = &self.envelope
            && let Err(reason) = check_etcd(&[before, &b"[]"[..], &take_envelope(input)?].concat())
        {
            return Ok(Some((input.line(), Err(reason))));
        }
        let after = next_visible(input)?;
        let reason = || "unexpected data after the array of rows".to_owned();
        Ok(after.map(|_| (input.line(), Err(reason()))))
    }
}

/// Consumes the rest of the line if it has only whitespace and commas. The input's position then
/// includes the whole line.
fn take_line_end(input: &mut Input) -> Result<(), Failure> {
    loop {
        let buffered = input.fill()?;
        let is_blank = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b',');
        let blank = buffered.iter().take_while(is_blank).count();
        match buffered.get(blank) {
            Some(b'\n') => {
                input.take(blank + 1);
                return Ok(());
            }
            Some(_) => return Ok(()),
            None if buffered.is_empty() => return Ok(()),
            None => input.take(blank),
        }
    }
}

/// Consumes a JSON object up to its closing brace. If the input does not start with a brace,
/// consumes one line instead.
fn take_object(input: &mut Input) -> Result<Result<Vec<u8>, String>, Failure> {
    if input.fill()?.first() != Some(&b'{') {
        return take_line(input, None);
    }
    let mut text = Vec::new();
    let (mut depth, mut in_string, mut escaped) = (0_u32, false, false);
    loop {
        let buffered = input.fill()?;
        if buffered.is_empty() {
            return Ok(Ok(text));
        }
        let mut ends = |byte: &u8| {
            match byte {
                _ if escaped => escaped = false,
                b'\\' if in_string => escaped = true,
                b'"' => in_string = !in_string,
                b'{' if !in_string => depth += 1,
                b'}' if !in_string => depth -= 1,
                _ => {}
            }
            depth == 0
        };
        let end = buffered.iter().position(&mut ends);
        let count = end.map_or(buffered.len(), |end| end + 1);
        text.extend_from_slice(&buffered[..count]);
        input.take(count);
        if end.is_some() {
            return Ok(Ok(text));
        }
        if text.len() > ROW_BYTES_MAX {
            return Ok(Err(too_long()));
        }
    }
}
