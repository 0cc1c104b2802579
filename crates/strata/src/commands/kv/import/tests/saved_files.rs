//! Tests headers, titles and joined files in CSV and TSV, and the ordinary files that their rules
//! must spare.

use super::{imported, notes_of};
use crate::args::Rows;
use crate::commands::kv::rows::{self, Row};
use crate::text;

/// Returns the rows without their line numbers, or the reason for a refusal.
fn read(name: &str, content: impl AsRef<[u8]>, flags: &str) -> Result<String, String> {
    let flags = Vec::from_iter(flags.split_whitespace());
    let rows = imported(name, content.as_ref(), &flags)?;
    let rows = rows.iter().map(|row| row.split_once(": ").unwrap().1);
    Ok(Vec::from_iter(rows).join(" "))
}

#[test]
fn headers_titles_and_marks_mean_the_same_in_csv_and_tsv() {
    for content in [
        "KEY|VALUE\na|1\nb|2\n\n",
        "key|value\na|1\nb|2",
        "Note|Value|Key\nx|1|a\n|2|b\n",
        "key|value|ttl\na|1\nb|2|\n",
        "Stock, 2026|\n|\n\nKey|Value\na|1\n|\nb|2\n",
        "Stock\nkey|value\na|1\nb|2\n",
        "\u{feff}key|value\na|1\n\u{feff}key|value\nb|2\n",
        "key|value\na|1\nKEY|VALUE\nb|2\n",
        "key|value|ttl\na|1|\n\u{feff}key|value|ttl\nb|2|\n",
        "#TYPE Item\nKey|Value\na|1\n\u{feff}#TYPE Item\nKey|Value\nb|2\n",
        "Stock|\nKey|Value\na|1\nStock|\nKey|Value\nb|2\n",
    ] {
        for (name, separator) in [("a.tsv", "\t"), ("-", "\t"), ("a.csv", ";"), ("-", ",")] {
            for line_end in ["\n", "\r\n", "\r"] {
                let content = content.replace(", ", " ").replace('|', separator);
                let content = content.replace('\n', line_end);
                let utf16 = format!("\u{feff}{content}");
                let utf16 = Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_be_bytes));
                for bytes in [content.as_bytes(), &utf16] {
                    let found = read(name, bytes, "");
                    assert_eq!(found.as_deref(), Ok("a=1/0 b=2/0"), "{name} {content:?}");
                }
            }
        }
    }
}

