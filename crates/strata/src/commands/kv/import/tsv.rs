//! Splits TSV into cells, whose escapes are brought into the form that `export` writes.

use super::input::{Input, ROW_BYTES_MAX};
use crate::args::Dialect;
use crate::exit::Failure;
use csv::ByteRecord;

/// Consumes a row, and adds its cells to `cells`. Returns the reason if the row is malformed.
pub fn split(
    input: &mut Input,
    dialect: Option<Dialect>,
    cells: &mut ByteRecord,
) -> Result<Option<String>, Failure> {
    let mut line = match take_line(input, dialect)? {
        Ok(line) => line,
        Err(reason) => return Ok(Some(reason)),
    };
    if let Some(dialect) = dialect {
        line = translate(&line, dialect);
    }
    cells.extend(line.split(|byte| *byte == b'\t'));
    // MySQL puts a backslash before a tab in a value. Without the dialect, the later columns would
    // shift unnoticed.
    let is_cut = cells.iter().any(ends_in_escape);
    Ok(is_cut.then(|| "a column ends with a backslash: write it twice".into()))
}

pub fn too_long() -> String {
    format!("longer than {ROW_BYTES_MAX} bytes; check the file format")
}

/// Consumes a row and returns it without its line ending.
pub fn take_line(
    input: &mut Input,
    dialect: Option<Dialect>,
) -> Result<Result<Vec<u8>, String>, Failure> {
    // MySQL puts a backslash before a line feed in a value, and leaves a carriage return as it is.
    let is_mysql = dialect == Some(Dialect::Mysql);
    let line_end = if is_mysql { b'\n' } else { input.line_end() };
    let mut line = Vec::new();
    loop {
        let buffered = input.fill()?;
        let end = buffered.iter().position(|byte| *byte == line_end);
        let count = end.map_or(buffered.len(), |end| end + 1);
        line.extend_from_slice(&buffered[..end.unwrap_or(count)]);
        input.take(count);
        if end.is_some() && is_mysql && ends_in_escape(&line) {
            line.push(b'\n');
        } else if end.is_some() || count == 0 {
            line.pop_if(|last| *last == b'\r' && !is_mysql);
            return Ok(Ok(line));
        }
        if line.len() > ROW_BYTES_MAX {
            return Ok(Err(too_long()));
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
