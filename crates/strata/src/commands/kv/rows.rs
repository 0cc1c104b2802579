//! The rows of `strata kv import` and `export`. Each row is a key with its value and TTL.
//!
//! If a format accepts a row, it preserves the row's bytes exactly, with or without `--hex`.

use crate::args::Rows;
use crate::output;
use crate::text::{self, Json};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::Path;

/// A key-value pair with its TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub key: Bytes,
    pub value: Bytes,
    /// Time to live in seconds, or 0 for no expiry.
    pub ttl_seconds: u64,
}

/// The result of reading one row: the number of its first line, and the row or the reason why it is
/// invalid.
pub type Found = (u64, Result<Row, String>);

/// Returns the format that a file's extension implies.
pub fn format_by_extension(file: &str) -> Option<Rows> {
    let extension = Path::new(file).extension()?.to_str()?.to_ascii_lowercase();
    match extension.as_str() {
        "json" | "jsonl" | "ndjson" => Some(Rows::Json),
        "tsv" => Some(Rows::Tsv),
        "csv" => Some(Rows::Csv),
        _ => None,
    }
}

/// Parses a row from a JSON object.
///
/// # Errors
/// A short reason why the row is invalid.
pub fn parse_json(line: &[u8], hex: bool) -> Result<Row, String> {
    let row: Value =
        serde_json::from_slice(line).map_err(|error| format!("not a JSON object ({error})"))?;
    let Value::Object(fields) = row else {
        return Err("not a JSON object".into());
    };
    let (mut key, mut value, mut ttl_seconds) = (None, None, 0);
    for (name, field) in &fields {
        match name.as_str() {
            "key" => key = Some(json_bytes(name, field, hex)?),
            "value" if !hex && is_document(field) => value = value_text(line),
            "value" => value = Some(json_bytes(name, field, hex)?),
            "ttl" => {
                let word = field
                    .as_str()
                    .map_or_else(|| field.to_string(), str::to_owned);
                ttl_seconds = ttl_from_cell(word.as_bytes())?;
            }
            _ => {
                return Err(format!(
                    "unknown field {name:?}: a row has key, value and ttl; exports of Redis, etcd and Consul need --dialect"
                ));
            }
        }
    }
    Ok(Row {
        key: key.ok_or("it has no key")?,
        value: value.ok_or("it has no value")?,
        ttl_seconds,
    })
}

/// Returns whether a field is a number, a boolean, an array, or an object other than `{"hex": ...}`.
fn is_document(field: &Value) -> bool {
    match field {
        Value::Object(parts) => parts.len() != 1 || !parts.contains_key("hex"),
        other => !other.is_string() && !other.is_null(),
    }
}

/// Returns the text of the field `value` in a valid JSON object. Serializing the parsed field
/// instead would reorder its keys and round its numbers.
fn value_text(line: &[u8]) -> Option<Bytes> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(line).ok()?;
    Some(fields.get("value")?.get().to_owned().into())
}

fn json_bytes(name: &str, field: &Value, hex: bool) -> Result<Bytes, String> {
    let digits = match field {
        Value::String(text) if hex => Some(text.as_str()),
        Value::String(text) => return Ok(text.clone().into_bytes().into()),
        Value::Object(parts) if parts.len() == 1 => parts.get("hex").and_then(Value::as_str),
        _ => None,
    };
    match digits {
        Some(digits) => from_hex(name, digits),
        None => Err(format!(
            "{name} is neither a string nor {{\"hex\": \"...\"}}"
        )),
    }
}

/// Decodes hexadecimal digits.
///
/// # Errors
/// A message that `name` is not hexadecimal.
pub fn from_hex(name: &str, digits: &str) -> Result<Bytes, String> {
    text::parse(digits, true)
        .map_err(|_| format!("{name} is not hexadecimal: expected two digits 0-9 a-f per byte"))
}

