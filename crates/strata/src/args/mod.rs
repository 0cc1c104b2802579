//! Defines the command line: commands, flags, defaults and examples. Contains no logic.

mod access;
mod backup;
mod bench;
mod bulk;
mod cert;
mod check;
mod cluster;
mod config;
mod debug;
mod kv;
mod lock;
mod node;
mod range;
mod region;
mod time;
mod txn;
pub mod units;
mod usage;

use clap::{Args, Parser, Subcommand, ValueEnum};
use std::path::PathBuf;

pub use access::{
    AuthCommand, GrantArgs, KeyspaceCommand, TenantCommand, TokenCommand, UserCommand,
    keyspace_name,
};
pub use backup::{BackupCommand, FollowArgs, RestoreArgs, S3Args, ScopeArgs, UndoArgs, backup_id};
pub use bench::{BenchCommand, LoadArgs};
pub use bulk::{CsvColumns, Dialect, ExportArgs, ImportArgs, Rows};
pub use cert::{CertArgs, CertCommand};
pub use check::CheckArgs;
pub use cluster::{ClusterCommand, OperatorCommand, Setting, StoreCommand};
pub use config::ConfigCommand;
pub use debug::{DebugArgs, DebugCommand, Family, KeysArgs, RaftEngine, RecordsCommand};
pub use kv::{KvArgs, KvCommand};
pub use lock::{GuardArgs, LockArgs, Spared};
pub use node::{InitArgs, NodeArgs, member};
pub use range::{DeleteArgs, DeleteRangeArgs, GetArgs, ListArgs, Listing, Prefix, ScanArgs};
pub use region::RegionCommand;
pub use time::Moment;
pub use txn::{Api, HistoryArgs, ShowArgs, TxnArgs, TxnCommand, WatchArgs};
pub use usage::{QuotaCommand, UsageArgs};

/// Addresses of the first three nodes of `strata up`.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:2379,127.0.0.1:2380,127.0.0.1:2381";

/// The help heading that separates the global options from the command-specific options.
const GLOBAL_OPTIONS: &str = "Global options";

/// A replicated, TiKV-compatible key-value store.
#[derive(Debug, Parser)]
#[command(
    name = "strata",
    version = crate::build_info::version(),
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Examples:
  strata up                          start a three-node cluster on this machine
  strata kv put greeting hello       write a key
  strata kv get greeting             read it
  strata status                      show stores, leaders, regions and health

