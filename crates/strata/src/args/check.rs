//! Arguments of `strata check`.

use super::{Api, units};
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata check                                   8 clients for 30 seconds
  strata check --clients 16 --seconds 60 --history run.jsonl
  strata check --verify run.jsonl                verify a recorded history without a cluster
  strata check --txn                             check transactions instead of raw operations

Clients run put, get, delete, append, compare-and-swap, scan, batch write and delete-range
operations on shared test keys in up to eight regions, and the history is then verified.
During the run, all stores are polled to check that no region has two leaders in one term.
Afterwards, those regions' replicas are compared, as by `strata region verify`. Test keys contain
`strata-check-` and are deleted at the end. Nodes may be killed, partitioned or restarted during
the run; any violations found so far are always reported. Ctrl-C ends the workload early, and the
history so far is verified; a second Ctrl-C exits at once.

With --txn, clients transfer money between accounts in every locking and commit mode, abandon some
commits, and audit the total. Each read must return the last commit at or before its timestamp,
and the writers of a key must not overlap; a violation gives exit code 1. Leaders and replicas are
not compared. The accounts are spread over the regions of their key space.

If the key space holds other keys, test keys are placed only in regions that start at a fixed
boundary, such as that of a keyspace, so that they stay out of an application's prefixes.

Exit codes: 0 linearizable, with no other violation; 1 not linearizable, two leaders in a term,
or inconsistent replicas; 2 usage error; 3 inconclusive (`not decided`), replicas could not be
compared, or any other error.")]
pub struct CheckArgs {
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub clients: u64,
    /// Duration of the workload, in seconds or with a unit, such as 5m.
    #[arg(long, default_value_t = 30, value_parser = units::seconds(1..=3600))]
    pub seconds: u64,
    /// Random seed for the workload (default: different for each run).
    #[arg(long)]
    pub seed: Option<u64>,
    /// Write the history to a file, one JSON object per line.
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
    /// Verify a recorded history instead of a live cluster. Unfinished operations are treated as
    /// possibly executed; a truncated file is rejected.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["clients", "seconds", "seed", "history"])]
    pub verify: Option<PathBuf>,
    /// Check that transactions have snapshot isolation.
    #[arg(long, conflicts_with_all = ["history", "verify"])]
    pub txn: bool,
    /// Key space for --txn (default: v2).
    #[arg(long, value_enum, requires = "txn", conflicts_with_all = ["history", "verify"])]
    pub api: Option<Api>,
}
