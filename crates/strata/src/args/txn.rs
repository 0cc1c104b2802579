//! Arguments of `strata txn`.

use super::access::keyspace_name;
use super::kv::PutArgs;
use super::time::{self, At, Moment};
use super::{
    DeleteArgs, DeleteRangeArgs, ExportArgs, GetArgs, ImportArgs, ListArgs, Prefix, ScanArgs, units,
};
use clap::{Args, Subcommand, ValueEnum};
use std::time::Duration;
use strata_server::config::Setting;

#[derive(Debug, Args)]
#[command(after_help = r#"Examples:
  strata txn put greeting hello
  strata txn get greeting
  strata txn get --keyspace billing greeting
  printf 'put alice 90\nput bob 110\ndelete pending\n' | strata txn

Without a command, operations are read from stdin, one per line, and run as one transaction:
  get KEY                       prints KEY, then a tab and the value if the key exists
  put KEY VALUE [ttl=TTL]
  delete KEY
  touch KEY ttl=TTL             gives KEY a new TTL; fails like a check if it does not exist
  add KEY AMOUNT [min=N] [max=N] [ttl=TTL]
                                prints KEY, a tab and the sum; fails like a check beyond a bound
  scan [START [END [LIMIT]]]    prints each key, a tab and its value
  check KEY VALUE               writes nothing and exits with code 1, unless KEY has this value
  check-absent KEY              the same, unless KEY does not exist
Quote a word that is empty or contains spaces: "two words". The escapes are \\ \t \n \r \" and \xNN.
A word in single quotes has no escapes, which suits JSON: '{"size": 2}'.
Lines that start with # are ignored. Nothing runs unless every line is valid.
After a conflict the transaction is retried; results are printed once it has committed.
A wait for another transaction's lock ends after --timeout.

Transactional keys are separate from the raw keys of `strata kv`. If the cluster's API v1 mode is
still undecided, the first write in API v1 sets it to transactional."#)]
pub struct TxnArgs {
    /// Use hexadecimal for keys and values, in both input and output.
    #[arg(long, global = true)]
    pub hex: bool,
    /// API version: v1 (default), or v2 for the DEFAULT keyspace.
    #[arg(long, global = true, value_enum, hide_possible_values = true)]
    pub api: Option<Api>,
    /// Use this keyspace of API v2.
    #[arg(long, global = true, value_parser = keyspace_name)]
    pub keyspace: Option<String>,
    #[command(subcommand)]
    pub command: Option<TxnCommand>,
}

#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Watch only this key.
    pub key: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    /// First print every key as a put; the first `resolved` line ends this snapshot.
    #[arg(long, conflicts_with = "since")]
    pub snapshot: bool,
    /// Begin after this version or time, within gc.life-time: -15m, RFC 3339 with an offset, or a
    /// cluster timestamp (default: now).
    #[arg(long, value_name = "VERSION|TIME", value_parser = time::moment, allow_hyphen_values = true)]
    pub since: Option<Moment>,
    /// Exit once all changes up to this version or time are printed.
    #[arg(long, value_name = "VERSION|TIME", value_parser = time::moment, allow_hyphen_values = true)]
    pub until: Option<Moment>,
    /// How long to batch changes under load, and how often to poll a cluster that cannot push them.
    #[arg(long, default_value = "100ms", value_parser = interval)]
    pub interval: Duration,
    /// Memory for sorting, which must hold the changes of one transaction.
    #[arg(long, default_value = "128MiB", value_name = "SIZE", value_parser = units::bytes(1024..=1 << 40))]
    pub buffer_size: u64,
    /// Instead of printing changes, run this command at the start and after changes.
    #[arg(last = true)]
    pub command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// List the versions of this key. Without a key or a prefix, list the commits to all keys.
    pub key: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    /// List the entries up to this time, and print the undo command for the newest of them: an
    /// entry's timestamp, -15m, or a date (2026-05-04T12:30:00Z).
    #[arg(long, value_name = "TIME", value_parser = time::moment, allow_hyphen_values = true)]
    pub at: Option<Moment>,
    /// Maximum number of entries.
    #[arg(long, default_value = "20", value_parser = clap::value_parser!(u16).range(1..))]
    pub limit: u16,
    /// List only the commits that have changed at least this many of the prefix's keys.
    #[arg(long, value_name = "COUNT", default_value = "1")]
    pub min_keys: u64,
}

