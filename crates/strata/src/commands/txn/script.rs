//! Parses the operations that `strata txn` reads from stdin, one per line.

use crate::commands::kv::rows::from_hex;
use crate::text;
use bytes::Bytes;
use strata_client::Scan;

/// An error message quotes at most this many bytes of a word.
const QUOTED_BYTES_MAX: usize = 32;

/// One line of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Get(Bytes),
    Put(Bytes, Bytes),
    Delete(Bytes),
    Scan(Scan),
}

/// Parses a whole script.
///
/// # Errors
/// If the script has no operations, or if a line is invalid. For an invalid line, the message gives
/// the line number and the reason.
pub fn parse(input: &[u8], hex: bool) -> Result<Vec<Operation>, String> {
    let mut operations = Vec::new();
    for (number, line) in (1u64..).zip(input.split(|byte| *byte == b'\n')) {
        let line = line.trim_ascii();
        if !line.is_empty() && !line.starts_with(b"#") {
            let operation = parse_line(line, hex);
            operations.push(operation.map_err(|reason| format!("line {number}: {reason}"))?);
        }
    }
    if operations.is_empty() {
        return Err("stdin contains no operations: see `strata txn --help`".into());
    }
    Ok(operations)
}

fn parse_line(line: &[u8], hex: bool) -> Result<Operation, String> {
    let bytes = |name: &str, word: &[u8]| match hex {
        true => from_hex(name, &String::from_utf8_lossy(word)),
        false => text::unescape(word).map_err(|reason| format!("{name}: {reason}")),
    };
    let key = |word: &[u8]| match word {
        [] => Err("the key is empty".to_string()),
        _ => bytes("the key", word),
    };
    let usage = |form| {
        Err(format!(
            "expected `{form}`; quote words that contain spaces"
        ))
    };
    match words(line)?[..] {
        [b"get", word] => Ok(Operation::Get(key(word)?)),
        [b"get", ..] => usage("get KEY"),
        [b"put", word, value] => Ok(Operation::Put(key(word)?, bytes("the value", value)?)),
        [b"put", ..] => usage("put KEY VALUE"),
        [b"delete", word] => Ok(Operation::Delete(key(word)?)),
        [b"delete", ..] => usage("delete KEY"),
        [b"scan", ref rest @ ..] if rest.len() <= 3 => {
            let bound = |name, index| bytes(name, rest.get(index).copied().unwrap_or_default());
            let scan = Scan {
                start: bound("START", 0)?,
                end: bound("END", 1)?,
                limit: rest.get(2).copied().map(limit).transpose()?,
                ..Scan::default()
            };
            if !scan.end.is_empty() && scan.end < scan.start {
                return Err("END precedes START: swap them".into());
            }
            Ok(Operation::Scan(scan))
        }
        [b"scan", ..] => usage("scan [START [END [LIMIT]]]"),
        ref other => {
            let name = other.first().copied().unwrap_or_default();
            Err(format!(
                "unknown operation \"{}\": expected get, put, delete or scan",
                text::escape(&name[..name.len().min(QUOTED_BYTES_MAX)])
            ))
        }
    }
}

fn limit(word: &[u8]) -> Result<usize, String> {
    let number = String::from_utf8_lossy(word).parse();
    number.map_err(|_| "LIMIT is not a non-negative integer".into())
}

/// Splits a trimmed line at whitespace outside quotes, and removes the quotes.
fn words(mut rest: &[u8]) -> Result<Vec<&[u8]>, String> {
    let mut words = Vec::new();
    while !rest.is_empty() {
        let (word, after) = match rest.strip_prefix(b"\"") {
            Some(quoted) => {
                let end = quoted.iter().position(|byte| *byte == b'"');
                let end = end.ok_or("a quote is not closed")?;
                (&quoted[..end], &quoted[end + 1..])
            }
            None => {
                let ends = |byte: &u8| byte.is_ascii_whitespace() || *byte == b'"';
                rest.split_at(rest.iter().position(ends).unwrap_or(rest.len()))
            }
        };
        if after
            .first()
            .is_some_and(|byte| !byte.is_ascii_whitespace())
        {
            return Err("a quote within a word: write it as \\x22".into());
        }
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_accepts_quotes_escapes_comments_and_crlf() {
        let script =
            b"# setup\r\n\n put \"a b\"\t\"\"\r\nget \\x22#\ndelete k\nscan \"\" z 5\nscan";
        let scan = Scan {
            end: "z".into(),
            limit: Some(5),
            ..Scan::default()
        };
        let expected = [
            Operation::Put("a b".into(), "".into()),
            Operation::Get("\"#".into()),
            Operation::Delete("k".into()),
            Operation::Scan(scan),
            Operation::Scan(Scan::default()),
        ];
        assert_eq!(parse(script, false).unwrap(), expected);
        let put = Operation::Put("k".into(), Bytes::from_static(b"\0\xff"));
        assert_eq!(parse(b"put 6b 00ff", true).unwrap(), [put]);
    }

    #[test]
    fn invalid_line_is_reported_with_its_number_and_reason() {
        for (line, hex, reason) in [
            ("set k v", false, "unknown operation \"set\""),
            ("put k", false, "expected `put KEY VALUE`"),
            ("put k two words", false, "quote words"),
            ("get \"\"", false, "the key is empty"),
            ("put k \"v", false, "not closed"),
            ("put k {\"a\":1}", false, "a quote within a word"),
            ("put \"k\"v", false, "a quote within a word"),
            ("put k \\q", false, "not a valid escape"),
            ("put 6b v", true, "the value is not hexadecimal"),
            ("scan b a", false, "END precedes START"),
            ("scan a b -1", false, "LIMIT"),
            ("scan a b 1 2", false, "expected `scan"),
        ] {
            let error = parse(format!("get 6b\n\n{line}\n").as_bytes(), hex).unwrap_err();
            assert!(error.starts_with("line 3: "), "{error}");
            assert!(error.contains(reason), "{line}: {error}");
        }
        assert!(parse(b"# nothing\n", false).is_err());
    }
}
