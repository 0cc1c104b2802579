//! Arguments of `import` and `export`, in `strata kv` and `strata txn`.

use clap::{Args, ValueEnum};
use encoding_rs::Encoding;
use std::str::FromStr;

/// Row format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Rows {
    /// `{"key": "k", "value": "v", "ttl": 60}`; binary data is written as `{"hex": "00ff"}`.
    Json,
    /// Tab-separated key, value and optional TTL, one row per line.
    Tsv,
    /// Comma-separated values with a header row; fields are quoted where necessary.
    Csv,
}

/// The program that has written a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Dialect {
    /// PostgreSQL's `COPY ... TO`, in its default text format.
    Postgres,
    /// `SELECT ... INTO OUTFILE` of MySQL and MariaDB, with its default options.
    Mysql,
    /// JSON or CSV rows with `ttl`, `pttl` or `expires_at`, where -1 means no expiry, and 0 expired.
    Redis,
    /// `etcdctl get -w json`. Keys with a lease are reported, and skipped.
    Etcd,
    /// `consul kv export`.
    Consul,
}

/// Which columns of a CSV or TSV file hold the key, value and TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CsvColumns {
    /// Columns are selected by their names in the header row.
    Named {
        /// Key column.
        key: String,
        /// Value column.
        value: String,
        /// TTL column, in seconds.
        ttl: Option<String>,
        /// Whether the TTL column may be missing.
        ttl_optional: bool,
    },
    /// There is no header row, and columns are selected by zero-based index.
    Indexed {
        /// Key column.
        key: usize,
        /// Value column.
        value: usize,
        /// TTL column, in seconds.
        ttl: Option<usize>,
    },
}

impl Default for CsvColumns {
    fn default() -> Self {
        CsvColumns::Named {
            key: "key".into(),
            value: "value".into(),
            ttl: Some("ttl".into()),
            ttl_optional: true,
        }
    }
}

impl FromStr for CsvColumns {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let parts: Vec<&str> = word.split(',').map(str::trim).collect();
        if !matches!(parts.len(), 2 | 3) || parts.iter().any(|part| part.is_empty()) {
            return Err("expected two or three columns: key, value and optional TTL".into());
        }
        let index = |part: &&str| part.parse::<usize>().ok().and_then(|n| n.checked_sub(1));
        let indexes: Option<Vec<usize>> = parts.iter().map(index).collect();
        Ok(match indexes {
            Some(indexes) => CsvColumns::Indexed {
                key: indexes[0],
                value: indexes[1],
                ttl: indexes.get(2).copied(),
            },
            None => CsvColumns::Named {
                key: parts[0].into(),
                value: parts[1].into(),
                ttl: parts.get(2).map(|name| (*name).into()),
                ttl_optional: false,
            },
        })
    }
}

fn separator(word: &str) -> Result<u8, String> {
    match word.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && !matches!(byte, b'"' | b'\n' | b'\r') => Ok(*byte),
        _ => Err("expected a single character or `tab`".into()),
    }
}

fn encoding(word: &str) -> Result<&'static Encoding, String> {
    let known = Encoding::for_label(word.as_bytes());
    known.ok_or_else(|| "unknown encoding; common ones are utf-8, utf-16 and windows-1252".into())
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata kv import rows.json
  strata kv import rows.tsv --resume
  strata kv import customers.csv --columns id,name
  zcat rows.tsv.gz | strata kv import - --rows tsv

A JSON row is {\"key\": \"k\", \"value\": \"v\", \"ttl\": 60}; ttl is optional and in seconds.
Write binary data as {\"hex\": \"00ff\"}. Rows may be enclosed in an array. A value that is any other
object, an array, a number or a boolean is stored as its JSON text.

A TSV row is a key, a value and an optional TTL in seconds, separated by tabs. The escape
sequences are \\\\ \\t \\n \\r and \\xNN (any byte). Quotes have no special meaning. For the output
of a database, use --dialect. CSV fields are read verbatim and may be quoted.

A header row names the columns `key`, `value` and `ttl`, unless --columns selects others. Titles
above it are skipped. CSV needs a header, and TSV may have one. Without it, a third column needs
--rows tsv, unless the keys ascend as in an export. With --rows tsv, only --columns selects a header.

With --hex, all keys and values are hexadecimal. Blank rows, byte-order marks and repeated headers
are skipped, and lines may end with \\r\\n. If a key appears more than once, the last row wins.

An invalid row stops the import with exit code 3 and its line number. All preceding rows are
written, and progress is saved in FILE.strata-import. Run the same command with --resume to
continue. Lines that were already imported must not have changed.")]
pub struct ImportArgs {
    /// Input file, or `-` for stdin.
    pub file: String,
    /// Row format (default: detected from the extension .json, .jsonl, .tsv or .csv, or from the first
    /// row).
    #[arg(long, value_enum)]
    pub rows: Option<Rows>,
    /// Read the export of this program. A key or value that is NULL in a database is invalid.
    #[arg(long, value_enum)]
    pub dialect: Option<Dialect>,
    /// CSV or TSV columns to import, by header name, or by number (1,2) if the file has no header row.
    #[arg(long, value_name = "KEY,VALUE[,TTL]")]
    pub columns: Option<CsvColumns>,
    /// CSV field separator: a single character or `tab` (default: detected automatically).
    #[arg(long, value_name = "CHARACTER", value_parser = separator)]
    pub separator: Option<u8>,
    /// Text encoding of the file, such as utf-16 or windows-1252 (default: UTF-8, or UTF-16 if it
    /// has a byte-order mark).
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    pub encoding: Option<&'static Encoding>,
    /// Resume an interrupted import.
    #[arg(long)]
    pub resume: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata kv export rows.json
  strata kv export rows.tsv --prefix user/
  strata kv export --hex --rows tsv | gzip > rows.tsv.gz

Rows are written in key order with their remaining TTL in seconds; see `strata kv import --help`
for the formats. A key written during the export may appear in its old or new state. The output
is written to a temporary file and renamed when complete.

An export holds only the raw keys of API v1, or of one keyspace, and is not a backup: see
`strata backup create`.")]
pub struct ExportArgs {
    /// Output file, or `-` for stdout.
    #[arg(default_value = "-")]
    pub file: String,
    /// Row format (default: detected from the file extension; otherwise JSON). CSV requires --hex
    /// for binary data.
    #[arg(long, value_enum)]
    pub rows: Option<Rows>,
    /// Start key (inclusive); unbounded if omitted.
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// End key (exclusive); unbounded if omitted.
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    /// Export only the keys that start with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
    /// Export all keys without an expiry.
    #[arg(long)]
    pub without_ttl: bool,
    /// In CSV, prefix an apostrophe to cells that a spreadsheet would run as formulas. Importing
    /// the file does not remove the apostrophe.
    #[arg(long)]
    pub escape_formulas: bool,
}
