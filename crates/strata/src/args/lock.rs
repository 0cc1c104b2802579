//! Arguments of `strata lock`.

use super::{access, units};
use clap::Args;
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata lock --keyspace DEFAULT migration -- ./migrate.sh
  strata lock --keyspace billing nightly --wait 0 -- ./report.sh     skip if it runs elsewhere

The command receives the fencing token in STRATA_LOCK_TOKEN. It runs in its own process group, which
cannot read the terminal, and is killed when the command or `strata lock` ends.

The lock is renewed every third of the TTL. If that fails, the group receives SIGTERM by two thirds
of the TTL, and SIGKILL at the TTL. The exit code is the command's, 1 if --wait ends, or 3 if the
lock is lost.

Without --keyspace, a lock sets an undecided API v1 mode to transactional.")]
pub struct LockArgs {
    /// The transactional key that holds the lock.
    pub name: String,
    /// Use this keyspace of API v2.
    #[arg(long, value_parser = access::keyspace_name)]
    pub keyspace: Option<String>,
    /// How long the lock lasts without a renewal, from 3s to 1h.
    #[arg(long, default_value = "15s", value_parser = units::seconds(3..=3600))]
    pub ttl: u64,
    /// How long to wait for the lock (default: indefinitely).
    #[arg(long, value_name = "TIME", value_parser = units::seconds(0..=u64::MAX))]
    pub wait: Option<u64>,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}
