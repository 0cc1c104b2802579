//! Arguments of `strata backup`.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};
use strata_server::config::{Setting, Size};

use super::Api;
use super::time::{self, At, Moment};

pub(super) fn rate(word: &str) -> Result<NonZeroU64, String> {
    let size = Size::parse(word.trim_suffix("/s"))?;
    NonZeroU64::new(size.0).ok_or_else(|| "the rate must be greater than 0".into())
}

fn period(word: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(36_500 * 86_400);
    let period = Duration::parse(word)?;
    if period.is_zero() || period > CENTURY {
        return Err("the duration must be greater than 0, and at most 36500d".into());
    }
    Ok(period)
}

/// Parses the ID of a restore or a repository.
pub fn backup_id(word: &str) -> Result<u64, &'static str> {
    let id = u64::from_str_radix(word, 16)
        .ok()
        .filter(|_| word.len() == 16);
    id.ok_or("expected 16 hexadecimal digits, as `strata status` prints them")
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata backup create nightly.strata
  strata backup verify nightly.strata
  strata --endpoints new-1:2379 backup restore nightly.strata
  strata backup follow s3://backups/strata

These commands retry a request for six times --timeout, so they survive the failure of a node.")]
pub enum BackupCommand {
    /// Back up a live cluster: raw and transactional data, keyspaces, users, grants and quotas.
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
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        at: At,
        /// With --at, skip the ranges whose history a range or keyspace deletion has erased.
        #[arg(long, requires = "time")]
        allow_erased: bool,
        /// Maximum amount of key and value data to read per second, such as 20MiB.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        rate_limit: Option<NonZeroU64>,
    },
    /// Back up continuously to a repository, from which any recent time can be restored.
    #[command(after_help = "Examples:
  strata backup follow /mnt/backups/strata
  strata backup follow s3://backups/shop --keyspace shop --retain 30d
  strata backup follow s3://backups/strata --once

Run one follower for each repository. It continues where the last one stopped. S3 is configured
by AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL.")]
    Follow(FollowArgs),
    /// Print the restorable times of a repository, without a cluster.
    #[command(after_help = "Examples:
  strata backup status s3://backups/strata --max-lag 1m

The exit code is 1 if the backup lags, damage affects its latest time, or nothing is restorable yet.")]
    Status {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Maximum age of the latest restorable time, by this machine's clock.
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = period)]
        max_lag: Duration,
    },
    /// Stop keeping history for a repository whose follower has ended, and stop reporting its lag.
    #[command(after_help = "Examples:
  strata backup release s3://backups/strata
  strata backup release 5f0c29d1e4a7b386

A location also releases the earlier repositories there. An ID from `strata status` releases only one.")]
    Release(RepositoryArgs),
    /// Check an archive or a repository without a cluster, and print what it holds.
    #[command(after_help = "Examples:
  strata backup verify nightly.strata
  gpg --decrypt nightly.strata.gpg | strata backup verify -")]
    Verify {
        /// Archive or repository to read, or `-` for stdin.
        file: PathBuf,
        #[command(flatten)]
        scratch: ScratchArgs,
        #[command(flatten)]
        s3: S3Args,
    },
    /// Restore a backup into an empty range, or with --overwrite over existing data.
    #[command(after_help = "Examples:
  strata backup restore nightly.strata
  strata backup restore nightly.strata --users
  strata backup restore nightly.strata --keyspace shop --overwrite --dry-run
  strata backup restore s3://backups/strata --at 2026-05-04T12:30:00Z
  gpg --decrypt nightly.strata.gpg | strata backup restore -

Keep clients away from the restored keys until the command has succeeded. After an
interruption, run it again to resume. Keyspaces keep their names and IDs. A restore never
changes an existing role or grant, and never enables access control.")]
    Restore(RestoreArgs),
    /// Remove the marker of an incomplete restore, so that a new restore can begin. Data that was
    /// already restored is kept.
    #[command(after_help = "Examples:
  strata backup abandon")]
    Abandon {
        /// The ID of the restore, if several are incomplete.
        #[arg(value_parser = backup_id)]
        id: Option<u64>,
    },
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
        #[command(flatten)]
        scratch: ScratchArgs,
    },
}

#[derive(Clone, Debug, Args)]
pub struct ScopeArgs {
    /// Select only this keyspace and its grants. --prefix then selects keys within the keyspace.
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// Select only the keys that start with this prefix.
    #[arg(long, group = "keys")]
    pub prefix: Option<String>,
    /// Interpret the prefix or key as hexadecimal.
    #[arg(long, requires = "keys")]
    pub hex: bool,
}

#[derive(Debug, Args)]
pub struct ScratchArgs {
    /// Where to keep temporary data (default: the system's temporary directory).
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
}

impl ScratchArgs {
    pub fn dir(&self) -> PathBuf {
        self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir)
    }
}

#[derive(Debug, Args)]
pub struct S3Args {
    /// Without AWS_ACCESS_KEY_ID, use the role of this machine or pod for S3.
    #[arg(long)]
    pub s3_role: bool,
}

#[derive(Debug, Args)]
pub struct RepositoryArgs {
    /// A directory, or s3://BUCKET/PATH.
    #[arg(value_name = "REPO")]
    pub location: PathBuf,
    #[command(flatten)]
    pub s3: S3Args,
}

