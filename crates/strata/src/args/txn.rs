//! Arguments of `strata txn`.

use super::access::keyspace_name;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = r#"Examples:
  strata txn put greeting hello
  strata txn get greeting
  strata txn get --keyspace billing greeting
  printf 'put alice 90\nput bob 110\ndelete pending\n' | strata txn

Without a command, operations are read from stdin, one per line, and run as one transaction:
  get KEY                       prints KEY, then a tab and the value if the key exists
  put KEY VALUE
  delete KEY
  scan [START [END [LIMIT]]]    prints each key, a tab and its value
Quote a word that is empty or contains spaces: "two words". The escapes are \\ \t \n \r and \xNN,
so a quote is \x22. Lines that start with # are ignored. Nothing runs unless every line is valid.
After a conflict the transaction is retried; results are printed once it has committed.
A wait for another transaction's lock ends after --timeout.

Transactional keys are separate from the raw keys of `strata kv`."#)]
pub struct TxnArgs {
    /// Use hexadecimal for keys and values, in both input and output.
    #[arg(long, global = true)]
    pub hex: bool,
    /// Key space to use (default: v1, or v2 with --keyspace).
    #[arg(long, global = true, value_enum)]
    pub api: Option<Api>,
    /// Use this keyspace of API v2.
    #[arg(long, global = true, value_parser = keyspace_name)]
    pub keyspace: Option<String>,
    #[command(subcommand)]
    pub command: Option<TxnCommand>,
}

/// The key space of transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Api {
    /// API v1, the default of TiKV clients. If the cluster's API v1 mode is still undecided, the
    /// first write sets it to transactional.
    V1,
    /// The DEFAULT keyspace of API v2.
    V2,
}

#[derive(Debug, Subcommand)]
pub enum TxnCommand {
    /// Print the value of a key; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata txn get greeting
  strata txn get --api v2 --hex 00ff
  strata txn get picture --raw > picture.png")]
    Get {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Print the exact bytes of the value, without a trailing newline.
        #[arg(long)]
        raw: bool,
    },
    /// Write a key.
    #[command(
        override_usage = "strata txn put [OPTIONS] <KEY> <VALUE|-|--file FILE>",
        group = ArgGroup::new("source").required(true).args(["value", "file"]),
        after_help = "Examples:
  strata txn put greeting hello
  date | strata txn put today -
  strata txn put picture --file picture.png"
    )]
    Put {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Value; `-` reads it verbatim from stdin.
        #[arg(allow_negative_numbers = true)]
        value: Option<String>,
        /// Read the value verbatim from a file.
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Delete a key.
    #[command(after_help = "Examples:
  strata txn delete greeting")]
    Delete {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
    },
    /// Delete all keys with START ≤ key < END, with all their versions and locks.
    #[command(after_help = "Examples:
  strata txn delete-range log/2024 log/2025
  strata txn delete-range --api v2 \"\" \"\"      all keys of the DEFAULT keyspace

This is not a transaction. It proceeds region by region and also changes what running transactions
read, so use it only on keys that none of them uses. It works while a disk is nearly full.
After an error, part of the range may be deleted: repeat the command.")]
    DeleteRange {
        /// Start key (inclusive).
        start: String,
        /// End key (exclusive); an empty string means unbounded.
        end: String,
    },
    /// Print the key-value pairs with START ≤ key < END, from one snapshot.
    #[command(after_help = "Examples:
  strata txn scan                       all pairs
  strata txn scan user/ user0 --limit 10
  strata txn scan --reverse --limit 1   the last pair")]
    Scan {
        /// Start key (inclusive); unbounded if omitted.
        start: Option<String>,
        /// End key (exclusive); unbounded if omitted.
        end: Option<String>,
        /// Maximum number of pairs to print.
        #[arg(long)]
        limit: Option<usize>,
        /// Scan in descending order.
        #[arg(long)]
        reverse: bool,
        /// Print only the keys.
        #[arg(long)]
        keys_only: bool,
    },
}
