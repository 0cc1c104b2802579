//! Detects the row format of a file from its first bytes.
//!
//! A file is rejected if it fits several formats that would yield different rows, because a wrong
//! guess would store wrong data. This happens before any row is written. The user must then specify
//! the format.

use super::input::{BOM, Input};
use super::layout;
use super::lines::Line;
use crate::args::{CsvColumns, Rows};
use serde_json::Value;

/// The advice for a file that could be either format.
pub const CSV_OR_TSV: &str = "use --rows csv to remove quotes and keep backslashes, or --rows tsv to keep quotes and decode backslashes";

/// Detects the format from the file extension or the first row.
pub fn guess(by_extension: Option<Rows>, input: &Input) -> Rows {
    let head = input.head().trim_prefix(BOM);
    let has_csv_header = || {
        let first = head.trim_ascii_start().split(|byte| *byte == b'\n').next();
        !first.unwrap_or_default().contains(&b'\t')
            && layout::of_csv(input, None, &CsvColumns::default())
                .is_ok_and(|(separator, _)| separator != b'\t')
    };
    match by_extension {
        // Releases up to 0.8.0 exported JSON even to files named `.csv`.
        Some(Rows::Csv) if head.is_empty() => Rows::Json,
        None | Some(Rows::Csv) if is_json(head) => Rows::Json,
        Some(row_format) => row_format,
        None if has_csv_header() => Rows::Csv,
        None => Rows::Tsv,
    }
}

/// Rejects a file whose first bytes are not UTF-8 text. If `may_be_bytes` is set, the error also
/// mentions `--rows tsv`, which accepts any bytes.
///
/// # Errors
/// The message names the line and the flags that can help.
pub fn check_text(head: &[u8], may_be_bytes: bool) -> Result<(), String> {
    let tsv = match may_be_bytes {
        true => "; for TSV with unescaped bytes, use --rows tsv",
        false => "",
    };
    // `head` may end in the middle of a character, which is not an error.
    let invalid = str::from_utf8(head).err();
    let invalid = invalid.filter(|error| error.error_len().is_some());
    // UTF-16 can be valid UTF-8, but its first line then has a zero byte. Later lines may have one
    // in a value, as in an exported CSV file.
    let mut first_line = head.iter().take_while(|byte| **byte != b'\n');
    let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    if first_line.any(|byte| *byte == 0) || invalid.is_some() && head.iter().any(is_control) {
        return Err(format!(
            "it is a binary file; for text without a byte-order mark, specify the --encoding, such as utf-16le{tsv}"
        ));
    }
    let Some(error) = invalid else { return Ok(()) };
    let line = head[..error.valid_up_to()]
        .split(|byte| *byte == b'\n')
        .count();
    Err(format!(
        "line {line} is not UTF-8 text; specify the encoding, as in --encoding windows-1252{tsv}"
    ))
}

fn is_json(head: &[u8]) -> bool {
    let text = head.trim_ascii_start();
    let inner = |open: u8| text.strip_prefix(&[open]).map(<[u8]>::trim_ascii_start);
    inner(b'[').is_some_and(|inner| matches!(inner.first(), None | Some(b'{' | b']')))
        || inner(b'{').is_some_and(is_field)
}

/// Returns whether `inner` can follow the opening brace of a JSON object. A leading brace alone
/// does not prove that the file is JSON, because a TSV key may also start with a brace.
fn is_field(inner: &[u8]) -> bool {
    let Some((first, rest)) = inner.split_first() else {
        return true;
    };
    let mut escaped = false;
    let end = rest.iter().position(|byte| {
        let ends = *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        ends
    });
    match (first, end) {
        (b'}', _) => true,
        (b'"', Some(end)) => rest[end + 1..].trim_ascii_start().starts_with(b":"),
        _ => false,
    }
}

/// Returns the reason if tab-separated lines appear to follow the rules of CSV.
pub fn resembles_csv(lines: &[Line]) -> Option<String> {
    let with_path = || lines.iter().find(|line| line.cells.iter().any(is_path));
    quotes(lines).or_else(|| with_path().map(|line| format!("line {} {PATH}", line.number)))
}

