//! Arguments of `strata kv`.

use super::{
    DeleteArgs, DeleteRangeArgs, ExportArgs, GetArgs, ImportArgs, ListArgs, ScanArgs, access, units,
};
use clap::{ArgGroup, Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata kv put greeting hello
  strata kv get greeting
  strata kv scan --hex --limit 10
  strata kv get --keyspace billing greeting

See each subcommand's help for more examples: strata kv put --help")]
pub struct KvArgs {
    /// Use hexadecimal for keys and values, in both input and output.
    #[arg(long, global = true)]
    pub hex: bool,
    /// Use the raw keys of this API v2 keyspace instead of the raw API v1 keys.
    #[arg(long, global = true, value_parser = access::keyspace_name)]
    pub keyspace: Option<String>,
    #[command(subcommand)]
    pub command: KvCommand,
}

#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Print the value of a key; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata kv get greeting
  strata kv get --hex 00ff
  strata kv get --escaped 'photos\\xfdsetting'
  strata kv get picture --file picture.png
  strata kv get picture --raw | file -")]
    Get {
        #[command(flatten)]
        keys: GetArgs,
        /// Print the exact bytes of the value, without a trailing newline.
        #[arg(long, conflicts_with_all = ["file", "prefix", "Listing"])]
        raw: bool,
        /// Write the exact bytes of the value to a file.
        #[arg(long, conflicts_with_all = ["prefix", "Listing"])]
        file: Option<PathBuf>,
    },
    /// Write a key.
    #[command(
        visible_alias = "set",
        override_usage = "strata kv put [OPTIONS] <KEY> <VALUE|-|--file FILE>",
        after_help = "Examples:
  strata kv put greeting hello
  date | strata kv put today -
  strata kv put picture --file picture.png
  strata kv put session abc --ttl 10m"
    )]
    Put(PutArgs),
    /// Print the seconds until a key expires; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata kv ttl session
  strata kv ttl session --format json      a ttl of 0 means no expiry")]
    Ttl {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
    },
    /// Append to a value exactly once, preserving its TTL; create the key if it does not exist.
    #[command(
        override_usage = "strata kv append [OPTIONS] <KEY> <VALUE|-|--file FILE>",
        group = ArgGroup::new("appended").required(true).args(["value", "file"]),
        after_help = "Examples:
  strata kv append journal 'one more line'
  date | strata kv append journal -
  strata kv append --hex 00ff 0a"
    )]
    Append {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Data to append; `-` reads it verbatim from stdin.
        #[arg(allow_negative_numbers = true)]
        value: Option<String>,
        /// Read the data to append verbatim from a file.
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Add to a decimal counter exactly once, and print the sum; a key that does not exist counts as 0.
    #[command(after_help = "Examples:
  strata kv add visits 1
  strata kv add stock -5
  strata kv add rate/alice 1 --ttl 1m      starts again a minute after the first add")]
    Add {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Integer to add, which may be negative.
        #[arg(allow_negative_numbers = true)]
        amount: i64,
        /// Time to live for a key that has none, in seconds or with a unit; 0 means no expiry.
        #[arg(long, default_value_t = 0, value_parser = units::seconds(0..=u64::MAX))]
        ttl: u64,
    },
    /// Delete a key, or all keys with a prefix.
    #[command(after_help = "Examples:
  strata kv delete greeting
  strata kv delete --prefix user/")]
    #[command(visible_aliases = ["del", "rm"])]
    Delete(DeleteArgs),
    /// Print the key-value pairs with START ≤ key < END.
    #[command(after_help = "Examples:
  strata kv scan                       all pairs
  strata kv scan --prefix user/ --count
  strata kv scan a m --limit 10
  strata kv scan --reverse --limit 1   the last pair
  strata kv scan a b --keys-only --format json")]
    Scan(ScanArgs),
    /// Print the pairs whose keys start with a prefix.
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  strata kv list user/ --keys-only"
    )]
    List(ListArgs),
    /// Delete all raw keys with START ≤ key < END.
    #[command(after_help = "Examples:
  strata kv delete-range --prefix log/
  strata kv delete-range user/ user0

To delete transactional keys, use `strata txn delete-range`.")]
    DeleteRange(DeleteRangeArgs),
    /// Compare and swap: write or delete a key if it has the expected value, otherwise exit with code 1.
    #[command(
        override_usage = "strata kv cas [OPTIONS] <KEY> <--old V|--absent> <--new V|--delete>",
        group = ArgGroup::new("change").required(true).args(["new", "delete"]),
        group = ArgGroup::new("expected").required(true).args(["old", "absent"]),
        after_help = "Examples:
  strata kv cas counter --old 1 --new 2
  strata kv cas ticket --absent --new abc --ttl 10m
  strata kv cas ticket --old abc --delete

For a lock, use `strata lock`."
    )]
    Cas {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Expected current value.
        #[arg(long, value_name = "V", allow_negative_numbers = true)]
        old: Option<String>,
        /// Require that the key does not exist.
        #[arg(long)]
        absent: bool,
        /// New value.
        #[arg(long, value_name = "V", allow_negative_numbers = true)]
        new: Option<String>,
        /// Delete the key instead of writing it.
        #[arg(long)]
        delete: bool,
        /// Time to live of the new value, in seconds or with a unit; 0 means no expiry.
        #[arg(long, default_value_t = 0, conflicts_with = "delete", value_parser = units::seconds(0..=u64::MAX))]
        ttl: u64,
    },
    /// Import key-value pairs from a JSON, TSV or CSV file.
    Import(ImportArgs),
    /// Export key-value pairs to a JSON, TSV or CSV file.
    Export(ExportArgs),
}

// The arguments of `kv put` and `txn put`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["value", "file"]))]
pub struct PutArgs {
    /// Key, as text (or hexadecimal with --hex).
    pub key: String,
    /// Value; `-` reads it verbatim from stdin.
    #[arg(allow_negative_numbers = true)]
    pub value: Option<String>,
    /// Read the value verbatim from a file.
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Time to live, in seconds or with a unit; 0 means no expiry.
    #[arg(long, default_value_t = 0, value_parser = units::seconds(0..=u64::MAX))]
    pub ttl: u64,
}