/// Parses a TTL in seconds. An empty cell or `null` means no expiry.
///
/// # Errors
/// If the cell is negative, or not a whole number.
fn ttl_from_cell(cell: &[u8]) -> Result<u64, String> {
    let word = cell.trim_ascii();
    if word.is_empty() || word.eq_ignore_ascii_case(b"null") {
        return Ok(0);
    }
    let text = std::str::from_utf8(word).unwrap_or_default();
    // Accept a number such as `3600.0`. Some programs write a column's integers as floating point
    // if the column has empty cells.
    let whole = |number: &f64| number.fract() == 0.0 && (0.0..9e15).contains(number);
    let rounded = || text.parse().ok().filter(whole).map(|number| number as u64);
    let seconds: Option<u64> = text.parse().ok().or_else(rounded);
    seconds.ok_or_else(|| match word.starts_with(b"-") {
        true => {
            "the TTL is negative; for no expiry, omit it, write 0, or use --dialect redis".into()
        }
        false => "the TTL is not a whole number of seconds".into(),
    })
}

/// Parses a row from a TSV line.
///
/// # Errors
/// A short reason why the row is invalid.
pub fn parse_tsv(line: &[u8], hex: bool) -> Result<Row, String> {
    let cells = Vec::from_iter(line.split(|byte| *byte == b'\t'));
    parse_cells(&cells, Rows::Tsv, hex)
}

/// Decodes the cells of a CSV or TSV row: a key, a value and an optional TTL.
///
/// # Errors
/// A short reason why the row is invalid.
pub fn parse_cells(cells: &[&[u8]], row_format: Rows, hex: bool) -> Result<Row, String> {
    if !matches!(cells.len(), 2 | 3) {
        return Err(format!(
            "{}: expected a key, a value and an optional TTL in seconds, separated by tabs; another separator needs --rows csv; to select columns, use --rows tsv --columns",
            output::count(cells.len() as u64, "column")
        ));
    }
    if cells[0].is_empty() {
        return Err("the key is empty; if this is intended, write the row as JSON".into());
    }
    let bytes = |name: &str, cell: &[u8]| match row_format {
        _ if hex => from_hex(name, &String::from_utf8_lossy(cell)),
        Rows::Tsv => text::unescape(cell).map_err(|reason| format!("{name}: {reason}")),
        _ if str::from_utf8(cell).is_ok() => Ok(Bytes::copy_from_slice(cell)),
        _ => Err(format!(
            "{name} is not UTF-8 text; specify the file's --encoding"
        )),
    };
    Ok(Row {
        key: bytes("the key", cells[0])?,
        value: bytes("the value", cells[1])?,
        ttl_seconds: cells.get(2).map_or(Ok(0), |cell| ttl_from_cell(cell))?,
    })
}

/// Returns whether the first two cells of a TSV row make it a header even in a file that otherwise
/// looks exported. The exact pair `key`, `value` does not, because many people store it as a trial.
pub fn is_never_exported(key: &[u8], value: &[u8]) -> bool {
    let is = |cell: &[u8], name: &[u8]| cell.trim_ascii().eq_ignore_ascii_case(name);
    (is(key, b"key") && is(value, b"value") || is(key, b"value") && is(value, b"key"))
        && (key, value) != (b"key", b"value")
}

/// Returns the format's header line, or an empty string if it has none.
pub fn header(row_format: Rows) -> &'static str {
    match row_format {
        Rows::Json | Rows::Tsv => "",
        Rows::Csv => "key,value,ttl\n",
    }
}

/// Formats a row, including its line ending.
///
/// # Errors
/// If the format cannot represent the row.
pub fn write(row: &Row, row_format: Rows, hex: bool) -> Result<String, String> {
    if row.key.is_empty() && row_format != Rows::Json {
        return Err(
            "the data contains an empty key, which only JSON can represent: export as JSON".into(),
        );
    }
    match row_format {
        Rows::Json => {
            #[derive(Serialize)]
            struct Line<'a> {
                key: Json<'a>,
                #[serde(skip_serializing_if = "Option::is_none")]
                ttl: Option<NonZeroU64>,
                value: Json<'a>,
            }
            let line = Line {
                key: Json::new(&row.key, hex),
                ttl: NonZeroU64::new(row.ttl_seconds),
                value: Json::new(&row.value, hex),
            };
            Ok(serde_json::to_string(&line).expect("a row is valid JSON") + "\n")
        }
        Rows::Tsv => {
            let (mut key, mut value) = (text::show(&row.key, hex), text::show(&row.value, hex));
            // An import skips a header, and a byte-order mark at the start of a row. It refuses a
            // file whose cells seem to be quoted as in CSV. An escape keeps a row from being mistaken
            // for any of these.
            if key.starts_with(['\u{feff}', '"'])
                || is_never_exported(key.as_bytes(), value.as_bytes())
            {
                escape_first(&mut key);
            }
            if may_be_quoted_field(&value) {
                escape_first(&mut value);
            }
            Ok(match row.ttl_seconds {
                0 => format!("{key}\t{value}\n"),
                seconds => format!("{key}\t{value}\t{seconds}\n"),
            })
        }
        Rows::Csv => write_csv(row, hex),
    }
}

