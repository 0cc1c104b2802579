//! Arguments of `strata debug`.

use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata debug region-state --data-dir /data/1
  strata debug checksum --region 2 --data-dir /data/1
  strata debug raft-log --region 2 --limit 20 --data-dir /data/1

Stop the node first: a directory in use is rejected. Only `convert`, `new-identity`,
`clear-reverted` and `discard` modify the directory.")]
pub struct DebugArgs {
    /// Data directory of a stopped node.
    #[arg(long, global = true)]
    pub data_dir: Option<PathBuf>,
    #[command(subcommand)]
    pub command: DebugCommand,
}

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Show the store's identity and Raft engine.
    #[command(after_help = "Examples:
  strata debug store --data-dir /data/1")]
    Store,
    /// Convert the data directory to another Raft engine, preserving its contents.
    #[command(after_help = "Examples:
  strata debug convert --raft-engine rocksdb --data-dir /data/1
  strata debug convert --raft-engine log --data-dir /data/1

Conversion needs free space for a second copy of the logs. If it is interrupted, one of the two
engines remains intact. Starting the node or rerunning this command removes the leftover files.")]
    Convert {
        /// Raft engine to convert to.
        #[arg(long, value_enum)]
        raft_engine: RaftEngine,
    },
    /// Make a copied data directory part of a separate cluster, which the original refuses.
    #[command(after_help = "Examples:
  strata debug new-identity --cluster-token drill --data-dir /copies/1

Run it with the same new token on each copied directory, before any of them starts. Pass that
token to the copied nodes. Clients see a new cluster ID, and the data stays unchanged.")]
    NewIdentity {
        /// The token of the copy. It must differ from those of the original and of other copies.
        #[arg(long, value_name = "TOKEN", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        cluster_token: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Return a node to service that was wrongly marked as running on an older copy of its data.
    #[command(after_help = "Examples:
  strata debug clear-reverted --data-dir /data/1

First stop the node that `strata why` says has seen a later state, and never start it on that
directory again. Writes that only it holds are lost. The cleared node is judged again when it starts.")]
    ClearReverted {
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Empty a data directory that its cluster has never admitted, and stop the node that runs on it.
    #[command(after_help = "Examples:
  strata debug discard --data-dir /data/1

A node that was started with the wrong bootstrap flags, or after the loss of its disk, is refused, and
holds no data. Once its directory is empty, it can start with other flags. A directory that was ever
admitted is refused, with exit code 1, and its node keeps running. Stop a service with its service
manager first, which may otherwise restart it.")]
    Discard,
    #[command(flatten)]
    Records(RecordsCommand),
}

/// The engine that stores the Raft logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RaftEngine {
    /// Dedicated log files.
    Log,
    /// RocksDB.
    Rocksdb,
}

/// Inspect the records in the storage engines.
#[derive(Debug, Subcommand)]
pub enum RecordsCommand {
    /// Print the entries in a region's Raft log.
    #[command(after_help = "Examples:
  strata debug raft-log --region 2 --data-dir /data/1
  strata debug raft-log --region 2 --from 1000 --limit 10 --format json --data-dir /data/1
  strata debug raft-log --region 2 --hex --data-dir /data/1

If the output is truncated, the last line on stderr shows how to continue.")]
    RaftLog {
        /// Region ID.
        #[arg(long, value_name = "ID")]
        region: u64,
        /// Index to start from; 0 means the start of the log.
        #[arg(long, default_value_t = 0, value_name = "INDEX")]
        from: u64,
        /// Maximum number of entries to print.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
        /// Print keys in hexadecimal and include each entry's full data.
        #[arg(long)]
        hex: bool,
    },
    /// Print the term, vote, commit index and log bounds of one or all regions.
    #[command(after_help = "Examples:
  strata debug raft-state --data-dir /data/1
  strata debug raft-state --region 2 --format json --data-dir /data/1")]
    RaftState(OneOrAll),
    /// Print the applied index, truncated index and clock of one or all regions.
    #[command(after_help = "Examples:
  strata debug apply-state --data-dir /data/1
  strata debug apply-state --region 2 --format json --data-dir /data/1")]
    ApplyState(OneOrAll),
    /// Print the range, epoch, peers and state of one or all regions, including destroyed ones.
    #[command(after_help = "Examples:
  strata debug region-state --data-dir /data/1
  strata debug region-state --region 2 --hex --data-dir /data/1")]
    RegionState {
        #[command(flatten)]
        which: OneOrAll,
        /// Print region boundaries in hexadecimal.
        #[arg(long)]
        hex: bool,
    },
    /// Print the keys stored in the data engine, including expired ones.
    #[command(after_help = "Examples:
  strata debug keys --data-dir /data/1
  strata debug keys --region 2 --limit 10 --data-dir /data/1
  strata debug keys --cf write --start user/7 --data-dir /data/1
  strata debug keys --cf raft --hex --data-dir /data/1
  strata debug keys --start user/ --end user0 --values --data-dir /data/1

Keys are shown as clients sent them, in API v2 with their mode and keyspace. Transactional keys
have a timestamp: of the commit in write, and of the start in default and lock. Keys in raft are
full engine keys.
If the output is truncated, the last line on stderr shows how to continue.")]
    Keys(KeysArgs),
    /// Print `region ID keys N crc64 X`, which is identical on replicas with the same applied index.
    #[command(after_help = "Examples:
  strata debug checksum --region 2 --data-dir /data/1
  strata debug checksum --data-dir /data/1             all regions of the store

The checksum covers raw keys that have not expired according to the region's clock, transaction
records, client sessions (not counted in N) and, for region 1, the scheduler's records.")]
    Checksum(OneOrAll),
}

#[derive(Debug, Args)]
pub struct KeysArgs {
    /// Column family.
    #[arg(long, value_enum, default_value_t = Family::Raw)]
    pub cf: Family,
    /// Print only the keys in this region.
    #[arg(long, value_name = "ID")]
    pub region: Option<u64>,
    /// Print only the keys in this keyspace, and omit its prefix in both input and output.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(0..1 << 24))]
    pub keyspace_id: Option<u32>,
    /// Start key (inclusive); unbounded if omitted.
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// Skip versions of the start key that are newer than this timestamp. Applies to the default
    /// and write column families.
    #[arg(long, value_name = "TIMESTAMP", requires = "start")]
    pub start_version: Option<u64>,
    /// End key (exclusive); unbounded if omitted.
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    /// Maximum number of keys to print.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Also print values.
    #[arg(long)]
    pub values: bool,
    /// Use hexadecimal for keys and values, in both input and output.
    #[arg(long)]
    pub hex: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct OneOrAll {
    /// Region ID (default: all regions on the store).
    #[arg(long, value_name = "ID")]
    pub region: Option<u64>,
}

/// A column family of the data engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Family {
    /// API v1 raw keys.
    Raw,
    /// API v2 raw keys.
    Raw2,
    /// API v1 transaction values.
    Default,
    /// API v1 transaction locks.
    Lock,
    /// API v1 transaction commit records.
    Write,
    /// API v2 transaction values.
    Default2,
    /// API v2 transaction locks.
    Lock2,
    /// API v2 transaction commit records.
    Write2,
    /// API v1 versions that expire.
    Expiry,
    /// API v2 versions that expire.
    Expiry2,
    /// State records, sessions and the scheduler's records.
    Raft,
}
