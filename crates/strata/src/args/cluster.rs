//! Arguments of `strata store`, `strata cluster` and `strata operator`.

use super::replicas;
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use strata_proto::stratapb::Version1Use;

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata store list
  strata store show 1 --format json")]
pub enum StoreCommand {
    /// List all stores.
    #[command(after_help = "Examples:
  strata store list")]
    #[command(alias = "ls")]
    List,
    /// Show a store.
    #[command(after_help = "Examples:
  strata store show 1")]
    Show {
        /// Store ID.
        id: u64,
    },
    /// Verify the checksums of a running store's data files.
    ///
    /// Exits with code 1 if a file is corrupt or missing. The store then rebuilds its data from the other
    /// replicas, as soon as that is safe.
    #[command(after_help = "Examples:
  strata store verify 1")]
    Verify {
        /// Store ID.
        id: u64,
    },
    /// Move all replicas off a running or lost store, then remove it permanently.
    ///
    /// Waits until the store is removed. The drain continues if this command is interrupted.
    #[command(after_help = "Examples:
  strata store drain 3
  strata store drain 3 --no-wait
  strata store drain 3 --cancel")]
    Drain {
        /// Store ID.
        id: u64,
        /// Return once the drain has started.
        #[arg(long)]
        no_wait: bool,
        /// Stop the drain and keep the store.
        #[arg(long, conflicts_with = "no_wait")]
        cancel: bool,
    },
    /// Permanently remove a lost store so that it does not block upgrades.
    ///
    /// The store is rejected if it returns. Its replicas are rebuilt after the removal, if other
    /// stores can hold them. Prefer `drain`, which rebuilds the replicas before it removes the
    /// store.
    #[command(after_help = "Examples:
  strata store forget 3")]
    Forget {
        /// Store ID.
        id: u64,
    },
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata cluster set replicas 3
  strata cluster set api-v1 transactional")]
pub enum ClusterCommand {
    /// Print the cluster-wide settings.
    #[command(after_help = "Examples:
  strata cluster get
  strata cluster get replicas")]
    Get {
        /// Print only this setting's value.
        #[arg(value_parser = ["replicas", "merge", "leader-zone", "http-api", "api-v1"])]
        name: Option<String>,
    },
    /// Change a cluster-wide setting.
    #[command(subcommand)]
    Set(Setting),
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata cluster set replicas 3
  strata cluster set api-v1 transactional")]
pub enum Setting {
    /// Set the number of replicas per region. Replicas are added or removed in the background.
    #[command(after_help = "Examples:
  strata cluster set replicas 3")]
    Replicas {
        /// 1, 3 or 5.
        #[arg(value_parser = replicas)]
        count: u64,
    },
    /// Set whether small, cold regions merge automatically.
    ///
    /// Merging is on in new clusters. It is off in upgraded clusters, because it could also undo
    /// splits that users requested before the upgrade.
    #[command(after_help = "Examples:
  strata cluster set merge on")]
    Merge {
        /// Whether regions merge.
        #[arg(value_parser = ["on", "off"])]
        state: String,
    },
    /// Keep leaders near the application, in the first of these zones that can serve.
    ///
    /// Leaders leave a zone that fails, and return when it has recovered. A node's zone is its label
    /// `zone`.
    #[command(after_help = "Examples:
  strata cluster set leader-zone east
  strata cluster set leader-zone east,west
  strata cluster set leader-zone none")]
    LeaderZone {
        /// Zones, best first and separated by commas, or `none`.
        zones: String,
    },
    /// Set whether every node serves keys over HTTP, under /api.
    ///
    /// It is off unless `strata up` created the cluster. Anyone who can use a proxy for the status
    /// page can then read and write with the rights of that proxy.
    #[command(after_help = "Examples:
  strata cluster set http-api on")]
    HttpApi {
        /// Whether the API is served.
        #[arg(value_parser = ["on", "off"])]
        state: String,
    },
    /// Decide permanently whether API v1 serves transactions.
    ///
    /// With `transactional`, raw API v1 keys remain available, but a region cannot be split between
    /// two raw keys that share their first eight bytes. With `raw`, API v1 transactions are
    /// refused. API v2 is not affected. If you do not run this command, the mode is set by
    /// whichever happens first: a transactional write, or a split between two such keys.
    #[command(after_help = "Examples:
  strata cluster set api-v1 transactional")]
    ApiV1 {
        /// API v1 mode.
        #[arg(value_parser = api_v1())]
        mode: Version1Use,
    },
}

fn api_v1() -> impl TypedValueParser<Value = Version1Use> {
    PossibleValuesParser::new(["raw", "transactional"]).map(|word| match word.as_str() {
        "raw" => Version1Use::Raw,
        _ => Version1Use::Transactional,
    })
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata operator list
  strata operator pause")]
pub enum OperatorCommand {
    /// List the running operators, and any pending or stuck changes.
    #[command(after_help = "Examples:
  strata operator list --format json")]
    #[command(alias = "ls")]
    List,
    /// Pause all scheduling, including repairs. Running operators finish.
    #[command(after_help = "Examples:
  strata operator pause")]
    Pause,
    /// Resume scheduling.
    #[command(after_help = "Examples:
  strata operator resume")]
    Resume,
}
