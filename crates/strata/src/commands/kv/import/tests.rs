//! Tests importing files that were saved by other programs, and files that are corrupt.

mod other_stores;
mod saved_files;

use super::*;
use crate::args::{Command, KvArgs, KvCommand};
use crate::text;
use std::io::Cursor;

fn row(key: &'static str, value: usize) -> Row {
    Row {
        key: Bytes::from_static(key.as_bytes()),
        value: vec![b'v'; value].into(),
        ttl_seconds: 0,
    }
}

#[test]
fn import_batch_ends_at_a_duplicate_key_or_the_size_limit() {
    let mut batch = Batch::default();
    assert!(!batch.is_full_for(&row("a", 1)));
    batch.push(1, row("a", 1));
    assert!(batch.is_full_for(&row("a", 2)));
    assert!(!batch.is_full_for(&row("b", 2)));
    batch.push(2, row("b", BATCH_BYTES_MAX));
    assert!(batch.is_full_for(&row("c", 1)));
}

/// Returns the input, its reader, and whether it is hexadecimal.
fn open(name: &str, content: &[u8], args: &[&str]) -> Result<(Input, Records, bool), Failure> {
    let words = [&["strata", "kv", "import", name], args].concat();
    let command = crate::tests::parse_valid(words).command;
    let Command::Kv(KvArgs { hex, command, .. }) = command else {
        unreachable!("expected a kv command")
    };
    let KvCommand::Import(args) = command else {
        unreachable!("expected an import")
    };
    let from = Box::new(Cursor::new(content.to_vec()));
    let mut input = Input::new(name, from, None, args.encoding)?;
    let records = open_records(&mut input, &args, hex)?;
    Ok((input, records, hex))
}

/// Returns the warnings and notes that follow the import of a table.
fn notes_of(content: &str, args: &[&str]) -> Vec<String> {
    let opened = open("-", content.as_bytes(), args).map_err(message);
    let (mut input, Records::Table(mut table), hex) = opened.unwrap() else {
        unreachable!("expected a table")
    };
    while table
        .next(&mut input, hex)
        .map_err(message)
        .unwrap()
        .is_some()
    {}
    table.notes("-")
}

/// Returns each row of a file, formatted as `line: key=value/ttl` or as an error message. Each
/// valid row is paired with the input position just after it.
fn rows_of(
    name: &str,
    content: &[u8],
    args: &[&str],
    upto: &Position,
) -> Result<Vec<(String, Option<Position>)>, Failure> {
    let (mut input, mut records, hex) = open(name, content, args)?;
    if *upto != Position::default() {
        input.skip_to(upto)?;
    }
    let mut found = Vec::new();
    let mut is_bad = false;
    while let Some((line, row)) = records.next(&mut input, hex)?.filter(|_| !is_bad) {
        is_bad = row.is_err();
        let text = match row {
            Ok(row) => format!(
                "{line}: {}={}/{}",
                text::escape(&row.key),
                text::escape(&row.value),
                row.ttl_seconds
            ),
            Err(reason) => format!("{line}: {reason}"),
        };
        found.push((text, (!is_bad).then(|| input.position())));
    }
    Ok(found)
}

fn message(failure: Failure) -> String {
    match failure {
        Failure::No(message) | Failure::CommandLine(message) | Failure::Error(message) => message,
        Failure::Silent(code) => format!("{code:?}"),
    }
}

fn imported(name: &str, content: &[u8], args: &[&str]) -> Result<Vec<String>, String> {
    let rows = rows_of(name, content, args, &Position::default()).map_err(message)?;
    // Resuming after any row must yield exactly the remaining rows.
    for (index, (_, upto)) in rows.iter().enumerate() {
        let Some(upto) = upto else { continue };
        let rest = rows_of(name, content, args, upto).map_err(message)?;
        assert_eq!(rest, rows[index + 1..], "{name} {args:?} after row {index}");
    }
    Ok(rows.into_iter().map(|(row, _)| row).collect())
}

