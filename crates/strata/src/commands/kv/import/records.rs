//! Reads rows from an input, each with the number of its first line.

use super::csv::CsvRows;
use super::input::Input;
use super::tsv::{TsvRows, take_line};
use crate::commands::kv::rows::{self, Row};
use crate::exit::Failure;

/// Maximum size of a row in the file. It fits the largest allowed value, even with every byte
/// escaped.
pub const ROW_BYTES_MAX: usize = 64 << 20;

/// The result of reading one row: the number of its first line, and the parsed row or an error
/// message.
pub type Found = (u64, Result<Row, String>);

/// A row reader for one of the formats.
pub enum Records {
    Tsv(TsvRows),
    Json {
        /// Whether the rows are enclosed in an array.
        in_array: bool,
    },
    Csv(Box<CsvRows>),
}

impl Records {
    /// Creates a reader of JSON that is positioned before the first row.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn json(input: &mut Input) -> Result<Self, Failure> {
        let in_array = next_visible(input)? == Some(b'[');
        if in_array {
            input.take(1)?;
        }
        Ok(Records::Json { in_array })
    }

    /// Returns the next row, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        match self {
            Records::Tsv(rows) => rows.next(input, hex),
            Records::Json { in_array } => next_json(input, *in_array, hex),
            Records::Csv(rows) => rows.next(input, hex),
        }
    }
}

pub fn too_long() -> String {
    format!("longer than {ROW_BYTES_MAX} bytes; check the file format")
}

/// Skips whitespace and commas, and returns the next byte without consuming it.
fn next_visible(input: &mut Input) -> Result<Option<u8>, Failure> {
    loop {
        let buffered = input.fill()?;
        let is_between = |byte: &&u8| byte.is_ascii_whitespace() || **byte == b',';
        let between = buffered.iter().take_while(is_between).count();
        let found = buffered.get(between).copied();
        let at_end = buffered.is_empty();
        input.take(between)?;
        if found.is_some() || at_end {
            return Ok(found);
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
            input.take(1)?;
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
            Some(b'\n') => return input.take(blank + 1),
            Some(_) => return Ok(()),
            None if buffered.is_empty() => return Ok(()),
            None => input.take(blank)?,
        }
    }
}

/// Consumes a JSON object up to its closing brace. If the input does not start with a brace,
/// consumes one line instead.
fn take_object(input: &mut Input) -> Result<Result<Vec<u8>, String>, Failure> {
    if input.fill()?.first() != Some(&b'{') {
        return Ok(take_line(input, None)?.unwrap_or(Ok(Vec::new())));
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
        input.take(count)?;
        if end.is_some() {
            return Ok(Ok(text));
        }
        if text.len() > ROW_BYTES_MAX {
            return Ok(Err(too_long()));
        }
    }
}