/// Returns whether a value begins with a quote, unless it is a simple JSON string, which CSV would
/// not have quoted.
fn may_be_quoted_field(value: &str) -> bool {
    value.strip_prefix('"').is_some_and(|rest| {
        rest.strip_suffix('"')
            .is_none_or(|inner| inner.contains(['"', ',']))
    })
}

fn escape_first(cell: &mut String) {
    let first = cell.remove(0).to_string();
    let escapes = first.bytes().map(|byte| format!("\\x{byte:02x}"));
    cell.insert_str(0, &String::from_iter(escapes));
}

/// Returns whether a spreadsheet would evaluate this CSV cell as a formula. A signed number is not
/// a formula.
pub fn is_formula(cell: &[u8]) -> bool {
    let is_number = |text: &str| {
        text.ends_with(|last: char| last.is_ascii_digit()) && text.parse::<f64>().is_ok()
    };
    matches!(
        cell.first(),
        Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r')
    ) && !std::str::from_utf8(cell).is_ok_and(is_number)
}

fn write_csv(row: &Row, hex: bool) -> Result<String, String> {
    let cell = |bytes: &Bytes| match (hex, std::str::from_utf8(bytes)) {
        (true, _) => Ok(hex::encode(bytes)),
        (false, Ok(text)) => Ok(text.to_owned()),
        (false, Err(_)) => Err(format!(
            "{} contains binary data, which CSV cannot represent: export with --hex, or as TSV or JSON",
            text::escape(&row.key)
        )),
    };
    let ttl = match row.ttl_seconds {
        0 => String::new(),
        seconds => seconds.to_string(),
    };
    let cells = [cell(&row.key)?, cell(&row.value)?, ttl];
    let capacity = cells.iter().map(String::len).sum::<usize>() + 16;
    let mut writer = csv::WriterBuilder::new()
        .buffer_capacity(capacity)
        .from_writer(Vec::new());
    writer.write_record(&cells).expect("memory is writable");
    let line = writer.into_inner().expect("memory is writable");
    Ok(String::from_utf8_lossy_owned(line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Parse;

    #[test]
    fn rows_round_trip_through_json_and_tsv() {
        let every_byte: Vec<u8> = (0..=255).collect();
        let values: [&[u8]; 5] = [
            b"",
            b"plain",
            "grüße\u{85}".as_bytes(),
            b"\t\n\\x41",
            &every_byte,
        ];
        let tests: [(Rows, Parse); 2] = [(Rows::Json, parse_json), (Rows::Tsv, parse_tsv)];
        for (row_format, parse) in tests {
            for hex in [false, true] {
                for value in values {
                    for ttl_seconds in [0, 60] {
                        let row = Row {
                            key: Bytes::from([b"k", value].concat()),
                            value: Bytes::copy_from_slice(value),
                            ttl_seconds,
                        };
                        let line = write(&row, row_format, hex).unwrap();
                        let body = line.strip_suffix('\n').unwrap();
                        assert!(!body.contains('\n'), "{body:?}");
                        assert_eq!(parse(body.as_bytes(), hex), Ok(row), "{body:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn json_document_is_stored_verbatim() {
        for document in [
            r#"{"z": 1.10, "value": "},"}"#,
            "[123456789012345678901234]",
            "90.10",
            "true",
            "{}",
        ] {
            let line = format!(r#" {{"ttl":5,"value" : {document} , "key":"value"}}"#);
            assert_eq!(parse_json(line.as_bytes(), false).unwrap().value, document);
            assert!(parse_json(line.as_bytes(), true).is_err());
        }
    }

    #[test]
    fn key_that_starts_with_a_byte_order_mark_is_escaped() {
        let row = Row {
            key: "\u{feff}k".into(),
            value: "\u{feff}".into(),
            ttl_seconds: 0,
        };
        let line = write(&row, Rows::Tsv, false).unwrap();
        assert_eq!(line, "\\xef\\xbb\\xbfk\t\u{feff}\n");
        assert_eq!(parse_tsv(line.trim_end().as_bytes(), false), Ok(row));
    }

    #[test]
    fn csv_is_written_with_quotes_where_they_are_needed() {
        let row = |key: &'static [u8], value: &'static [u8], ttl_seconds| Row {
            key: Bytes::from_static(key),
            value: Bytes::from_static(value),
            ttl_seconds,
        };
        let csv = |row: &Row, hex| write(row, Rows::Csv, hex);
        assert_eq!(csv(&row(b"a", b"1", 0), false).unwrap(), "a,1,\n");
        let quoted = csv(&row(b"a,b", b"say \"no\"\r\n", 60), false).unwrap();
        assert_eq!(quoted, "\"a,b\",\"say \"\"no\"\"\r\n\",60\n");
        let bytes = row(b"k", b"\xff", 0);
        assert!(csv(&bytes, false).unwrap_err().contains("--hex"));
        assert_eq!(csv(&bytes, true).unwrap(), "6b,ff,\n");
    }

    #[test]
    fn ttl_accepts_empty_null_and_whole_numbers() {
        for (cell, expected) in [
            ("", 0),
            ("NULL", 0),
            (" 60 ", 60),
            ("60.0", 60),
            ("6E+01", 60),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(ttl_from_cell(cell.as_bytes()), Ok(expected), "{cell}");
        }
        for bad in ["0.5", "-1", "1e30", "NaN", "1,000", "18446744073709551616"] {
            assert!(ttl_from_cell(bad.as_bytes()).is_err(), "{bad}");
        }
        let null = br#"{"key": "a", "value": "1", "ttl": null}"#;
        assert_eq!(parse_json(null, false).unwrap().ttl_seconds, 0);
    }

    #[test]
    fn invalid_rows_are_rejected_with_a_reason() {
        let json = |line: &str| parse_json(line.as_bytes(), false).unwrap_err();
        assert!(json("{").contains("not a JSON object"));
        assert!(json("[1]").contains("not a JSON object"));
        assert!(json(r#"{"key": "k"}"#).contains("no value"));
        assert!(json(r#"{"value": "k"}"#).contains("no key"));
        assert!(json(r#"{"key": 1, "value": "v"}"#).contains("neither"));
        assert!(json(r#"{"key": {"hex": "0"}, "value": "v"}"#).contains("hexadecimal"));
        assert!(json(r#"{"key": "k", "value": "v", "ttl": -1}"#).contains("the TTL"));
        assert!(json(r#"{"key": "k", "value": "v", "tll": 1}"#).contains("tll"));
        let tsv = |line: &str| parse_tsv(line.as_bytes(), false).unwrap_err();
        assert!(tsv("k").contains("1 column:"));
        assert!(tsv("k\tv\t1\t2").contains("4 columns"));
        assert!(tsv("\tv").contains("empty"));
        assert!(tsv("k\tv\tsoon").contains("seconds"));
        assert!(tsv("k\\q\tv").contains("not a valid escape"));
        assert!(tsv("k\tv\\").contains("backslash"));
        assert!(tsv("k\tv\\x4").contains("two hexadecimal digits"));
        assert!(
            parse_tsv(b"6b\txy", true)
                .unwrap_err()
                .contains("hexadecimal")
        );
    }

    #[test]
    fn format_is_detected_from_the_file_extension() {
        assert_eq!(format_by_extension("a/b.TSV"), Some(Rows::Tsv));
        assert_eq!(format_by_extension("b.jsonl"), Some(Rows::Json));
        assert_eq!(format_by_extension("json"), None);
    }
}
