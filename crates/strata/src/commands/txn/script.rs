//! Parses the operations that `strata txn` reads from stdin, one per line.

use crate::args::units;
use crate::commands::kv::rows::from_hex;
use crate::text;
use bytes::Bytes;
use std::time::Duration;
use strata_client::Scan;
use strata_client::txn::Add;
use strata_keys::text::unescape;

/// An error message quotes at most this many bytes of a word.
const QUOTED_BYTES_MAX: usize = 32;

/// One line of a script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Get(Bytes),
    /// A put, with its TTL if it has one.
    Put(Bytes, Bytes, Option<Duration>),
    Touch(Bytes, Duration),
    Add(Bytes, Add),
    Delete(Bytes),
    Scan(Scan),
    /// A condition for the transaction to commit: the key must have this value or, for `None`, must
    /// not exist.
    Check(Bytes, Option<Bytes>),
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
            let parsed = words(line).and_then(|words| operation(&words, hex));
            operations.push(parsed.map_err(|reason| format!("line {number}: {reason}"))?);
        }
    }
    if operations.is_empty() {
        return Err("stdin contains no operations: see `strata txn --help`".into());
    }
    Ok(operations)
}

fn operation(words: &[Vec<u8>], hex: bool) -> Result<Operation, String> {
    let bytes = |name: &str, word: &[u8]| match hex {
        true => from_hex(name, &String::from_utf8_lossy(word)),
        false => unescape(word, b"\"")
            .map(Bytes::from)
            .map_err(|reason| format!("{name}: {reason}")),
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
    match Vec::from_iter(words.iter().map(Vec::as_slice))[..] {
        [b"get", word] => Ok(Operation::Get(key(word)?)),
        [b"get", ..] => usage("get KEY"),
        [b"put", word, value, ref rest @ ..] if let Some([ttl]) = options(rest, ["ttl"]) => Ok(
            Operation::Put(key(word)?, bytes("the value", value)?, lasting(ttl)?),
        ),
        [b"put", ..] => usage("put KEY VALUE` or `put KEY VALUE ttl=TTL"),
        [b"touch", word, ttl] if let Some([ttl]) = options(&[ttl], ["ttl"]) => Ok(
            Operation::Touch(key(word)?, lasting(ttl)?.ok_or("the TTL is 0")?),
        ),
        [b"touch", ..] => usage("touch KEY ttl=TTL"),
        [b"add", word, by, ref rest @ ..]
            if let Some([min, max, ttl]) = options(rest, ["min", "max", "ttl"]) =>
        {
            let add = Add {
                by: integer("AMOUNT", by)?,
                min: min.map(|min| integer("min", min)).transpose()?,
                max: max.map(|max| integer("max", max)).transpose()?,
                ttl: lasting(ttl)?,
            };
            Ok(Operation::Add(key(word)?, add))
        }
        [b"add", ..] => usage("add KEY AMOUNT [min=N] [max=N] [ttl=TTL]"),
        [b"delete", word] => Ok(Operation::Delete(key(word)?)),
        [b"delete", ..] => usage("delete KEY"),
        [b"check", word, value] => Ok(Operation::Check(
            key(word)?,
            Some(bytes("the value", value)?),
        )),
        [b"check-absent", word] => Ok(Operation::Check(key(word)?, None)),
        [b"check" | b"check-absent", ..] => usage("check KEY VALUE` or `check-absent KEY"),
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
                "unknown operation \"{}\": expected get, put, delete, touch, add, scan, check or check-absent",
                text::escape(&name[..name.len().min(QUOTED_BYTES_MAX)])
            ))
        }
    }
}

/// Finds the value of each name among words of the form `NAME=VALUE`. Returns `None` if a word has
/// another form or name, or repeats a name.
fn options<'a, const N: usize>(
    words: &[&'a [u8]],
    names: [&str; N],
) -> Option<[Option<&'a [u8]>; N]> {
    let mut values = [None; N];
    for word in words {
        let value = |name: &str| word.strip_prefix(name.as_bytes())?.strip_prefix(b"=");
        let index = names.iter().position(|name| value(name).is_some())?;
        if values[index].is_some() {
            return None;
        }
        values[index] = value(names[index]);
    }
    Some(values)
}

fn lasting(ttl: Option<&[u8]>) -> Result<Option<Duration>, String> {
    let seconds = units::seconds(0..=u64::MAX)(&String::from_utf8_lossy(ttl.unwrap_or(b"0")));
    Ok(super::lasting(
        seconds.map_err(|reason| format!("ttl: {reason}"))?,
    ))
}

fn integer(name: &str, word: &[u8]) -> Result<i64, String> {
    let number = String::from_utf8_lossy(word).parse();
    number.map_err(|_| format!("{name} is not a 64-bit integer"))
}

fn limit(word: &[u8]) -> Result<usize, String> {
    let number = String::from_utf8_lossy(word).parse();
    number.map_err(|_| "LIMIT is not a non-negative integer".into())
}