Exit codes: 0 success; 1 negative result, such as a key not found; 2 usage error;
3 any other error. Errors are printed to stderr as a single line."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Options that every command accepts, before or after its name.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Node addresses, tried in order (default: those of --profile, or else of `strata up`,
    /// 127.0.0.1:2379 to 2381).
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        env = "STRATA_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    /// Directory with the endpoints and certificates to use by default, such as `admin` from
    /// `strata init`.
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        env = "STRATA_PROFILE",
        value_name = "DIR"
    )]
    pub profile: Option<std::ffi::OsString>,
    // A printed command has the connection flags, and a script that runs it adds its own. These three may
    // therefore be repeated, as `--endpoints` may.
    /// CA certificates for TLS (PEM); also used by `node` and `up`.
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        env = "STRATA_SECURITY_CA_PATH",
        overrides_with = "ca_path",
        value_name = "FILE"
    )]
    pub ca_path: Option<PathBuf>,
    /// TLS certificate to present (PEM).
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        env = "STRATA_SECURITY_CERT_PATH",
        overrides_with = "cert_path",
        value_name = "FILE"
    )]
    pub cert_path: Option<PathBuf>,
    /// Private key for the TLS certificate (PEM).
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        env = "STRATA_SECURITY_KEY_PATH",
        overrides_with = "key_path",
        value_name = "FILE"
    )]
    pub key_path: Option<PathBuf>,
    /// Output format.
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_enum,
        default_value_t = Format::Text
    )]
    pub format: Format,
    /// Timeout for each operation, including its waits for locks, in seconds or with a unit.
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS,
        default_value_t = 10.0,
        value_name = "DURATION",
        value_parser = units::timeout
    )]
    pub timeout: f64,
    /// Decode \xNN and \\ in keys and values on the command line, as scans print them.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS)]
    pub escaped: bool,
}

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Text,
    /// JSON, one value per line.
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a local cluster in the foreground, one process per node.
    Up(UpArgs),
    /// Prepare a cluster with TLS and access control: a directory for each node and its administrator.
    Init(InitArgs),
    /// Run a storage node.
    Node(NodeArgs),
    /// Read and write raw keys.
    Kv(KvArgs),
    /// Read and write transactional keys.
    Txn(TxnArgs),
    /// Run a command while holding a lock, which expires if its holder fails.
    Lock(LockArgs),
    /// Show the cluster's stores, leaders, regions and health.
    #[command(after_help = "Examples:
  strata status
  strata --endpoints 10.0.0.1:2379 status --format json")]
    Status,
    /// Diagnose cluster problems and suggest fixes, or show a latency breakdown for a key's region.
    #[command(after_help = "Examples:
  strata why
  strata why user:1000               show the key's region, lock and write latency")]
    Why(WhyArgs),
    /// List recent slow requests, with their keys, callers and stages.
    #[command(after_help = "Examples:
  strata slow
  strata slow --limit 1000 --format json")]
    Slow(SlowArgs),
    /// Inspect and manage regions.
    #[command(subcommand)]
    Region(RegionCommand),
    /// Inspect, drain or remove stores.
    #[command(subcommand, alias = "member")]
    Store(StoreCommand),
    /// Check a configuration file, or print the effective settings.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show or change cluster-wide settings.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Inspect or pause the scheduler's moves of replicas and leaders.
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Create a CA, and issue or renew TLS certificates.
    Cert(CertArgs),
    /// Manage users and the keys that they may use.
    #[command(subcommand)]
    User(UserCommand),
    /// Set up an application in one step: its keyspace, user and token.
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// Manage the tokens with which users reach the HTTP API and the pages.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Enable, disable or inspect access control.
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manage the named keyspaces of API v2.
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    /// Estimate the size, keys and load of each keyspace and granted prefix, or of any prefix.
    #[command(after_help = "Examples:
  strata usage
  strata usage --prefix photos/
  strata usage --keyspace billing --prefix invoices/")]
    Usage(UsageArgs),
    /// Limit the space that a keyspace or a prefix may use.
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Back up once or continuously, restore, or salvage the data of stopped nodes.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Return transactional keys to an earlier time.
    Undo(UndoArgs),
    /// Run benchmarks.
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Check under concurrent load that the cluster is linearizable, or that its transactions are
    /// isolated.
    Check(CheckArgs),
    /// Inspect the data directory of a stopped node.
    Debug(DebugArgs),
    /// Print a shell completion script.
    #[command(after_help = "Examples:
  strata completions bash > /etc/bash_completion.d/strata
  strata completions zsh > ~/.zfunc/_strata
  strata completions fish > ~/.config/fish/completions/strata.fish")]
    Completions {
        /// Shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Print the manual page, or write a page for each command.
    #[command(after_help = "Examples:
  strata man | man -l -
  strata man --dir /usr/local/share/man/man1")]
    Man {
        /// Write the manual pages for all commands to this directory.
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Print the version.
    #[command(after_help = "Examples:
  strata version")]
    Version,
    /// Runs the command of `lock` or `txn watch`, and ends its processes in time.
    #[command(hide = true)]
    LockGuard(GuardArgs),
}

#[derive(Debug, Args)]
pub struct SlowArgs {
    /// Maximum number of requests. The newest are listed.
    #[arg(long, default_value = "50")]
    pub limit: std::num::NonZeroUsize,
    /// Print keys in hexadecimal.
    #[arg(long)]
    pub hex: bool,
}

#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Show this key's lock and its waiters, and a latency breakdown for its region.
    pub key: Option<String>,
    /// Exit with code 1 unless the cluster is healthy. After a start, wait up to --timeout for a verdict.
    #[arg(long, conflicts_with = "key")]
    pub check: bool,
    /// Interpret the key as hexadecimal.
    #[arg(long, requires = "key")]
    pub hex: bool,
    /// Look for the key in this keyspace of API v2.
    #[arg(long, requires = "key", value_parser = access::keyspace_name)]
    pub keyspace: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata up                                   three nodes on ports 2379 to 2381, data in ./strata-data
  strata up --nodes 5 --replicas 5 --data-dir /var/tmp/five
  strata up --regions 100 --port 12379
  strata up --tls                             enable TLS and generate client certificates

At a terminal, Enter restarts a node that has exited.
Ctrl-C stops the cluster. Run the same command with the same directory to restart it.
To join it with `strata node --join`, pass the token in its cluster.json as --cluster-token.")]
pub struct UpArgs {
    /// Number of nodes (default: 3, or the size of the existing cluster). A higher number adds
    /// nodes to an existing cluster.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=NODES_MAX))]
    pub nodes: Option<u64>,
    /// Replicas per region: 1, 3 or 5 (default: 3, or 1 with fewer than three nodes).
    #[arg(long, value_parser = replicas)]
    pub replicas: Option<u64>,
    /// Number of regions in a new cluster, 6 to 10000 (default: 6).
    #[arg(long, value_parser = clap::value_parser!(u64).range(REGIONS_RANGE))]
    pub regions: Option<u64>,
    /// Port of the first node; the other nodes use consecutive ports.
    #[arg(long, default_value_t = 2379, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Data directory; node N uses the subdirectory node-N.
    #[arg(long, default_value = "strata-data")]
    pub data_dir: PathBuf,
    /// Enable TLS, with certificates generated in the data directory.
    #[arg(long)]
    pub tls: bool,
    /// TOML configuration file for all nodes.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Maximum number of nodes in a local cluster.
pub const NODES_MAX: u64 = 100;
/// Allowed numbers of replicas per region.
pub const REPLICAS: [u64; 3] = [1, 3, 5];
/// Allowed numbers of regions in a new cluster.
pub const REGIONS_RANGE: std::ops::RangeInclusive<u64> = 6..=10_000;

fn replicas(word: &str) -> Result<u64, String> {
    match word.parse() {
        Ok(number) if REPLICAS.contains(&number) => Ok(number),
        _ => Err("expected 1, 3 or 5".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples() {
        fn check(command: &clap::Command) {
            let help = command.get_after_help().map(ToString::to_string);
            assert!(
                help.is_some_and(|help| help.starts_with("Examples:")),
                "{} has no examples",
                command.get_name()
            );
            let visible = command.get_subcommands().filter(|of| !of.is_hide_set());
            visible.for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn help_lists_global_options_after_command_options() {
        let help = Cli::try_parse_from(["strata", "kv", "scan", "--help"])
            .unwrap_err()
            .to_string();
        let (own, global) = help.split_once("Global options:").expect("a heading");
        assert!(own.contains("--keys-only"), "{help}");
        for option in Cli::command().get_arguments() {
            let flag = format!("--{}", option.get_long().unwrap());
            assert!(global.contains(&flag) && !own.contains(&flag), "{help}");
        }
    }

    #[test]
    fn global_flags_are_accepted_before_or_after_the_command() {
        for words in [
            ["strata", "--format", "json", "status"],
            ["strata", "status", "--format", "json"],
        ] {
            let cli = Cli::try_parse_from(words).unwrap();
            assert_eq!(cli.global.format, Format::Json);
        }
    }

    #[test]
    fn node_requires_valid_cluster_flags() {
        let base = [
            "strata",
            "node",
            "--id",
            "1",
            "--addr",
            "a:1",
            "--data-dir",
            "d",
        ];
        let parse = |more: &[&str]| Cli::try_parse_from(base.iter().chain(more));
        assert!(parse(&[]).is_err());
        assert!(parse(&["--initial-cluster", "1=a:1,2=b:1"]).is_ok());
        assert!(parse(&["--initial-cluster", "a:1"]).is_err());
        assert!(parse(&["--initial-cluster", "0=a:1"]).is_err());
        assert!(parse(&["--initial-cluster", "1=a:1", "--replicas", "2"]).is_err());
    }

    /// The default lists three nodes, so `--endpoints` is not needed for a local cluster even if
    /// one node is down.
    #[test]
    fn endpoints_default_to_the_local_cluster() {
        let parse = |words: &[&str]| Cli::try_parse_from(words).unwrap();
        let mut cli = parse(&["strata", "status"]);
        crate::environment::complete(&mut cli).unwrap();
        if std::env::var_os("STRATA_ENDPOINTS").is_none() {
            let ports = [2379, 2380, 2381].map(|port| format!("127.0.0.1:{port}"));
            assert_eq!(cli.global.endpoints, ports);
        } else {
            let reason = "STRATA_ENDPOINTS hides the default endpoints";
            assert!(std::env::var_os("CI").is_none(), "{reason}");
            eprintln!("SKIPPED: {reason}");
        }
        let cli = parse(&["strata", "status", "--endpoints", "a:1,b:2"]);
        assert_eq!(cli.global.endpoints, ["a:1", "b:2"]);
    }

    #[test]
    fn value_can_be_a_negative_number() {
        for words in [
            &["strata", "kv", "put", "balance", "-5"][..],
            &["strata", "kv", "put", "balance", "-5", "--ttl", "9"],
            &["strata", "kv", "append", "balance", "-0.5"],
            &[
                "strata", "kv", "cas", "balance", "--old", "-5", "--new", "-6",
            ],
        ] {
            assert!(Cli::try_parse_from(words).is_ok(), "{words:?}");
        }
        // An unknown flag is a mistake, and is not accepted as a value.
        assert!(Cli::try_parse_from(["strata", "kv", "put", "k", "-v"]).is_err());
    }

    #[test]
    fn put_requires_exactly_one_value_source() {
        let parse = |more: &[&str]| {
            Cli::try_parse_from(["strata", "kv", "put", "k"].iter().chain(more)).is_ok()
        };
        assert!(parse(&["v"]));
        assert!(parse(&["-"]));
        assert!(parse(&["--file", "f"]));
        assert!(!parse(&[]));
        assert!(!parse(&["v", "--file", "f"]));
    }
}