#[test]
fn joined_files_keep_no_marks_or_headers() {
    let (a, b) = (r#"{"key":"a","value":"1"}"#, r#"{"key":"b","value":"2"}"#);
    for (content, flags) in [
        ("a\t1\n\u{feff}b\t2\n", ""),
        ("\u{feff}a\t1\n\u{feff}b\t2\n", "--rows tsv"),
        ("\u{feff}a,1\n\u{feff}\"b\",2\n", "--columns 1,2"),
        ("id,name\na,1\n\u{feff}id,name\nb,2\n", "--columns id,name"),
        ("sep=,\nkey,value\na,1\nsep=,\nkey,value\nb,2\n", ""),
        (
            "key,value,ttl\na,1,\n\u{feff}\"key\",\"value\",\"ttl\"\nb,2,\n",
            "",
        ),
        (&format!("\u{feff}{a}\n\u{feff}{b}\n"), ""),
    ] {
        let found = read("-", content, flags);
        assert_eq!(found.as_deref(), Ok("a=1/0 b=2/0"), "{content:?}");
    }
    for second in ["value,key", "key,value,ttl", "key,value,"] {
        let found = read("-", format!("key,value\na,1\n{second}\n2,b\n"), "").unwrap();
        assert!(found.contains("a header with other columns"), "{found}");
    }
    let labels = read("-", "key,value\nvalue,Value\n", "");
    assert_eq!(labels.as_deref(), Ok("value=Value/0"));
    let titled = "May,\nkey,value\na,1\nJune,\nkey,value\nb,2\n";
    let refusal = read("-", titled, "").unwrap_err();
    assert!(refusal.contains("line 4 looks like the title"), "{refusal}");
}

#[test]
fn mark_across_the_end_of_the_head_is_skipped() {
    for length in 65_528..65_536 {
        let content = format!("a\t{}\n\u{feff}b\t2\n", "v".repeat(length));
        assert!(read("-", content, "").unwrap().ends_with("v/0 b=2/0"));
    }
}

#[test]
fn ambiguous_tsv_is_refused_and_its_advice_works() {
    for (content, cause, flags, expected) in [
        (
            "id\tname\np/ann\tAnn\n",
            "line 1 looks like a header",
            "--rows tsv --columns id,name",
            "p/ann=Ann/0",
        ),
        (
            "KEY\tVALUE\na\t1\n",
            "line 1 is a header, or a pair of an export",
            "--rows tsv --columns key,value",
            "a=1/0",
        ),
        (
            "value\tkey\nz\t1\n",
            "line 1 is a header, or a pair of an export",
            "--rows tsv",
            "value=key/0 z=1/0",
        ),
        (
            "Artikel\tPreis\n1001\t5\n",
            "line 1 looks like a header",
            "--rows tsv --columns Artikel,Preis",
            "1001=5/0",
        ),
        (
            "Stock\t\n\nID\tCity\tTTL\nA-1\tRome\t60\n",
            "line 3 looks like a header",
            "--rows tsv --columns ID,City,ttl",
            "A-1=Rome/60",
        ),
        (
            "Date\t2026\nKey\tValue\nA\t1\n",
            "line 2 looks like a header",
            "--rows tsv",
            "Date=2026/0 Key=Value/0 A=1/0",
        ),
        (
            "Price list\t\na\t1\n",
            "line 1 looks like a title",
            "--rows tsv",
            "Price list=/0 a=1/0",
        ),
        (
            "Stock\t\r\na\t1\r\n",
            "line 1 looks like a title",
            "--rows tsv",
            "Stock=/0 a=1/0",
        ),
        (
            "b\tBob\t7\na\tAnn\t3\n",
            "line 1 has a third column",
            "--rows tsv --columns 1,2",
            "b=Bob/0 a=Ann/0",
        ),
        (
            "a\tAnn\t\nb\tBob\t7\n",
            "line 2 has a third column",
            "--rows tsv",
            "a=Ann/0 b=Bob/7",
        ),
        (
            "a\tAnn\t3\r\n",
            "line 1 has a third column",
            "--rows tsv",
            "a=Ann/3",
        ),
        (
            "Key\tValue\na\t\"x, y\"\n",
            "line 2 appears to contain a quoted",
            "--columns key,value",
            "",
        ),
    ] {
        for name in ["a.tsv", "-"] {
            let refusal = read(name, content, "").unwrap_err();
            assert!(
                refusal.contains(cause) && refusal.contains(flags),
                "{refusal}"
            );
            if !expected.is_empty() {
                assert_eq!(read(name, content, flags).as_deref(), Ok(expected));
            }
        }
    }
}

#[test]
fn third_column_after_the_head_stops_an_unsorted_file() {
    let long = "v".repeat(70_000);
    let unsorted = read("-", format!("b\t1\na\t2\nc\t{long}\nd\t4\t60\n"), "").unwrap();
    assert!(unsorted.contains("v/0 it has a third column"));
    let sorted = read("-", format!("a\t1\nb\t2\nc\t{long}\nd\t4\t60\n"), "").unwrap();
    assert!(sorted.ends_with("v/0 d=4/60"));
}

#[test]
fn plain_two_columns_need_no_flags() {
    for content in [
        "name\tAlice\ncity\tParis\n",
        "name\tAlice\nage\t30\n",
        "id\tname",
        "key\tvalue",
        "key\tvalue\nkey-2\tx\n",
        "mode\tfast\nlimit\t10\ntimeout\t30\n",
        "motd\thello\naccount/1\t90\naccount/2\t110\n",
        "api_key\tsecret\napp\tshop\n",
        "my_key\tmy_value\nuser:1\talice\n",
        "second_key\tsecond_value\nfirst_key\tfirst_value\n",
        "key2\tvalue2\nkey1\tvalue1\n",
        "DEBUG\t\nAPP\tshop\n",
        "Bob Ray\t\nAnn Lee\t\n",
        "flag\t\nkey\tvalue\nmy_key\tbar\n",
        "hits\t3\ntotal\t5\n",
        "b\t\u{feff}\t\t\na\tx\0y\t\t\n",
        " \t\n",
    ] {
        let expected = content.lines().map(|line| {
            let cells = Vec::from_iter(line.split('\t').map(|cell| text::escape(cell.as_bytes())));
            format!("{}={}/0", cells[0], cells[1])
        });
        let expected = Vec::from_iter(expected).join(" ");
        assert_eq!(read("-", content, ""), Ok(expected), "{content:?}");
    }
    let hex = read("-", "ff\taa\n30\t31\n", "--hex");
    assert_eq!(hex.as_deref(), Ok(r"\xff=\xaa/0 0=1/0"));
}

#[test]
fn doubtful_row_is_never_imported_or_skipped_silently() {
    for (content, words) in [
        (
            "id\tcity\nann\tParis\n",
            "line 1, which looks like a header",
        ),
        (
            "key\tvalue\nlater\t1\n",
            "line 1, which looks like a header",
        ),
        (
            "key\tvalue\r\na\t1\r\nkey\tValue\r\n",
            "beginning with line 3",
        ),
        ("Stock\t\na\t1\n", "is line 1 a title"),
        ("a\t1\nTotal\t1\n", "line 2, which looks like a total"),
        ("p/ann\tAnn\t3\n", "1 row will expire"),
    ] {
        let notes = notes_of(content, &[]);
        assert!(notes.len() == 1 && notes[0].contains(words), "{notes:?}");
    }
    assert_eq!(notes_of("Key\tValue\tTTL\r\na\t1\t60\r\n", &[]), [""; 0]);
}

#[test]
fn exports_with_rows_like_headers_and_marks_are_imported_exactly() {
    let pairs = [
        (" ", "", 0),
        ("A", "", 0),
        ("KEY", "VALUE", 0),
        ("REDIS0011", "\0", 0),
        ("doc", "\nkey;value\na;1\r\n", 0),
        ("key", "value", 0),
        ("sep=", "", 0),
        ("value", "key", 60),
        ("\u{feff}", "", 0),
        ("\u{feff}key", "value", 3600),
    ];
    for (name, row_format) in [
        ("a.tsv", Rows::Tsv),
        ("a.csv", Rows::Csv),
        ("a.csv", Rows::Json),
    ] {
        // Each row comes first once, and the last export is empty.
        for first in 0..=pairs.len() {
            let (mut content, mut expected) = (rows::header(row_format).to_owned(), Vec::new());
            for &(key, value, ttl_seconds) in &pairs[first..] {
                let row = Row {
                    key: key.into(),
                    value: value.into(),
                    ttl_seconds,
                };
                content += &rows::write(&row, row_format, false).unwrap();
                let (key, value) = (text::escape(&row.key), text::escape(&row.value));
                expected.push(format!("{key}={value}/{ttl_seconds}"));
            }
            assert_eq!(
                read(name, &content, ""),
                Ok(expected.join(" ")),
                "{content:?}"
            );
        }
    }
}

#[test]
fn exports_with_cells_like_quoted_fields_are_imported_exactly() {
    let line = |key: &'static str, value: &'static str| {
        let row = Row {
            key: key.into(),
            value: value.into(),
            ttl_seconds: 0,
        };
        rows::write(&row, Rows::Tsv, false).unwrap()
    };
    let cells = ["a", "\"", "\"a", "a\"", "\"a\"", "\"a,b\"", "\"a\"\"b\""];
    for key in cells {
        for value in cells {
            let (first, expected) = (line(key, value), format!("{key}={value}/0"));
            assert_eq!(read("a.tsv", &first, ""), Ok(expected.clone()));
            for later in cells {
                let found = read("a.tsv", first.clone() + &line("z", later), "");
                assert_eq!(found, Ok(format!("{expected} z={later}/0")));
            }
        }
    }
    assert_eq!(line("k", "\"JSON text\""), "k\t\"JSON text\"\n");
}

#[test]
fn binary_files_are_called_binary() {
    let bolt = [&[0; 8][..], b"\x04\0\0\0\0\0\0\0\xed\xda\x0c\xed\x02\0\0\0"].concat();
    for (content, kind) in [
        (
            &b"REDIS0011\xfa\x09redis-ver\x057.2.4\xfa\x0aredis-bits\xc0@"[..],
            "binary Redis dump",
        ),
        (b"PK\x03\x04\x14\0\0\0\x08\0", "binary workbook"),
        (&bolt, "binary etcd snapshot"),
    ] {
        for flags in ["", "--rows tsv", "--encoding windows-1252"] {
            let refusal = read("a", content, flags).unwrap_err();
            assert!(refusal.contains(kind), "{refusal}");
        }
    }
    for content in [&b"SQLite format 3\0\x10\0"[..], b"\x89PNG\r\n\x1a\n\0\0"] {
        for flags in ["", "--columns 1,2", "--rows json"] {
            let refusal = read("a", content, flags).unwrap_err();
            assert!(refusal.contains("it is a binary file"), "{refusal}");
        }
    }
    let bytes = read("a", b"\xff\xfe\t\x01\n", "--rows tsv");
    assert_eq!(bytes.as_deref(), Ok(r"\xff\xfe=\x01/0"));
}

#[test]
fn negative_ttl_is_called_negative() {
    let found = read("-", "key,value,ttl\na,1,-1\n", "").unwrap();
    assert!(found.starts_with("the TTL is negative"), "{found}");
}
