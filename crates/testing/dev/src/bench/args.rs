//! Arguments of `strata-dev bench`.

use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;
use strata::bench::LoadArgs;

#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Run a load of `strata bench` against an etcd cluster.
    #[command(after_help = "Examples:
  strata-dev bench etcd get --endpoints 127.0.0.1:22379
  strata-dev bench etcd transfer --clients 64 --keys 10000 --endpoints 127.0.0.1:22379")]
    Etcd(EtcdArgs),
    /// Iterate over a local data engine in one thread, without a server, as a baseline for scans.
    #[command(after_help = "Examples:
  strata-dev bench iterator
  strata-dev bench iterator --limit 100 --seconds 5 --dir /var/tmp")]
    Iterator(IteratorArgs),
    /// Measure the highest throughput that this machine allows, using a server that returns
    /// constant responses.
    #[command(after_help = "Examples:
  strata-dev bench noop --clients 256")]
    Noop(LoadArgs),
    /// The server that `bench noop` measures.
    #[command(hide = true)]
    NoopServer(NoopServerArgs),
}

#[derive(Debug, Args)]
pub struct EtcdArgs {
    /// The kind of load.
    pub kind: EtcdKind,
    /// Addresses of the members that receive the requests.
    #[arg(
        long,
        required = true,
        value_delimiter = ',',
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    #[command(flatten)]
    pub load: LoadArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum EtcdKind {
    /// Put.
    Put,
    /// A linearizable Range of one key.
    Get,
    /// One Txn that reads two accounts, and one that writes them.
    Transfer,
}

#[derive(Debug, Clone, Args)]
pub struct IteratorArgs {
    /// Keys to read from each start position.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub limit: u64,
    /// Duration of the measurement, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// Value size, in bytes.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(0..=8_000_000))]
    pub value_size: u64,
    /// Number of distinct keys; at least --limit.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Where to create the engine's temporary directory (default: the system's temporary
    /// directory).
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct NoopServerArgs {
    #[arg(long)]
    pub value_size: u64,
}
