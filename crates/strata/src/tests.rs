//! Fuzzes the parsers for arguments, import rows and transaction scripts.

use std::cell::RefCell;

use bytes::Bytes;
use clap::{CommandFactory, FromArgMatches, Parser};
use strata_mutator::run;

use crate::args::{Cli, Rows};
use crate::commands::kv::rows::{self, Row};
use crate::commands::txn::script::{self, Operation};
use crate::text;

/// A parser for one row format. The `bool` argument is true if the input is hexadecimal.
pub(crate) type Parse = fn(&[u8], bool) -> Result<Row, String>;

/// Parses a valid command line. Building the parser costs far more than a fuzz case, so it is reused.
pub(crate) fn parse_valid<'a>(words: impl IntoIterator<Item = &'a str>) -> Cli {
    thread_local!(static PARSER: RefCell<clap::Command> = RefCell::new(Cli::command()));
    let matches = PARSER.with_borrow_mut(|parser| parser.try_get_matches_from_mut(words));
    Cli::from_arg_matches(&matches.unwrap()).unwrap()
}

#[test]
fn fuzz_import_rows() {
    let corpus = [
        r#"{"key": "k", "value": "v", "ttl": 60}"#,
        r#"{"key": {"hex": "00ff"}, "value": {"hex": ""}}"#,
        r#"{"key": "", "value": "only JSON has empty keys"}"#,
        "key\tvalue\t60",
        "k\\x00\\t\\\\\tv\\n",
        "6b\t76",
    ];
    let (mut accepted, mut refused) = (0, 0);
    run("rows", 10_000, |mutator| {
        let line = mutator.pick(&corpus).as_bytes();
        let line = if mutator.one_in(6) {
            let other = mutator.pick(&corpus).as_bytes();
            mutator.splice(line, other)
        } else {
            mutator.bytes(line)
        };
        let row_formats: [(Rows, Parse); 2] =
            [(Rows::Json, rows::parse_json), (Rows::Tsv, rows::parse_tsv)];
        for (row_format, parse) in row_formats {
            for hex in [false, true] {
                match parse(&line, hex) {
                    Ok(row) => {
                        accepted += 1;
                        assert!(!row.key.is_empty() || row_format == Rows::Json);
                        let written = rows::write(&row, row_format, hex)
                            .expect("the format accepts any bytes");
                        let body = written.strip_suffix('\n').expect("a row ends its line");
                        assert_eq!(parse(body.as_bytes(), hex), Ok(row));
                    }
                    Err(reason) => {
                        refused += 1;
                        assert!(!reason.is_empty());
                    }
                }
            }
        }
        // Any row must round-trip, whatever bytes it contains.
        let row = Row {
            key: Bytes::from([&b"k"[..], &mutator.noise(20)].concat()),
            value: mutator.noise(20).into(),
            ttl_seconds: mutator.number(),
        };
        for (row_format, parse) in row_formats {
            let written =
                rows::write(&row, row_format, false).expect("the format accepts any bytes");
            let body = written.trim_end_matches('\n').as_bytes();
            assert_eq!(parse(body, false).as_ref(), Ok(&row), "{written:?}");
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            accepted > 2_000 && refused > 3_000,
            "{accepted} accepted, {refused} refused"
        );
    }
}

#[test]
fn fuzz_transaction_scripts() {
    let corpus = [
        "put k v\nget k\n",
        "# comment\nput \"a b\" \"\"\r\ndelete \\x00\\t\n",
        "scan 61 7a 10\nscan\nput 6b 00ff",
    ];
    let (mut accepted, mut refused) = (0, 0);
    run("scripts", 10_000, |mutator| {
        let input = mutator.pick(&corpus).as_bytes();
        let input = mutator.bytes(input);
        for hex in [false, true] {
            match script::parse(&input, hex) {
                Ok(operations) => {
                    accepted += 1;
                    assert!(!operations.is_empty());
                }
                Err(reason) => {
                    refused += 1;
                    assert!(reason.starts_with("line ") || reason.contains("no operations"));
                    assert!(!reason.contains(char::is_control), "{reason:?}");
                }
            }
        }
        // Anything that a scan prints can be used as input to a put.
        let key = [&b"k"[..], &mutator.noise(20)].concat();
        let value = mutator.noise(20);
        let quoted = |bytes| format!("\"{}\"", text::escape(bytes).replace('"', "\\x22"));
        let line = format!("put {} {}", quoted(&key), quoted(&value));
        let put = Operation::Put(key.into(), value.into(), None);
        assert_eq!(script::parse(line.as_bytes(), false).unwrap(), [put]);
    });
    if strata_mutator::is_whole_run() {
        assert!(
            accepted > 500 && refused > 3_000,
            "{accepted} accepted, {refused} refused"
        );
    }
}

#[test]
fn fuzz_hexadecimal_arguments() {
    run("hexadecimal", 20_000, |mutator| {
        let bytes = mutator.noise(12);
        let digits = hex::encode(&bytes);
        assert_eq!(text::parse(&digits, true).ok().as_deref(), Some(&bytes[..]));
        let damaged = mutator.damaged_text(&digits);
        if let Ok(read) = text::parse(&damaged, true) {
            assert_eq!(hex::encode(&read), damaged.to_lowercase());
        }
        assert!(!text::escape(&bytes).contains('\n'));
    });
}

/// A command line with corrupt arguments must either parse or be rejected with a message.
#[test]
fn fuzz_command_lines() {
    let lines: [&[&str]; 7] = [
        &["kv", "cas", "--hex", "6b", "--old", "00", "--new", "01"],
        &[
            "--endpoints",
            "127.0.0.1:2379,[::1]:2380",
            "--timeout",
            "2.5",
            "status",
        ],
        &[
            "node",
            "--id",
            "1",
            "--addr",
            "127.0.0.1:2379",
            "--data-dir",
            "d",
            "--initial-cluster",
            "1=127.0.0.1:2379,2=b:1",
            "--replicas",
            "3",
        ],
        &["up", "--nodes", "3", "--regions", "6", "--port", "2379"],
        &[
            "kv",
            "scan",
            "a",
            "b",
            "--limit",
            "10",
            "--reverse",
            "--format",
            "json",
        ],
        &["region", "transfer-leader", "2", "--to", "3"],
        &["region", "split", "2", "--key", "m", "--key", "p"],
    ];
    let (mut accepted, mut refused) = (0, 0);
    run("command lines", 1_500, |mutator| {
        let mut words: Vec<String> = mutator.pick(&lines).iter().map(|w| (*w).into()).collect();
        for _ in 0..1 + mutator.number() % 2 {
            let at = mutator.number() as usize % words.len();
            words[at] = match mutator.number() % 3 {
                0 => mutator.number().to_string(),
                _ => mutator.damaged_text(&words[at]),
            };
        }
        words.insert(0, "strata".to_owned());
        match Cli::try_parse_from(&words) {
            Ok(cli) => {
                accepted += 1;
                let timeout = cli.global.timeout;
                assert!(timeout > 0.0 && timeout <= 86_400.0, "{words:?}");
                // Building the client options from any accepted flags must not overflow.
                let options = crate::connect::options(&cli.global);
                assert!(
                    options.attempt_timeout <= options.operation_timeout,
                    "{words:?}"
                );
            }
            Err(error) => {
                refused += 1;
                assert!(!error.to_string().is_empty());
            }
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            accepted > 50 && refused > 200,
            "{accepted} accepted, {refused} refused"
        );
    }
}
