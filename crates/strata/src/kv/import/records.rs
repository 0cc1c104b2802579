//! Reads rows from an input, each with the number of its first line.

use super::csv::{CsvRows, Layout};
use super::input::Input;
use super::look;
use crate::args::Rows;
use crate::exit::Failure;
use crate::kv::rows::{self, Row};

/// Most bytes of a row in the file. Even the largest value with every byte escaped is shorter.
const ROW_BYTES_MAX: usize = 64 << 20;

/// The number of a row's first line, and the row or the reason why it is invalid.
pub type Found = (u64, Result<Row, String>);

/// Takes the rows of a file that is written in one form.
pub enum Records {
    Tsv {
        /// The form was guessed, not given.
        is_guessed: bool,
    },
    Json {
        /// The rows stand in one array.
        in_array: bool,
    },
    Csv(Box<CsvRows>),
}

impl Records {
    /// Begins before the first row. CSV needs its layout.
    ///
    /// # Errors
    /// The input cannot be read.
    pub fn open(
        input: &mut Input,
        form: Rows,
        is_guessed: bool,
        layout: Option<Layout>,
    ) -> Result<Self, Failure> {
        Ok(match (form, layout) {
            (Rows::Csv, Some(layout)) => Records::Csv(Box::new(CsvRows::open(input, layout)?)),
            (Rows::Json, _) => {
                let in_array = next_visible(input)? == Some(b'[');
                if in_array {
                    input.take(1)?;
                }
                Records::Json { in_array }
            }
            (Rows::Tsv | Rows::Csv, _) => Records::Tsv { is_guessed },
        })
    }

    /// The next row; `None` at the end.
    ///
    /// # Errors
    /// The input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        match self {
            Records::Tsv { is_guessed } => next_tsv(input, *is_guessed, hex),
            Records::Json { in_array } => next_json(input, *in_array, hex),
            Records::Csv(rows) => rows.next(input, hex),
        }
    }
}

fn next_tsv(input: &mut Input, is_guessed: bool, hex: bool) -> Result<Option<Found>, Failure> {
    loop {
        let number = input.line();
        let Some(line) = take_line(input)? else {
            return Ok(None);
        };
        match line {
            Ok(line) if rows::is_blank(&line) => {}
            Ok(line) if is_guessed && !hex && look::has_path(&line) => {
                let reason = format!("it {}; use --rows csv or --rows tsv", look::PATH);
                return Ok(Some((number, Err(reason))));
            }
            // An export has all other bytes as escapes.
            Ok(line) if is_guessed && !hex && std::str::from_utf8(&line).is_err() => {
                let reason = "it is not UTF-8 text; specify --encoding, or --rows tsv for bytes";
                return Ok(Some((number, Err(reason.into()))));
            }
            Ok(line) => return Ok(Some((number, rows::parse_tsv(&line, hex)))),
            Err(reason) => return Ok(Some((number, Err(reason)))),
        }
    }
}

/// A line without its end; `None` behind the last one.
fn take_line(input: &mut Input) -> Result<Option<Result<Vec<u8>, String>>, Failure> {
    let mut line = Vec::new();
    loop {
        let there = input.fill()?;
        if there.is_empty() {
            let is_none = line.is_empty();
            if line.ends_with(b"\r") {
                line.pop();
            }
            return Ok((!is_none).then_some(Ok(line)));
        }
        let end = there.iter().position(|byte| *byte == b'\n');
        let count = end.map_or(there.len(), |end| end + 1);
        line.extend_from_slice(&there[..count]);
        input.take(count)?;
        if end.is_some() {
            line.pop();
            if line.ends_with(b"\r") {
                line.pop();
            }
            return Ok(Some(Ok(line)));
        }
        if line.len() > ROW_BYTES_MAX {
            return Ok(Some(Err(too_long())));
        }
    }
}

fn too_long() -> String {
    format!("longer than {ROW_BYTES_MAX} bytes; check the file format")
}

/// The next byte that is neither white space nor a comma, without taking it.
fn next_visible(input: &mut Input) -> Result<Option<u8>, Failure> {
    loop {
        let there = input.fill()?;
        let is_between = |byte: &&u8| byte.is_ascii_whitespace() || **byte == b',';
        let between = there.iter().take_while(is_between).count();
        let found = there.get(between).copied();
        let at_end = there.is_empty();
        input.take(between)?;
        if found.is_some() || at_end {
            return Ok(found);
        }
    }
}

/// Reads an object. Objects may span lines and share them.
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
            let behind = next_visible(input)?;
            let reason = || "unexpected data after the array of rows".to_owned();
            Ok(behind.map(|_| (input.line(), Err(reason()))))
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

/// Takes the end of the line if only white space is left before it, so that the position counts the line as
/// done.
fn take_line_end(input: &mut Input) -> Result<(), Failure> {
    loop {
        let there = input.fill()?;
        let is_blank = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\r' | b',');
        let blank = there.iter().take_while(is_blank).count();
        match there.get(blank) {
            Some(b'\n') => return input.take(blank + 1),
            Some(_) => return Ok(()),
            None if there.is_empty() => return Ok(()),
            None => input.take(blank)?,
        }
    }
}

/// Takes an object from its first brace to its last, or a line if there is no object.
fn take_object(input: &mut Input) -> Result<Result<Vec<u8>, String>, Failure> {
    if input.fill()?.first() != Some(&b'{') {
        return Ok(take_line(input)?.unwrap_or(Ok(Vec::new())));
    }
    let mut text = Vec::new();
    let (mut depth, mut in_string, mut escaped) = (0_u32, false, false);
    loop {
        let there = input.fill()?;
        if there.is_empty() {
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
        let end = there.iter().position(&mut ends);
        let count = end.map_or(there.len(), |end| end + 1);
        text.extend_from_slice(&there[..count]);
        input.take(count)?;
        if end.is_some() {
            return Ok(Ok(text));
        }
        if text.len() > ROW_BYTES_MAX {
            return Ok(Err(too_long()));
        }
    }
}
