//! Arguments of `strata region`.

use std::num::NonZeroU64;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata region list
  strata region show 2
  strata region split 2 --key m
  strata region transfer-leader 2 --to 3")]
pub enum RegionCommand {
    /// List all regions in key order, with their size and load.
    ///
    /// The figures need the role admin. On a store with hundreds of leaders, a size can omit up to
    /// 16 MiB of recent writes.
    #[command(after_help = "Examples:
  strata region list
  strata region list --format json")]
    #[command(alias = "ls")]
    List,
    /// Show a region and the state of each replica.
    #[command(after_help = "Examples:
  strata region show 2
  strata region show 2 --format json")]
    Show {
        /// Region ID.
        id: u64,
    },
    /// Find the region that contains a key.
    #[command(after_help = "Examples:
  strata region find greeting
  strata region find --keyspace billing --txn greeting
  strata region find --hex 00ff")]
    Find {
        /// Key, as text (or hexadecimal with --hex).
        key: String,
        /// Interpret the key as hexadecimal.
        #[arg(long)]
        hex: bool,
        /// Look in this keyspace of API v2.
        #[arg(long, value_parser = super::access::keyspace_name)]
        keyspace: Option<String>,
        /// Find a transactional key instead of a raw one.
        #[arg(long)]
        txn: bool,
    },
    /// Split a region at one or more keys.
    ///
    /// The last resulting region keeps the original ID. Clients continue to work and discover the new
    /// regions automatically. Only `strata region merge` removes these boundaries.
    #[command(after_help = "Examples:
  strata region split 2 --key m
  strata region split 4 --key user3 --key user6
  strata region split 2 --hex --key 6e00
  strata region split 5 --keyspace DEFAULT --txn --key m")]
    Split {
        /// Region ID.
        id: u64,
        /// Start key of a resulting region, as text (or hexadecimal with --hex); repeat for up to 16
        /// keys.
        #[arg(
            long = "key",
            value_name = "K",
            required = true,
            allow_hyphen_values = true
        )]
        keys: Vec<String>,
        /// Interpret the keys as hexadecimal.
        #[arg(long)]
        hex: bool,
        /// Split at keys in this keyspace of API v2.
        #[arg(long, value_parser = super::access::keyspace_name)]
        keyspace: Option<String>,
        /// Split at transactional keys instead of raw ones.
        #[arg(long)]
        txn: bool,
    },
    /// Merge a region into its right neighbour, and wait until it has merged.
    ///
    /// The regions are merged regardless of their size and load, even if a user requested the split
    /// between them. If the two regions are on different stores, their replicas are moved first.
    #[command(after_help = "Examples:
  strata region merge 1000000")]
    Merge {
        /// Region ID.
        id: u64,
    },
    /// Check that the replicas of a region hold the same data.
    ///
    /// Each replica computes a checksum at the same log index, while clients continue to write.
    /// Nothing is repaired. Exits with code 1 if replicas differ, and with code 3 if one could not
    /// be compared.
    #[command(after_help = "Examples:
  strata region verify 2
  strata region verify --all --rate-limit 20MiB")]
    Verify {
        /// Region ID.
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        id: Option<u64>,
        /// Verify all regions, one at a time.
        #[arg(long)]
        all: bool,
        /// Maximum amount of key and value data that each replica reads per second.
        #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = super::backup::rate)]
        rate_limit: NonZeroU64,
    },
    /// Transfer a region's leadership to another replica.
    #[command(after_help = "Examples:
  strata region transfer-leader 2 --to 3")]
    TransferLeader {
        /// Region ID. Specify region 1 to move the scheduler's leader.
        id: u64,
        /// Store ID of the new leader.
        #[arg(long, value_name = "STORE")]
        to: u64,
    },
    /// Move a replica to another store, and wait until it has moved.
    ///
    /// The new replica catches up before the old one is removed. After Ctrl-C the move usually
    /// continues; repeat the command to make sure that it completes.
    #[command(after_help = "Examples:
  strata region move-peer 2 --from 1 --to 4")]
    MovePeer {
        /// Region ID.
        id: u64,
        /// ID of the source store.
        #[arg(long, value_name = "STORE")]
        from: u64,
        /// ID of the target store.
        #[arg(long, value_name = "STORE")]
        to: u64,
    },
    /// Add a replica, and wait until it has caught up.
    ///
    /// If the region then has an extra replica, the scheduler removes one within ten minutes,
    /// unless scheduling is paused. To choose which replica is removed, run remove-peer before
    /// then.
    #[command(after_help = "Examples:
  strata region add-peer 2 --to 4")]
    AddPeer {
        /// Region ID.
        id: u64,
        /// ID of the target store.
        #[arg(long, value_name = "STORE")]
        to: u64,
    },
    /// Remove a replica from a region that has an extra one.
    #[command(after_help = "Examples:
  strata region remove-peer 2 --from 1")]
    RemovePeer {
        /// Region ID.
        id: u64,
        /// ID of the source store.
        #[arg(long, value_name = "STORE")]
        from: u64,
    },
}
