//! Detects the row format of a file from its first bytes.
//!
//! A file is rejected if it fits several formats that would yield different rows, because a wrong
//! guess would store wrong data. This happens before any row is written. The user must then specify
//! the format.

use crate::args::{CsvColumns, Rows};
use serde_json::Value;

/// Detects the format from the file extension or the first row in `head`, which is the beginning of
/// the file.
///
/// # Errors
/// If the format is ambiguous. The message names the flag that the user must specify.
pub fn guess(by_extension: Option<Rows>, head: &[u8], is_all: bool) -> Result<Rows, String> {
    let row_format = match by_extension {
        // Version 0.1.0 exported JSON even to files named `.csv`.
        Some(Rows::Csv) if is_json(head) => Rows::Json,
        Some(row_format) => row_format,
        None => by_first_row(head, is_all),
    };
    check_text(head, row_format == Rows::Tsv)?;
    if row_format == Rows::Tsv {
        let lines = whole_lines(head, is_all);
        let suspicions = [bare_carriage_returns(head), quotes(&lines), paths(&lines)];
        if let Some(suspicion) = suspicions.into_iter().flatten().next() {
            return Err(format!("{suspicion}; {CSV_OR_TSV}"));
        }
    }
    Ok(row_format)
}

/// The advice for a file that could be either format.
pub const CSV_OR_TSV: &str = "use --rows csv to remove quotes and keep backslashes, or --rows tsv to keep quotes and decode backslashes";

/// Rejects a file if its first bytes (`head`) are not UTF-8. If `may_be_bytes` is set, the error
/// also suggests `--rows tsv`, which accepts any bytes.
///
/// # Errors
/// The message names the likely encoding and the flag that selects it.
pub fn check_text(head: &[u8], may_be_bytes: bool) -> Result<(), String> {
    let tsv = match may_be_bytes {
        true => ", or --rows tsv to import the bytes as is",
        false => "",
    };
    let marked = head.starts_with(b"\xff\xfe") || head.starts_with(b"\xfe\xff");
    let zeros = |first: usize| {
        let bytes = head.iter().skip(first).step_by(2).take(64);
        head.len() >= 4 && bytes.clone().filter(|byte| **byte == 0).count() * 2 > bytes.count()
    };
    if marked || zeros(1) {
        return Err(format!("it is UTF-16 text; use --encoding utf-16{tsv}"));
    }
    if zeros(0) {
        return Err(format!("it is UTF-16 text; use --encoding utf-16be{tsv}"));
    }
    match std::str::from_utf8(head) {
        // `head` may end in the middle of a character, which is not an error.
        Err(error) if error.error_len().is_some() => {
            let line = head[..error.valid_up_to()]
                .split(|byte| *byte == b'\n')
                .count();
            Err(format!(
                "line {line} is not UTF-8 text; specify the encoding, as in --encoding windows-1252{tsv}"
            ))
        }
        _ => Ok(()),
    }
}

fn by_first_row(head: &[u8], is_all: bool) -> Rows {
    let text = head.trim_ascii_start();
    let first = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let has_header = || super::csv::layout(head, is_all, None, &CsvColumns::default()).is_ok();
    match is_json(head) {
        true => Rows::Json,
        false if !first.contains(&b'\t') && has_header() => Rows::Csv,
        false => Rows::Tsv,
    }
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

/// Returns the complete, non-blank lines of `head`, with their line numbers.
fn whole_lines(head: &[u8], is_all: bool) -> Vec<(usize, &[u8])> {
    let mut lines: Vec<_> = (1..).zip(head.split(|byte| *byte == b'\n')).collect();
    if !is_all {
        lines.pop();
    }
    for (_, line) in &mut lines {
        *line = line.trim_suffix(b"\r");
    }
    lines.retain(|(_, line)| !line.trim_ascii().is_empty());
    lines
}

pub fn cells(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b'\t')
}

/// Rejects a TSV file that begins with the names of its columns. If the next key sorts after `key`,
/// `export` may have written that row, so it only gets a warning.
///
/// # Errors
/// The message names the flags for both cases.
pub fn check_no_header(head: &[u8], is_all: bool) -> Result<(), String> {
    let key = |line| cells(line).next();
    let is = |line: &[u8], names: &[u8]| line.eq_ignore_ascii_case(names);
    let names = match whole_lines(head, is_all)[..] {
        [(_, first), ..] if is(first, b"key\tvalue\tttl") => "key,value,ttl",
        [(_, first), (_, next), ..] if is(first, b"key\tvalue") && key(next) <= key(first) => {
            "key,value"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "its first line looks like a header; use --rows tsv --columns {names} if it is one, or \
         --rows tsv to import it as a row"
    ))
}

/// Detects a file whose lines end with a bare `\r`, as written by old Mac programs. The whole file
/// would otherwise be read as a single line.
fn bare_carriage_returns(head: &[u8]) -> Option<String> {
    let trimmed = head.trim_suffix(b"\r");
    let is_one = trimmed.contains(&b'\r') && !head.contains(&b'\n');
    is_one
        .then(|| "its lines appear to end with a bare \\r, which is supported only for CSV".into())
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
fn quotes(lines: &[(usize, &[u8])]) -> Option<String> {
    let found = |line: &usize| Some(format!("line {line} appears to contain a quoted field"));
    let closes = |cell: &[u8]| cell.ends_with(b"\"") && !cell.starts_with(b"\"");
    let last_close = lines.iter().rposition(|(_, line)| cells(line).any(closes));
    let (mut plain_with_comma, mut bare, mut keys) = (None, 0, 0);
    for (index, (number, line)) in lines.iter().enumerate() {
        for (column, cell) in cells(line).enumerate() {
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
        return found(&lines[0].0);
    }
    // If only the cells with a comma are quoted, the file is CSV.
    plain_with_comma
        .filter(|_| (1..usize::MAX).contains(&bare))
        .and_then(found)
}

/// Returns a message if a line contains a Windows path, because TSV would read the path's
/// backslashes as escapes.
fn paths(lines: &[(usize, &[u8])]) -> Option<String> {
    let found = lines.iter().find(|(_, line)| has_path(line));
    found.map(|(number, _)| format!("line {number} {PATH}"))
}

/// The error message for a line that contains a Windows path.
pub const PATH: &str = "looks like a Windows path, whose backslashes TSV treats as escapes";

/// Returns whether a TSV line contains a Windows path.
pub fn has_path(line: &[u8]) -> bool {
    line.contains(&b'\\') && cells(line).any(is_path)
}

fn is_path(cell: &[u8]) -> bool {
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
    use super::*;

    fn guessed(name: &str, text: impl AsRef<[u8]>) -> Result<Rows, String> {
        let by_extension = crate::commands::kv::rows::format_by_extension(name);
        check_no_header(text.as_ref(), true)?;
        guess(by_extension, text.as_ref(), true)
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
            (b"Key\tValue\nA\t1", "a header"),
            (b"a\t1\rb\t2\r", "end with a bare \\r"),
            (
                b"a\t1\nb\tgr\xfc\xdfe",
                "line 2 is not UTF-8 text; specify the encoding, as in --encoding",
            ),
            (b"\xff\xfea\0\t\0", "--encoding utf-16,"),
            (b"a\0\t\0b\0", "--encoding utf-16,"),
            (b"\0a\0\t\0b", "--encoding utf-16be,"),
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
