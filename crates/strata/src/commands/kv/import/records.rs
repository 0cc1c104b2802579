//! Reads rows from an input, each with the number of its first line.

use super::input::{Input, ROW_BYTES_MAX};
use super::table::Table;
use super::tsv::{take_line, too_long};
use crate::commands::kv::rows::{self, Found};
use crate::exit::Failure;

/// A row reader for one of the formats.
pub enum Records {
    Json {
        /// Whether the rows are enclosed in an array.
        in_array: bool,
    },
    Table(Box<Table>),
}

impl Records {
    /// Creates a reader of JSON that is positioned before the first row.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn json(input: &mut Input) -> Result<Self, Failure> {
        let in_array = next_visible(input)? == Some(b'[');
        if in_array {
            input.take(1);
        }
        Ok(Records::Json { in_array })
    }

    /// Returns the next row, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        match self {
            Records::Json { in_array } => next_json(input, *in_array, hex),
            Records::Table(table) => table.next(input, hex),
        }
    }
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

/// Reads the next JSON object. An object may span several lines, and a line may hold several
/// objects.
fn next_json(input: &mut Input, in_array: bool, hex: bool) -> Result<Option<Found>, Failure> {
    let first = next_visible(input)?;
    let line = input.line();
    match first {
        None if in_array => {
            let reason = "the array of rows is not closed; is the file truncated?";
            Ok(Some((line, Err(reason.into()))))
        }
        None => Ok(None),
        Some(b']') if in_array => {
            input.take(1);
            let after = next_visible(input)?;
            let reason = || "unexpected data after the array of rows".to_owned();
            Ok(after.map(|_| (input.line(), Err(reason()))))
        }
        Some(_) => {
            let row = take_object(input)?;
            take_line_end(input)?;
            Ok(Some((
                line,
                row.and_then(|text| rows::parse_json(&text, hex)),
            )))
        }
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
