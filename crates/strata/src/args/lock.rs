//! Arguments of `strata lock`.

use super::{access, units};
use clap::{Args, ValueEnum};
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata lock --keyspace DEFAULT migration -- ./migrate.sh
  strata lock --keyspace billing nightly --wait 0 -- ./report.sh     skip if it runs elsewhere

Those who wait for a lock get it roughly in the order of their arrival.

The command receives the fencing token in STRATA_LOCK_TOKEN. It runs in its own process group, which
gets the terminal when it reads from it.

SIGTERM, SIGINT and SIGHUP send SIGTERM to the command and all its descendants. So does the end of
the command. They have --grace to finish, under the lock, and are then killed. But if the command
ends by itself, descendants in other sessions, such as daemons, keep running, and a note names them.

The lock is renewed every sixth of the TTL. If that fails, they all receive SIGTERM by two thirds of
the TTL, and SIGKILL at the TTL. They are also killed if `strata lock` is killed, or stopped for that
long. Processes of other users cannot be killed, which a warning reports.

The exit code is the command's, or 128 plus its signal. It is 1 if --wait ends, and 3 if the lock is
lost or the command cannot be run.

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
    /// Text that others can read while the lock is held, such as an address.
    #[arg(long)]
    pub value: Option<String>,
    /// The time from SIGTERM to SIGKILL (default: until 10s after the command itself has ended).
    #[arg(long, value_name = "TIME", value_parser = units::seconds(0..=86_400))]
    pub grace: Option<u64>,
    /// End descendants in other sessions too when the command ends by itself.
    #[arg(long)]
    pub kill_detached: bool,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub struct GuardArgs {
    /// The file descriptor that leads to `strata`.
    pub socket: u16,
    /// The file descriptor of a timer that expires with the lock.
    pub timer: u16,
    /// The size of the command's words on the socket, where zero bytes separate them.
    pub command_bytes: usize,
    /// The descendants that may outlive the command.
    #[arg(value_enum)]
    pub spared: Spared,
    /// The seconds from SIGTERM to SIGKILL.
    pub grace: Option<u64>,
}

/// The descendants that keep running if a command ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Spared {
    Nothing,
    Daemons,
    All,
}