/// Splits a trimmed line at whitespace outside quotes. Returns each word in escaped form, without its quotes.
fn words(mut rest: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    while !rest.is_empty() {
        let (word, after) = if let Some(end) = closing_apostrophe(rest) {
            (text::escape(&rest[1..end]).into_bytes(), &rest[end + 1..])
        } else if let Some(quoted) = rest.strip_prefix(b"\"") {
            let end = find_unescaped(quoted, |byte| byte == b'"').ok_or("a quote is not closed")?;
            (quoted[..end].to_vec(), &quoted[end + 1..])
        } else {
            let end = find_unescaped(rest, |byte| byte.is_ascii_whitespace() || byte == b'"');
            let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
            (word.to_vec(), after)
        };
        if after
            .first()
            .is_some_and(|byte| !byte.is_ascii_whitespace())
        {
            return Err(
                "a quote within a word: put the word in single quotes, or write \\\"".into(),
            );
        }
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Finds the end of a word in single quotes. Only an apostrophe at the end of a word closes it, so that
/// others stay text, as in `'90s` and `'it's'`.
fn closing_apostrophe(text: &[u8]) -> Option<usize> {
    let closes =
        |at: &usize| text[*at] == b'\'' && text.get(at + 1).is_none_or(u8::is_ascii_whitespace);
    text.starts_with(b"'")
        .then(|| (1..text.len()).find(closes))?
}

fn find_unescaped(text: &[u8], is_wanted: impl Fn(u8) -> bool) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|&byte| {
        let is_found = !is_escaped && is_wanted(byte);
        is_escaped = !is_escaped && byte == b'\\';
        is_found
    })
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
            Operation::Put("a b".into(), "".into(), None),
            Operation::Get("\"#".into()),
            Operation::Delete("k".into()),
            Operation::Scan(scan),
            Operation::Scan(Scan::default()),
        ];
        assert_eq!(parse(script, false).unwrap(), expected);
        let put = Operation::Put("k".into(), Bytes::from_static(b"\0\xff"), None);
        assert_eq!(parse(b"put 6b 00ff", true).unwrap(), [put]);
    }

    #[test]
    fn options_follow_the_value_in_any_order() {
        let script = b"put k ttl=1 ttl=1m\ntouch k ttl=90\nadd k -2 ttl=0 max=9 min=-1";
        let add = Add {
            min: Some(-1),
            max: Some(9),
            ..Add::by(-2)
        };
        let expected = [
            Operation::Put("k".into(), "ttl=1".into(), Some(Duration::from_secs(60))),
            Operation::Touch("k".into(), Duration::from_secs(90)),
            Operation::Add("k".into(), add),
        ];
        assert_eq!(parse(script, false).unwrap(), expected);
    }

    #[test]
    fn quotes_are_removed_and_apostrophes_are_kept() {
        for (word, meant) in [
            ("'fast'", "fast"),
            ("'very fast'", "very fast"),
            (r#"'{"a": "it's\né"}'"#, r#"{"a": "it's\né"}"#),
            (r#""{\"a\": 1}""#, r#"{"a": 1}"#),
            (r#""C:\\""#, r"C:\"),
            (r#""'kept'""#, "'kept'"),
            ("'90s", "'90s"),
            ("dogs'", "dogs'"),
            ("'", "'"),
            ("''x''", "'x'"),
            (r"'C:\dir'", r"C:\dir"),
            (r#""rock 'n' roll""#, "rock 'n' roll"),
        ] {
            let found = parse(format!("put k {word}\nput {word} v").as_bytes(), false);
            let expected = [("k", meant), (meant, "v")];
            assert_eq!(
                found.unwrap(),
                expected.map(|(key, value)| Operation::Put(key.into(), value.into(), None))
            );
        }
    }

    #[test]
    fn invalid_line_is_reported_with_its_number_and_reason() {
        for (line, hex, reason) in [
            ("set k v", false, "unknown operation \"set\""),
            ("put k", false, "expected `put KEY VALUE`"),
            ("put k two words", false, "quote words"),
            ("put 'tis dogs'", false, "expected `put KEY VALUE`"),
            ("put k v ttl=1 ttl=2", false, "`put KEY VALUE ttl=TTL`"),
            ("put k v ttl=soon", false, "ttl: expected a duration"),
            ("touch k 60", false, "`touch KEY ttl=TTL`"),
            ("touch k ttl=0", false, "the TTL is 0"),
            ("add k one", false, "AMOUNT is not"),
            ("add k 1 least=0", false, "`add KEY AMOUNT [min=N]"),
            ("check k", false, "`check KEY VALUE` or `check-absent KEY`"),
            ("check-absent k v", false, "`check-absent KEY`"),
            ("get \"\"", false, "the key is empty"),
            ("put '' v", false, "the key is empty"),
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