#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The commit's version or timestamp, as `strata txn history` lists them.
    #[arg(value_name = "VERSION", value_parser = time::commit)]
    pub commit: Moment,
    /// List only the keys with this prefix. The command scans all keys that it covers.
    #[arg(long)]
    pub prefix: Option<String>,
    /// Maximum number of keys.
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}

fn interval(word: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(1)..=Duration::from_secs(30);
    let interval = Duration::parse(word)
        .ok()
        .filter(|time| allowed.contains(time));
    interval.ok_or("expected a duration from 1ms to 30s, such as 100ms")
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
  strata txn get greeting --at -10m
  strata txn get --api v2 --hex 00ff
  strata txn get --escaped 'photos\\xfdsetting'
  strata txn get picture --raw > picture.png")]
    Get {
        #[command(flatten)]
        keys: GetArgs,
        /// Print the exact bytes of the value, without a trailing newline.
        #[arg(long, conflicts_with_all = ["prefix", "Listing"])]
        raw: bool,
        #[command(flatten)]
        at: At,
    },
    /// Write a key.
    #[command(
        visible_alias = "set",
        override_usage = "strata txn put [OPTIONS] <KEY> <VALUE|-|--file FILE>",
        after_help = "Examples:
  strata txn put greeting hello
  date | strata txn put today -
  strata txn put picture --file picture.png
  strata txn put login/7f3a ann --ttl 1h"
    )]
    Put(PutArgs),
    /// Print the seconds until a key expires; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata txn ttl login/7f3a
  strata txn ttl login/7f3a --format json      a ttl of 0 means no expiry")]
    Ttl {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
    },
    /// Give a key a new time to live, and keep its value; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:\n  strata txn touch login/7f3a --ttl 1h")]
    Touch {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Time to live, in seconds or with a unit.
        #[arg(long, value_parser = units::seconds(1..=u64::MAX))]
        ttl: u64,
    },
    /// Add to a decimal counter, and print the sum; a key that does not exist counts as 0.
    #[command(after_help = "Examples:
  strata txn add visits 1
  strata txn add stock -5 --min 0           exits with code 1 if fewer than five are left
  strata txn add rate/alice 1 --ttl 1m      starts again a minute after the first add")]
    Add {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Integer to add, which may be negative.
        #[arg(allow_negative_numbers = true)]
        amount: i64,
        /// Write nothing if the sum would be lower.
        #[arg(long, allow_negative_numbers = true)]
        min: Option<i64>,
        /// Write nothing if the sum would be higher.
        #[arg(long, allow_negative_numbers = true)]
        max: Option<i64>,
        /// Time to live for a key that has none, in seconds or with a unit; 0 means no expiry.
        #[arg(long, default_value_t = 0, value_parser = units::seconds(0..=u64::MAX))]
        ttl: u64,
    },
    /// Delete a key, or all keys with a prefix.
    #[command(after_help = "Examples:
  strata txn delete greeting
  strata txn delete --prefix user/      one transaction; for many keys, use delete-range")]
    #[command(visible_aliases = ["del", "rm"])]
    Delete(DeleteArgs),
    /// Delete all keys with START ≤ key < END, with all their versions and locks.
    #[command(after_help = "Examples:
  strata txn delete-range --prefix log/
  strata txn delete-range log/2024 log/2025
  strata txn delete-range --api v2 \"\" \"\" --yes      all keys of the DEFAULT keyspace