#[test]
fn common_file_formats_and_encodings_are_imported() {
    let ab = ["1: a=1/0", "2: b=2/0"];
    let utf16 = |text: &str, mark: bool| -> Vec<u8> {
        let mark = mark.then_some(0xfeff);
        let units = mark.into_iter().chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    };
    /// File name, content, flags and expected rows.
    type Case<'a> = (&'a str, &'a [u8], &'a [&'a str], &'a [&'a str]);
    let tests: &[Case<'_>] = &[
        ("a.tsv", b"a\t1\nb\t2", &[], &ab),
        ("a.tsv", b"\xef\xbb\xbfa\t1\r\nb\t2\r\n", &[], &ab),
        (
            "a.tsv",
            b"\xef\xbb\xbfa\t1\n",
            &["--rows", "tsv"],
            &["1: a=1/0"],
        ),
        (
            "a.tsv",
            b"a\t1\t3600\n\n  \nb\t2\t\n",
            &["--rows", "tsv"],
            &["1: a=1/3600", "4: b=2/0"],
        ),
        ("a.tsv", &utf16("a\t1\nb\t2", true), &[], &ab),
        (
            "a.tsv",
            &utf16("a\t1\nb\t2", true),
            &["--encoding", "utf-16"],
            &ab,
        ),
        (
            "a.jsonl",
            b"\xef\xbb\xbf{\"key\":\"a\",\"value\":\"1\"}\n",
            &[],
            &["1: a=1/0"],
        ),
        (
            "a.json",
            b"[\n {\"key\":\"a\",\"value\":\"1\"},\n{\"key\":\"b\",\n\"value\":\"}\\\"\"}\n]\n",
            &[],
            &["2: a=1/0", "3: b=}\"/0"],
        ),
        (
            "a.json",
            b"[{\"key\":\"a\",\"value\":\"1\",\"ttl\":null},{\"key\":\"b\",\"value\":\"2\"}]",
            &[],
            &["1: a=1/0", "1: b=2/0"],
        ),
        (
            "a.json",
            &utf16("{\"key\":\"a\",\"value\":\"1\"}", true),
            &[],
            &["1: a=1/0"],
        ),
        ("a", b"{a}\t1\n", &[], &["1: {a}=1/0"]),
        (
            "a.csv",
            b"key,value\r\na,1\r\nb,2\r\n",
            &[],
            &["2: a=1/0", "3: b=2/0"],
        ),
        (
            "a.csv",
            b"\xef\xbb\xbfttl;value;key\r\n60;1;a\r\n;;\r\n\r\n;2;b",
            &[],
            &["2: a=1/60", "5: b=2/0"],
        ),
        (
            "a.csv",
            b"id,name\n1,\"one, two\nthree \"\"four\"\"\"\n2,C:\\new\n",
            &["--columns", "id,name"],
            &["2: 1=one, two\\x0athree \"four\"/0", "4: 2=C:\\\\new/0"],
        ),
        (
            "a",
            b"x|a|1\n",
            &["--rows", "csv", "--columns", "2,3"],
            &["1: a=1/0"],
        ),
        (
            "a.csv",
            b"key,value\na,gr\xfcn\n",
            &["--encoding", "windows-1252"],
            &["2: a=gr\u{fc}n/0"],
        ),
        (
            "a.csv",
            &utf16("key\tvalue\na\t1\n", true),
            &[],
            &["2: a=1/0"],
        ),
        (
            "a.csv",
            b"key,value\n61,ff\n",
            &["--hex"],
            &["2: a=\\xff/0"],
        ),
    ];
    for (name, content, args, expected) in tests {
        let rows = imported(name, content, args);
        let text = String::from_utf8_lossy(content);
        assert_eq!(rows.unwrap(), *expected, "{text:?} {args:?}");
    }
}

#[test]
fn advice_about_a_header_keeps_the_escapes_decoded() {
    let content = b"id\tname\nbanner\tone\\ntwo\ndir\tC:\\\\data\n";
    for name in ["a.tsv", "a.txt", "-"] {
        let refusal = imported(name, content, &[]).unwrap_err();
        let advice = refusal.split_once("use ").unwrap().1;
        let flags = Vec::from_iter(advice.split(' ').take_while(|word| *word != "if"));
        assert_eq!(
            imported(name, content, &flags).unwrap(),
            [r"2: banner=one\x0atwo/0", r"3: dir=C:\\data/0"]
        );
    }
}

#[test]
fn advice_about_other_columns_keeps_the_escapes_decoded() {
    let warning = notes_of("id\tname\n", &["--rows", "tsv"]).remove(0);
    let too_wide = rows::parse_tsv(b"id\tname\tcity\tage", false).unwrap_err();
    for advice in [warning, too_wide] {
        let words = advice.split_once("use ").unwrap().1.split(' ');
        let mut flags = Vec::from_iter(words.take(3));
        flags.push("id,name");
        for name in ["a.tsv", "a.txt", "-"] {
            let rows = imported(name, b"id\tname\n1\tone\\ntwo\n", &flags);
            assert_eq!(rows.unwrap(), [r"2: 1=one\x0atwo/0"], "{advice}");
        }
    }
}

#[test]
fn export_that_begins_like_a_header_is_imported() {
    let rows = imported("a.tsv", b"key\tvalue\nlater\t1\n", &[]);
    assert_eq!(rows.unwrap(), ["1: key=value/0", "2: later=1/0"]);
}

#[test]
fn tsv_of_databases_is_decoded_or_refused() {
    let read = |content: &str, flags: &str| {
        let flags = Vec::from_iter(flags.split_whitespace());
        imported("a.tsv", content.as_bytes(), &flags)
            .map_or_else(|reason| reason, |rows| rows.join("|"))
    };
    let postgres = "note\tname\tid\n\\N\t\\b\\f\\v\\r\\\\N\\\\b\t\"1\"\n\\.\n";
    assert_eq!(
        read(postgres, "--dialect postgres --columns id,name"),
        r#"2: "1"=\x08\x0c\x0b\x0d\\N\\b/0"#
    );
    let mysql = "a\t1\\\t2\\\n3\\01\r\nb\t\\\\\nc\t\t\\N\n";
    assert_eq!(
        read(mysql, "--dialect mysql"),
        r"1: a=1\x092\x0a3\x001\x0d/0|3: b=\\/0|4: c=/0"
    );
    assert_eq!(
        read("\u{feff}V\tk\tt\r\n1\ta\t9\r\n", "--columns k,v,t"),
        "2: a=1/9"
    );
    for (content, flags, words) in [
        (postgres, "--columns id,name", "--dialect decodes"),
        (
            postgres,
            "--dialect postgres --columns id,note",
            "2: the key or value is NULL",
        ),
        (postgres, "--columns id,title", "one column named \"title\""),
        (mysql, "", "--dialect decodes"),
        (
            "x\\\ty\ta\t1",
            "--columns 2,3",
            "1: a column ends with a backslash",
        ),
        (
            "k\tv\na\t1\t2",
            "--columns k,v",
            "2: it has 3 columns, but the first row has 2",
        ),
        ("a\t1", "--columns 1,3", "the value is expected in column 3"),
        ("a\t1", "--dialect mysql --rows csv", "only to TSV"),
    ] {
        let found = read(content, flags);
        assert!(found.contains(words), "{found}");
    }
}

#[test]
fn bad_input_malformed_import_file_is_rejected_with_a_reason() {
    // The file `late` has its first invalid UTF-8 byte after the first 64 KiB, so format detection
    // does not see that byte.
    let long = [b"a\t", &[b'1'; 8000][..], b"\n"].concat();
    let late = [&long.repeat(10)[..], b"gr\xfcn\t1\n"].concat();
    for (name, content, args, words) in [
        ("a.tsv", &late[..], &[][..], "11: it is not UTF-8 text"),
        (
            "a.csv",
            b"key,value\na, \"Berlin\"\n",
            &[],
            "2: a space precedes a quote",
        ),
        (
            "a.json",
            b"[{\"key\":\"a\",\"value\":\"1\"}",
            &[],
            "1: the array of rows is not closed",
        ),
        ("a.json", b"[] {}", &[], "1: unexpected data after"),
        ("a.json", b"{\"key\":\"a\"\n", &[], "1: not a JSON object"),
        ("a.json", b"key", &[], "1: not a JSON object"),
        (
            "a.csv",
            b"key,value\na\n",
            &[],
            "2: it has 1 column, but the value is expected in column 2",
        ),
        (
            "a.csv",
            b"key,value\ngreeting,Hello, world\n",
            &[],
            "2: it has 3 columns, but the first row has 2",
        ),
        (
            "a.csv",
            b"key,value\na,\"one\nb,\"two\"\nc,3\n",
            &[],
            "2: unexpected text after a closing quote",
        ),
        (
            "a.csv",
            b"key,value\na,\"Hello wor",
            &[],
            "2: a quote that opens here",
        ),
        (
            "a.csv",
            b"key,value\n5\" pipe,\"x\nb,2\n",
            &[],
            "2: a quote that opens here",
        ),
        (
            "a.csv",
            b"key,value\na,\"1\nb,2\n",
            &[],
            "2: a quote that opens here is never closed",
        ),
        (
            "a.csv",
            b"key,value,ttl\na,1,soon\n",
            &[],
            "2: the TTL is not a whole number",
        ),
    ] {
        let rows = imported(name, content, args).unwrap();
        let last = rows.last().unwrap();
        assert!(last.starts_with(words), "{last}");
    }
    for (name, content, args, words) in [
        ("a.csv", &b"id,name\n1,2\n"[..], &[][..], "--columns"),
        ("a.csv", b"key,value\na,gr\xfcn\n", &[], "--encoding"),
        (
            "a.csv",
            b"key,value\na,\x81\n",
            &["--encoding", "shift_jis"],
            "not valid Shift_JIS text",
        ),
        ("a.tsv", b"a\t1", &["--separator", ","], "--rows csv"),
    ] {
        let refused = imported(name, content, args).unwrap_err();
        assert!(refused.contains(words), "{refused}");
    }
}

#[test]
fn resume_skips_imported_rows_only_if_they_are_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows.tsv");
    let name = path.to_str().unwrap();
    let content = b"a\t1\r\n\nb\t2";
    let rows = rows_of(name, content, &[], &Position::default())
        .map_err(message)
        .unwrap();
    let written = Written {
        keyspace: Some("shop".to_owned()),
        is_txn: true,
        rows: 1,
        upto: rows[0].1.clone().unwrap(),
    };
    let checkpoint = Checkpoint::beside(name).unwrap();
    assert_eq!(checkpoint.read().unwrap(), Written::default());
    checkpoint.write(&written).unwrap();
    assert_eq!(checkpoint.read().unwrap(), written);
    // Also test the checkpoint format of version 0.1.0, which has no byte offset.
    let saved = std::fs::read_to_string(format!("{name}.strata-import")).unwrap();
    let crc32 = written.upto.crc32;
    assert!(saved.contains(&format!("\"crc32\":{crc32}")), "{saved}");
    let older = format!("{{\"lines\": 1, \"rows\": 1, \"crc32\": {crc32}}}");
    std::fs::write(format!("{name}.strata-import"), older).unwrap();
    let older = checkpoint.read().unwrap();
    assert_eq!(older.keyspace, None);
    for saved in [&written, &older] {
        let rest = rows_of(name, content, &[], &saved.upto)
            .map_err(message)
            .unwrap();
        assert_eq!(rest, rows[1..]);
        for changed in [&b"x\t1\r\n\nb\t2"[..], b"a\t1"] {
            assert!(
                rows_of(name, changed, &[], &saved.upto).is_err(),
                "{changed:?}"
            );
        }
    }
    checkpoint.remove().unwrap();
    checkpoint.remove().unwrap();
}

/// A corrupt file in any format must yield rows or an error, and must be resumable after every
/// valid row.
#[test]
fn fuzz_import_files() {
    let corpus: [(&str, &[u8], &[&str]); 9] = [
        (
            "a",
            b"a\t1\\\n2\t\\N\nb\\0\t\\\t\n",
            &["--dialect", "mysql"],
        ),
        (
            "a",
            b"v\tk\n\\f\ta\n\\.\n",
            &["--dialect", "postgres", "--columns", "k,v"],
        ),
        ("a.tsv", b"a\t1\t60\nb\\x00\t\"2\"\n", &[]),
        (
            "a",
            b"Stock\t\r\nKey\tValue\r\na\t1\r\n\xef\xbb\xbfKey\tValue\r\n",
            &[],
        ),
        ("a", b"\xef\xbb\xbfa\t1\n{b}\t2", &["--rows", "tsv"]),
        (
            "a.json",
            b"[{\"key\":\"a\",\"value\":{\"hex\":\"00\"}}, {\"key\":\"b\"}]",
            &[],
        ),
        (
            "a.csv",
            b"sep=;\r\nkey;value;ttl\r\na;\"1\r\n\"\"2\"\"\";60\r\n",
            &[],
        ),
        ("a.csv", b"a,1\nb,2\n\"c\",\n", &["--columns", "1,2"]),
        (
            "a",
            b"\xff\xfek\0e\0y\0,\0v\0a\0l\0u\0e\0\n\0a\0,\0\x31\0",
            &["--encoding", "utf-16"],
        ),
    ];
    let (mut accepted, mut refused) = (0, 0);
    strata_mutator::run("files of rows", 5_000, |mutator| {
        let (name, content, args) = *mutator.pick(&corpus);
        let content = match mutator.one_in(8) {
            true => mutator.splice(content, corpus[0].1),
            false => mutator.bytes(content),
        };
        match imported(name, &content, args) {
            Ok(_) => accepted += 1,
            Err(reason) => {
                refused += 1;
                assert!(!reason.is_empty());
            }
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            accepted > 500 && refused > 500,
            "{accepted} accepted, {refused} refused"
        );
    }
}

/// A reader for which every second read is interrupted by a signal.
struct Interrupted {
    from: Cursor<Vec<u8>>,
    is_next: bool,
}

impl std::io::Read for Interrupted {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        self.is_next = !self.is_next;
        match self.is_next {
            true => Err(std::io::ErrorKind::Interrupted.into()),
            false => self.from.read(out),
        }
    }
}

#[test]
fn interrupted_reads_neither_lose_nor_repeat_data() {
    let text: String = (0..200_000).map(|n| format!("key-{n}\t{n}\n")).collect();
    for encoding in [None, Some(encoding_rs::WINDOWS_1252)] {
        let from = Interrupted {
            from: Cursor::new(text.clone().into_bytes()),
            is_next: false,
        };
        let input = Input::new("rows.tsv", Box::new(from), None, encoding);
        let mut input = input.map_err(message).unwrap();
        let mut read = Vec::new();
        loop {
            let buffered = input.fill().map_err(message).unwrap().to_vec();
            if buffered.is_empty() {
                break;
            }
            input.take(buffered.len());
            read.extend(buffered);
        }
        let is_whole = read == text.as_bytes();
        assert!(is_whole, "{} of {} bytes", read.len(), text.len());
    }
}