/// How a cell uses quotes.
#[derive(PartialEq, Eq)]
enum Quotes {
    /// The cell is not enclosed in quotes.
    Bare,
    /// The cell is quoted, with no quotes inside. `comma` is set if the cell contains a comma. CSV
    /// requires quotes around such a cell.
    Plain { comma: bool },
    /// The cell is quoted, and has doubled quotes inside. Only spreadsheets write such cells.
    Doubled,
    /// The closing quote is not on this line.
    Open,
}

fn quotes_of(cell: &[u8]) -> Quotes {
    let Some(mut rest) = cell.strip_prefix(b"\"") else {
        return Quotes::Bare;
    };
    if cell.iter().all(|byte| *byte == b'"') {
        return Quotes::Plain { comma: false };
    }
    let mut doubled = false;
    while let Some(index) = rest.iter().position(|byte| *byte == b'"') {
        rest = &rest[index + 1..];
        match rest.first() {
            None if doubled => return Quotes::Doubled,
            None => {
                return Quotes::Plain {
                    comma: cell.contains(&b','),
                };
            }
            Some(b'"') => {
                doubled = true;
                rest = &rest[1..];
            }
            // CSV doubles every quote inside a quoted cell. This quote is not doubled, so the
            // enclosing quotes are part of the value.
            Some(_) => return Quotes::Bare,
        }
    }
    Quotes::Open
}

/// Returns a message if the cells appear to be quoted as in CSV. Values that look like JSON strings
/// do not count, because their quotes are part of the value.
fn quotes(lines: &[Line]) -> Option<String> {
    let found = |line: &u64| Some(format!("line {line} appears to contain a quoted field"));
    let closes = |cell: &[u8]| cell.ends_with(b"\"") && !cell.starts_with(b"\"");
    let last_close = lines.iter().rposition(|line| line.cells.iter().any(closes));
    let (mut plain_with_comma, mut bare, mut keys) = (None, 0, 0);
    for (index, Line { number, cells, .. }) in lines.iter().enumerate() {
        for (column, cell) in cells.iter().enumerate() {
            match quotes_of(cell) {
                Quotes::Doubled => return found(number),
                Quotes::Open if last_close > Some(index) => return found(number),
                Quotes::Open => {}
                Quotes::Plain { .. } if column == 0 => keys += 1,
                Quotes::Plain { comma: true } => {
                    plain_with_comma = plain_with_comma.or(Some(number))
                }
                // CSV would not quote this cell, so it is probably a JSON string.
                Quotes::Plain { comma: false } => bare = usize::MAX,
                Quotes::Bare if column == 1 && cell.iter().any(|byte| b",\"".contains(byte)) => {
                    bare = usize::MAX;
                }
                // An unquoted JSON value, such as a number or an object, does not suggest CSV. A
                // TSV file with JSON values often mixes unquoted numbers with quoted strings.
                Quotes::Bare if column == 1 && serde_json::from_slice::<Value>(cell).is_ok() => {}
                Quotes::Bare if column == 1 => bare = bare.saturating_add(1),
                Quotes::Bare => {}
            }
        }
    }
    if keys > 0 && keys == lines.len() {
        return found(&lines[0].number);
    }
    // If only the cells with a comma are quoted, the file is CSV.
    plain_with_comma
        .filter(|_| (1..usize::MAX).contains(&bare))
        .and_then(found)
}

/// The error message for a line that contains a Windows path.
pub const PATH: &str = "looks like a Windows path, whose backslashes TSV treats as escapes";