This is not a transaction. It proceeds region by region and also changes what running transactions
read, so use it only on keys that none of them uses. It works while a disk is nearly full.
It erases the history of the range, so `strata undo` cannot bring its keys back.
After an error, part of the range may be deleted: repeat the command.")]
    DeleteRange(DeleteRangeArgs),
    /// Print the key-value pairs with START ≤ key < END, from one snapshot.
    #[command(after_help = "Examples:
  strata txn scan                       all pairs
  strata txn scan --prefix user/ --count
  strata txn scan --at -10m             all pairs, as they were ten minutes ago
  strata txn scan a m --limit 10
  strata txn scan --reverse --limit 1   the last pair")]
    Scan {
        #[command(flatten)]
        args: ScanArgs,
        #[command(flatten)]
        at: At,
    },
    /// Print the pairs whose keys start with a prefix.
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  strata txn list user/ --keys-only"
    )]
    List {
        #[command(flatten)]
        args: ListArgs,
        #[command(flatten)]
        at: At,
    },
    /// List the changes of a key or a prefix, newest first, and print the command that undoes them.
    #[command(after_help = "Examples:
  strata txn history greeting
  strata txn history --prefix user/
  strata txn history --prefix price/ --min-keys 20
  strata txn history --prefix user/ --at -10m --limit 100

A key's entries are its versions. A prefix's entries are commits, with their numbers of puts and
deletions, and its largest deletion is named even if it is on a later page. History is kept for
gc.life-time, unless delete-range erases it. Each page of a prefix scans all of its keys.")]
    History(HistoryArgs),
    /// List the keys of one commit, with their values before it, after it, and now.
    #[command(after_help = "Examples:
  strata txn show 466065263687499777
  strata txn show 466065263687499777 --prefix price/ --format json

`strata undo --commit` reverts the commit.")]
    Show(ShowArgs),
    /// Print committed changes as JSON lines, in timestamp order.
    #[command(after_help = "Examples:
  strata txn watch --prefix jobs/
  strata txn watch config --snapshot
  strata txn watch --since -5m --until -1m

Each line has `ts`, `version` and one of these values of `type`:
  put, delete   a transaction changed `key`; a put has `value`, and a delete `expired` if its TTL was the cause
  erased        delete-range may have removed keys from `start` to `end`: read them again
  resolved      everything up to `ts` is printed: pass `version` to --since to resume
A terminal gets `resolved` lines only at the end of a snapshot, or with --format json.

A command, as in `--prefix config/ -- ./reload.sh`, gets the current pairs on stdin, as JSON lines
with `key` and `value`. Its runs never overlap, and the watch continues if one fails.")]
    Watch(WatchArgs),
    /// End a transaction whose client is gone; exit with code 1 if it holds no lock.
    #[command(after_help = "Examples:
  strata txn abort 461373440000000001
  strata txn abort 461373440000000001 --keyspace billing

The transaction is rolled back, whatever its TTL. If it has already committed, its remaining keys
are committed instead. Without --api or --keyspace, all keys are searched, which needs the role admin.")]
    Abort {
        /// The transaction's start timestamp, as `strata why` and errors name it.
        transaction: u64,
    },
    /// Import key-value pairs from a JSON, TSV or CSV file.
    #[command(after_help = "Examples:
  strata txn import rows.json
  strata txn import customers.csv --columns id,name

An import is not one transaction. It overwrites its keys in many commits.
See `strata kv import --help` for the formats and for --resume.")]
    Import(ImportArgs),
    /// Export key-value pairs from one snapshot to a JSON, TSV or CSV file.
    #[command(after_help = "Examples:
  strata txn export rows.json
  strata txn export --prefix user/ --rows tsv

See `strata kv import --help` for the formats. The export has only the transactional keys of API v1,
or of one keyspace: see also `strata backup create`. It holds garbage collection back. With access
control, only an administrator's export does, and any other must finish within gc.life-time.")]
    Export(ExportArgs),
}
