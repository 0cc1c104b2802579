//! Arguments of `strata backup`.

use std::num::NonZeroU64;
use std::path::PathBuf;

use clap::Subcommand;
use strata_server::config::{Setting, Size};

use super::time::At;

pub(super) fn rate(word: &str) -> Result<NonZeroU64, String> {
    let size = Size::parse(word.strip_suffix("/s").unwrap_or(word))?;
    NonZeroU64::new(size.0).ok_or_else(|| "the rate must be greater than 0".into())
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata backup create nightly.strata
  strata backup verify nightly.strata
  strata --endpoints new-1:2379 backup restore nightly.strata

These commands retry a request for six times --timeout, so they survive the failure of a node.")]
pub enum BackupCommand {
    /// Back up a live cluster: raw and transactional data, keyspaces, users and grants.
    #[command(after_help = "Examples:
  strata backup create nightly.strata --rate-limit 20MiB
  strata backup create users.strata --prefix user/
  strata backup create shop.strata --keyspace shop
  strata backup create before.strata --keyspace shop --at -10m
  strata backup create - | gpg --encrypt --recipient backups > nightly.strata.gpg

Transactional data is a snapshot at one timestamp. Raw data includes every write that was
acknowledged before the start, unless it was overwritten or deleted later. A file replaces an
earlier one only when it is complete. With --at, the archive has no raw data.")]
    Create {
        /// Archive to write, or `-` for stdout.
        file: PathBuf,
        /// Back up only this keyspace and its grants. --prefix then selects keys within the
        /// keyspace.
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
        /// Back up only the keys that start with this prefix.
        #[arg(long)]
        prefix: Option<String>,
        /// Interpret the prefix as hexadecimal.
        #[arg(long, requires = "prefix")]
        hex: bool,
        #[command(flatten)]
        at: At,
        /// Maximum amount of key and value data to read per second, such as 20MiB.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        rate_limit: Option<NonZeroU64>,
    },
    /// Check an archive without a cluster, and print what it holds.
    #[command(after_help = "Examples:
  strata backup verify nightly.strata
  gpg --decrypt nightly.strata.gpg | strata backup verify -")]
    Verify {
        /// Archive to read, or `-` for stdin.
        file: PathBuf,
    },
    /// Restore an archive into an empty range, or with --overwrite over existing data.
    #[command(after_help = "Examples:
  strata backup restore nightly.strata
  strata backup restore nightly.strata --users
  strata backup restore nightly.strata --keyspace shop --overwrite --dry-run
  gpg --decrypt nightly.strata.gpg | strata backup restore -

Keep clients away from the restored keys until the command has succeeded. After an
interruption, run it again to resume. Keyspaces keep their names and IDs. A restore never
changes an existing role or grant, and never enables access control.")]
    Restore {
        /// Archive to read, or `-` for stdin. A file is verified before anything is written.
        file: PathBuf,
        /// Restore only this keyspace. --prefix then selects keys within the keyspace.
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
        /// Restore only the keys that start with this prefix.
        #[arg(long)]
        prefix: Option<String>,
        /// Interpret the prefix as hexadecimal.
        #[arg(long, requires = "prefix")]
        hex: bool,
        /// Make the keys that the archive covers equal to it: write those that differ, and delete
        /// those that it lacks.
        #[arg(long, conflicts_with = "users_only")]
        overwrite: bool,
        /// Count what --overwrite would change, and change nothing.
        #[arg(long, requires = "overwrite", conflicts_with = "users_only")]
        dry_run: bool,
        /// Let --overwrite accept an archive of another cluster.
        #[arg(long, requires = "overwrite")]
        allow_other_cluster: bool,
        /// Where --overwrite buffers an archive from a pipe (default: the system's temporary
        /// directory).
        #[arg(long, value_name = "DIR", requires = "overwrite")]
        scratch_dir: Option<PathBuf>,
        /// Accept a salvaged archive, which may lack writes or hold partial transactions.
        #[arg(long)]
        allow_salvaged: bool,
        /// Also add the users and grants that are in the archive but not in the cluster.
        #[arg(long)]
        users: bool,
        /// Add only the archive's missing users and grants, and no data. Use this after a restore
        /// without --users.
        #[arg(long, conflicts_with_all = ["users", "rate_limit"])]
        users_only: bool,
        /// Maximum amount of key and value data to write or compare per second, such as 20MiB.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        rate_limit: Option<NonZeroU64>,
    },
    /// Remove the marker of an incomplete restore, so that a new restore can begin. Data that was
    /// already restored is kept.
    #[command(after_help = "Examples:
  strata backup abandon")]
    Abandon,
    /// Write an archive from the data directories of stopped nodes, after a majority is lost.
    #[command(after_help = "Examples:
  strata backup salvage rescued.strata --data-dir /var/lib/strata
  strata backup salvage rescued.strata --data-dir node-1 node-4 --scratch-dir /var/tmp

The directories are not modified. If no directory has a readable replica of some range, the
archive is written without it, and the exit code is 1. Warnings name all damage.")]
    Salvage {
        /// Archive to write, or `-` for stdout.
        file: PathBuf,
        /// Data directories of the surviving nodes.
        #[arg(long, required = true, num_args = 1.., value_name = "DIR")]
        data_dir: Vec<PathBuf>,
        /// Where to replay the logs (default: the system's temporary directory).
        #[arg(long, value_name = "DIR")]
        scratch_dir: Option<PathBuf>,
    },
}