#[derive(Debug, Args)]
pub struct FollowArgs {
    #[command(flatten)]
    pub repository: RepositoryArgs,
    #[command(flatten)]
    pub scope: ScopeArgs,
    /// How often to store the changes.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period)]
    pub interval: Duration,
    /// How far back times stay restorable. Older backups are deleted (default: the last value, at first 7d).
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub retain: Option<Duration>,
    /// How long the cluster suspends garbage collection for a backup that has stopped (default: 24h,
    /// or the last value if that is longer).
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub hold: Option<Duration>,
    /// The lag that `strata why` reports (default: 5m or three intervals, or --hold with --once).
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub max_lag: Option<Duration>,
    /// Exit as soon as the present is restorable.
    #[arg(long)]
    pub once: bool,
    /// Maximum amount of key and value data that a full copy reads per second, such as 20MiB.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    pub rate_limit: Option<NonZeroU64>,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Archive or repository to read, or `-` for stdin. Only a pipe is not verified in advance.
    pub file: PathBuf,
    #[command(flatten)]
    pub scope: ScopeArgs,
    /// The time to restore from a repository (default: the latest): -15m,
    /// RFC 3339 with an offset (2026-05-04T12:30:00Z), or a cluster timestamp.
    #[arg(long, value_name = "TIME", value_parser = time::without_version, allow_hyphen_values = true)]
    pub at: Option<Moment>,
    /// Restore one keyspace under this name, for example beside its original. It must be absent or
    /// empty, and gets no grants or quotas.
    #[arg(long = "as", value_name = "NAME", value_parser = super::access::keyspace_name)]
    #[arg(conflicts_with_all = ["overwrite", "dry_run", "users", "users_only"])]
    pub new_name: Option<String>,
    /// Make the keys that the archive covers equal to it: write those that differ, and delete
    /// those that it lacks.
    #[arg(long, conflicts_with = "users_only")]
    pub overwrite: bool,
    /// Count what --overwrite would change, and change nothing.
    #[arg(long, requires = "overwrite", conflicts_with = "users_only")]
    pub dry_run: bool,
    /// Let --overwrite accept an archive of another cluster.
    #[arg(long, requires = "overwrite")]
    pub allow_other_cluster: bool,
    #[command(flatten)]
    pub scratch: ScratchArgs,
    /// Accept a time at which a range deletion leaves some keys uncertain, and an overwrite that
    /// leaves such keys unchanged.
    #[arg(long)]
    pub allow_erased: bool,
    /// Accept a salvaged archive, which may lack writes or hold partial transactions.
    #[arg(long)]
    pub allow_salvaged: bool,
    /// Also add the users, grants and quotas that are in the archive but not in the cluster.
    #[arg(long)]
    pub users: bool,
    /// Add only the archive's missing users, grants and quotas, and no data. Use this after a
    /// restore without --users.
    #[arg(long, conflicts_with_all = ["users", "rate_limit"])]
    pub users_only: bool,
    /// Maximum amount of key and value data to write or compare per second, such as 20MiB.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    pub rate_limit: Option<NonZeroU64>,
    #[command(flatten)]
    pub s3: S3Args,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["commit", "to"]))]
#[command(after_help = "Examples:
  strata undo --commit 466065263687499777 --keyspace shop      reverts one commit
  strata undo --to -10m --only-deleted --prefix order/         brings back deleted keys
  strata undo --to -10m --keyspace shop --dry-run
  strata undo --to 2026-05-04T12:30:00Z --prefix shop/ --yes
  strata undo --to -10m --api v1 --key limit

The command lists the keys that it would change, asks, and writes their earlier values. Locks stay
unchanged, and so do raw keys, which have no history.

--commit and --only-deleted are safe while the application runs. Like `strata txn`, they cover API v1
or one keyspace. Otherwise, --to discards all later writes, so stop the application first. After an
interruption, repeat the command. If a client has written the keys meanwhile, use the --to that it has printed.")]
pub struct UndoArgs {
    /// Revert only this commit, in one transaction: a version or timestamp from `strata txn history`.
    /// Keys that have changed since are named, and stay as they are.
    #[arg(long, value_name = "VERSION", value_parser = time::commit, conflicts_with = "allow_erased")]
    pub commit: Option<Moment>,
    /// If several transactions share the commit's version, revert this one, as `strata txn show` names it.
    #[arg(long, value_name = "ID", conflicts_with = "to")]
    pub transaction: Option<u64>,
    /// Also revert the commit's keys that have changed since, which discards those changes.
    #[arg(long, conflicts_with = "to")]
    pub overwrite: bool,
    /// The time, within gc.life-time: -15m, a date on this machine's clock, with an offset
    /// (2026-05-04T12:30:00Z), a cluster timestamp, or a version from a watch.
    #[arg(long, value_name = "TIME", value_parser = time::moment, allow_hyphen_values = true)]
    pub to: Option<Moment>,
    /// Bring back the keys that existed at that time and are gone now, and change no other key.
    #[arg(long, conflicts_with_all = ["commit", "allow_erased"])]
    pub only_deleted: bool,
    #[command(flatten)]
    pub scope: ScopeArgs,
    /// Select only this key.
    #[arg(long, group = "keys", value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// Select only the keys of API v1, or with v2 those of the DEFAULT keyspace. By default, --prefix
    /// and --key apply to both, and without them the command covers every keyspace too. With --commit
    /// or --only-deleted, the default is v1.
    #[arg(
        long,
        value_enum,
        hide_possible_values = true,
        conflicts_with = "keyspace"
    )]
    pub api: Option<Api>,
    /// List the keys that differ, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation. A script needs this flag.
    #[arg(long)]
    pub yes: bool,
    /// Skip the ranges whose history a range or keyspace deletion has erased.
    #[arg(long)]
    pub allow_erased: bool,
}
