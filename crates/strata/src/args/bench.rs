//! Arguments of `strata bench`.

use super::{Api, units};
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata bench put --clients 64 --seconds 5
  strata bench get
  strata bench batch-put --clients 16 --batch 64
  strata bench put --rate 2000 --clients 256   a fixed rate, latency from the scheduled time

The keys stay in the cluster. If their key space holds no other keys, they are spread over all
regions, and contain `strata-bench-`. Otherwise, they all have the prefix `strata-bench/`, so the
load begins on one region. --single-region always uses the first region.")]
pub enum BenchCommand {
    /// Write random keys, then read back and verify a sample.
    #[command(after_help = "Examples:
  strata bench put
  strata bench put --clients 64 --seconds 30 --value-size 1024
  strata bench put --single-region --format json
  strata bench put --rate 2000

The keys stay in the cluster: see `strata bench --help`.")]
    Put(LoadArgs),
    /// Read random keys, written before the measurement starts, and verify every response.
    #[command(after_help = "Examples:
  strata bench get
  strata bench get --clients 1 --keys 1000")]
    Get(LoadArgs),
    /// Write batches of random keys, each within one region, then verify a sample. Throughput is
    /// counted in keys.
    #[command(after_help = "Examples:
  strata bench batch-put --clients 16
  strata bench batch-put --batch 256 --value-size 1024")]
    BatchPut(BatchArgs),
    /// Read batches of random keys, each within one region, and verify every response. The keys are
    /// written before the measurement starts; throughput is counted in keys.
    #[command(after_help = "Examples:
  strata bench batch-get --clients 16
  strata bench batch-get --batch 256 --loaded")]
    BatchGet(BatchArgs),
    /// Scan from random keys within a region, and verify every response. The keys are written
    /// before the measurement starts; throughput is counted in keys.
    #[command(after_help = "Examples:
  strata bench scan --clients 16
  strata bench scan --limit 100 --single-region")]
    Scan(ScanArgs),
    /// Read random transactional keys at one timestamp, and verify every response. The keys are
    /// written before the measurement starts.
    #[command(after_help = "Examples:
  strata bench txn-get
  strata bench txn-get --api v1        spread the keys over all regions")]
    TxnGet(TxnLoadArgs),
    /// Commit transactions that write one random key each, then verify a sample.
    #[command(after_help = "Examples:
  strata bench txn-put --clients 64")]
    TxnPut(TxnLoadArgs),
    /// Commit transactions that read two random accounts and move one unit between them, then
    /// verify the total. Conflicts are retried. --keys is the number of accounts, and --value-size
    /// is ignored.
    #[command(after_help = "Examples:
  strata bench transfer --clients 64 --keys 10000")]
    Transfer(TxnLoadArgs),
    /// Get timestamps over one stream, which batches concurrent calls, and verify that they
    /// increase. Options for keys and values are ignored.
    #[command(after_help = "Examples:
  strata bench timestamp --clients 256")]
    Timestamp(LoadArgs),
}

/// The options of every load.
#[derive(Debug, Clone, Args)]
pub struct LoadArgs {
    /// Number of concurrent requests. With --rate, this is an upper limit.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub clients: u64,
    /// Duration of the measurement, in seconds or with a unit, such as 5m.
    #[arg(long, default_value_t = 10, value_parser = units::seconds(1..=86_400))]
    pub seconds: u64,
    /// Value size, in bytes or with a unit, such as 4KiB.
    #[arg(long, default_value_t = 256, value_parser = units::bytes(0..=8_000_000))]
    pub value_size: u64,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,
    /// Keep all keys in one region instead of spreading them.
    #[arg(long)]
    pub single_region: bool,
    /// Skip loading: the keys were written by an earlier run of the same kind with the same --keys,
    /// --value-size and --single-region.
    #[arg(long)]
    pub loaded: bool,
    /// Connections to each node. Batched requests all use one of them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub connections: u64,
    /// Load generator threads; 0 means one per two CPUs, like a node's network threads.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1024))]
    pub threads: u64,
    /// Total requests per second, sent on a fixed schedule regardless of earlier responses. Latency
    /// is measured from the scheduled time; requests that no client was free to send are counted as
    /// unsent. By default, each client sends its next request when it gets a response.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub rate: Option<u64>,
    /// Process IDs of local servers. The benchmark reports their CPU time per operation, memory
    /// usage and disk writes.
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    pub server_pids: Vec<u32>,
}

#[derive(Debug, Clone, Args)]
pub struct TxnLoadArgs {
    #[command(flatten)]
    pub load: LoadArgs,
    /// Key space to use; the keys are spread over its regions.
    #[arg(long, value_enum, default_value_t = Api::V2)]
    pub api: Api,
}

#[derive(Debug, Clone, Args)]
pub struct BatchArgs {
    #[command(flatten)]
    pub load: LoadArgs,
    /// Keys in each request.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub batch: u64,
}

#[derive(Debug, Clone, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    pub load: LoadArgs,
    /// Keys in each scan.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub limit: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser;

    fn parse(words: &[&str]) -> Result<BenchCommand, clap::Error> {
        let words = [&["strata", "bench"], words].concat();
        match Cli::try_parse_from(words)?.command {
            Command::Bench(command) => Ok(command),
            other => panic!("{other:?} is not a benchmark"),
        }
    }

    #[test]
    fn bench_defaults_to_one_connection_and_no_rate_limit() {
        let BenchCommand::Put(args) = parse(&["put"]).unwrap() else {
            panic!("not a put");
        };
        assert_eq!((args.connections, args.rate), (1, None));
        let BenchCommand::Put(args) = parse(&["put", "--rate", "2000"]).unwrap() else {
            panic!("not a put");
        };
        assert_eq!(args.rate, Some(2000));
    }

    #[test]
    fn out_of_range_values_for_batch_limit_and_rate_flags_are_rejected() {
        let BenchCommand::BatchPut(args) = parse(&["batch-put", "--clients", "16"]).unwrap() else {
            panic!("not a batch");
        };
        assert_eq!((args.batch, args.load.clients), (64, 16));
        let BenchCommand::Scan(args) = parse(&["scan"]).unwrap() else {
            panic!("not a scan");
        };
        assert_eq!(args.limit, 1000);
        for wrong in [
            &["put", "--rate", "0"][..],
            &["batch-get", "--batch", "0"],
            &["batch-get", "--batch", "1025"],
            &["scan", "--limit", "0"],
        ] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