/// Returns whether a TSV cell is a Windows path, whose backslashes would be read as escapes.
pub fn is_path(cell: &[u8]) -> bool {
    match cell {
        // A cell such as `a:\x00` is not a path. Its backslash starts a hexadecimal escape, as
        // written by `export`.
        [_, b':', b'\\', b'x', high, low, ..]
            if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
        {
            false
        }
        [drive, b':', b'\\', next, ..] => drive.is_ascii_alphabetic() && *next != b'\\',
        [b'\\', b'\\', rest @ ..] => {
            let name = rest.iter().position(|byte| *byte == b'\\');
            name.is_some_and(|end| {
                let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
                end > 0
                    && rest[..end].iter().all(is_name)
                    && !matches!(rest[end + 1..].first(), None | Some(b'\\' | b'x'))
            })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::lines::Splitter;
    use super::*;

    fn guessed(name: &str, text: impl AsRef<[u8]>) -> Result<Rows, String> {
        let by_extension = crate::commands::kv::rows::format_by_extension(name);
        let input = Input::of(name, text.as_ref().to_vec());
        let row_format = guess(by_extension, &input);
        check_text(input.head(), row_format == Rows::Tsv)?;
        match resembles_csv(&Splitter::Tsv(None).preview(&input)) {
            Some(reason) if row_format == Rows::Tsv => Err(format!("{reason}; {CSV_OR_TSV}")),
            _ => Ok(row_format),
        }
    }

    #[test]
    fn format_is_detected_from_the_extension_or_first_row() {
        for (text, expected) in [
            (" {\"key\"  : 1", Rows::Json),
            ("{\n  \"key\": \"a\"", Rows::Json),
            ("[ {\"key\": \"a\"", Rows::Json),
            ("[]", Rows::Json),
            ("key\tv", Rows::Tsv),
            ("{a}\tv", Rows::Tsv),
            ("{\"a\"}\tv", Rows::Tsv),
            ("[a]\tv", Rows::Tsv),
            ("value;key\n1;a", Rows::Csv),
            ("\"key\",\"value\"", Rows::Csv),
            ("a,b", Rows::Tsv),
            ("", Rows::Tsv),
        ] {
            assert_eq!(guessed("-", text), Ok(expected), "{text:?}");
            assert_eq!(guessed("a/b.TSV", text), Ok(Rows::Tsv), "{text:?}");
        }
        assert_eq!(guessed("b.jsonl", "a\tb"), Ok(Rows::Json));
        assert_eq!(guessed("b.csv", "a\tb"), Ok(Rows::Csv));
    }

    #[test]
    fn bad_input_import_rejects_a_file_with_an_ambiguous_format() {
        for (text, words) in [
            (
                &b"a\t\"first line\nsecond line\"\t3600\n"[..],
                "line 1 appears to contain a quoted field",
            ),
            (
                b"a\t1\nb\t\"say \"\"no\"\"\"",
                "line 2 appears to contain a quoted field",
            ),
            (
                b"\"a\"\t\"1\"\n\"b\"\t\"2\"",
                "line 1 appears to contain a quoted field",
            ),
            (
                b"a\tone\nb\t\"two, three\"",
                "line 2 appears to contain a quoted field",
            ),
            (b"a\tC:\\new\\table.txt", "line 1 looks like a Windows path"),
            (b"a\t\\\\nas-1\\temp", "line 1 looks like a Windows path"),
            (
                b"a\t1\nb\tgr\xfc\xdfe",
                "line 2 is not UTF-8 text; specify the encoding, as in --encoding",
            ),
            (b"a\0\t\0b\0", "--encoding, such as utf-16le"),
            (b"\0a\0\t\0b", "--encoding, such as utf-16le"),
        ] {
            let reason = guessed("rows.tsv", text).unwrap_err();
            assert!(reason.contains(words), "{reason}");
            assert!(reason.contains("--rows tsv"), "{reason}");
        }
        assert!(
            !guessed("a.json", b"{\"\xfc")
                .unwrap_err()
                .contains("--rows")
        );
    }

    /// Anything that `export` writes can be imported without extra flags.
    #[test]
    fn tsv_values_that_resemble_another_format_are_accepted() {
        for value in [
            "\"a JSON string\"",
            "\"one, two\"",
            "{\"a\": \"b\", \"c\": 1}",
            "5\" pipe",
            "\"quoted\" and more",
            "\"",
            "C:\\\\new",
            "C:\\x00",
            "\\\\x",
            "\"\"\"\"",
            "value",
        ] {
            let text = format!("a\t{value}\nb\t{value}\nc\t\"x\"\n");
            assert_eq!(guessed("rows.tsv", &text), Ok(Rows::Tsv), "{text}");
        }
    }

    /// Version 0.1.0 could export and import the files below without extra flags, so they must
    /// still be accepted.
    #[test]
    fn files_exported_by_version_0_1_0_are_accepted() {
        for (name, text, row_format) in [
            ("rows.csv", "{\"key\":\"a\",\"value\":\"1\"}\n", Rows::Json),
            ("a.tsv", "key\tvalue\n", Rows::Tsv),
            ("a.tsv", "key\tvalue\nkey-2\tx\n", Rows::Tsv),
            ("a.tsv", "a\t42\nb\t\"Hello, world\"\nc\ttrue\n", Rows::Tsv),
        ] {
            assert_eq!(guessed(name, text), Ok(row_format), "{text}");
        }
    }
}
