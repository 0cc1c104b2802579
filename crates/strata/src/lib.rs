//! The `strata` binary: starts nodes and clusters, reads and writes keys, manages regions and
//! stores, and runs benchmarks.
//!
//! Each subcommand is a module with a `run` function. A command returns an `exit::Outcome`, which
//! alone determines the exit code: 0 for success, 1 for a negative result, 2 for a usage error, and
//! 3 for any other error. An error is printed as one line on stderr that says what to do.

mod access;
mod allocator;
mod args;
mod backup;
mod bench;
mod cert;
mod check;
mod config;
mod connect;
mod debug;
mod environment;
mod exit;
mod figures;
mod http_get;
mod kv;
mod manual;
mod node;
mod nodes;
mod output;
mod output_file;
mod processor;
mod progress;
mod region;
mod scheduling;
mod signals;
mod sim;
mod slow;
mod spread;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod text;
mod txn;
mod up;
mod usage;
mod verify;
mod why;

use args::{Cli, Command};
use exit::{Failure, Outcome};

/// Parses this process's command line, runs the command, and returns its exit code.
#[must_use]
pub fn run_command_line() -> std::process::ExitCode {
    let outcome = match usage::parse(&Vec::from_iter(std::env::args_os())) {
        Ok(cli) => run(cli),
        Err(error) => exit::command_line(&error),
    };
    exit::code(outcome)
}

fn run(cli: Cli) -> Outcome {
    let mut global = cli.global;
    environment::tidy_endpoints(&mut global)?;
    match cli.command {
        Command::Up(args) => up::run(&global, args),
        Command::Node(args) => processor::check().and_then(|()| node::run(&global, args)),
        Command::Kv(args) => block_on(kv::run(&global, args)),
        Command::Txn(args) => block_on(txn::run(&global, args)),
        Command::Status => block_on(status::run(&global)),
        Command::Why(args) => block_on(why::run(&global, &args)),
        Command::Slow(args) => block_on(slow::run(&global, &args)),
        Command::Region(args) => block_on(region::run(&global, args.command)),
        Command::Store(args) => block_on(store::run(&global, args.command)),
        Command::Config(command) => config::run(&global, &command),
        Command::Cluster(command) => block_on(scheduling::cluster(&global, command)),
        Command::Operator(command) => block_on(scheduling::operator(&global, command)),
        Command::Cert(args) => cert::run(&global, &args),
        Command::User(command) => block_on(access::user::run(&global, command)),
        Command::Auth(command) => block_on(access::auth::run(&global, command)),
        Command::Keyspace(command) => block_on(access::keyspace::run(&global, command)),
        Command::Usage(args) => block_on(access::usage::run(&global, args)),
        Command::Quota(command) => block_on(access::usage::quota(&global, command)),
        Command::Backup(command) => backup::run(&global, command),
        Command::Bench(args) => bench::run(&global, args.command),
        Command::Check(args) => check::run(&global, args),
        Command::Debug(args) => processor::check().and_then(|()| debug::run(&global, args)),
        Command::Sim(args) => sim::run(&global, args),
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { dir } => manual::pages(&global, dir.as_deref()),
        Command::Version => manual::version(&global),
        Command::NoopServer(args) => bench::noop::run(args),
    }
}

/// Runs a client command on a single-threaded runtime, which is enough for talking to a cluster.
fn block_on(command: impl Future<Output = Outcome>) -> Outcome {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("cannot start the async runtime: {error}")))?
        .block_on(command)
}
