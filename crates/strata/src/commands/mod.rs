//! The subcommands. Each is a module with a `run` function; `args` defines their flags.

mod access;
mod backup;
pub(crate) mod bench;
mod cert;
mod check;
mod config;
mod debug;
mod init;
pub(crate) mod kv;
mod lock;
mod manual;
mod node;
mod region;
mod scheduling;
mod slow;
mod status;
mod store;
pub(crate) mod txn;
mod up;
mod why;

use crate::args::{Cli, Command};
use crate::exit::{Context, Outcome};
use crate::{build_info, environment, job, processor};

/// Runs the command that `cli` names.
pub fn run(mut cli: Cli) -> Outcome {
    // The guard only passes its environment on.
    if !matches!(cli.command, Command::LockGuard(_)) {
        environment::complete(&mut cli)?;
    }
    let global = cli.global;
    match cli.command {
        Command::Up(args) => up::run(&global, args),
        Command::Init(args) => init::run(&global, &args),
        Command::Node(args) => processor::check().and_then(|()| node::run(&global, args)),
        Command::Kv(args) => block_on(kv::run(&global, args)),
        Command::Txn(args) => block_on(txn::run(&global, args)),
        Command::Lock(args) => block_on(lock::run(&global, &args)),
        Command::LockGuard(args) => job::guard::run(&args),
        Command::Status => block_on(status::run(&global)),
        Command::Why(args) => block_on(why::run(&global, &args)),
        Command::Slow(args) => block_on(slow::run(&global, &args)),
        Command::Region(command) => block_on(region::run(&global, command)),
        Command::Store(command) => block_on(store::run(&global, command)),
        Command::Config(command) => config::run(&global, &command),
        Command::Cluster(command) => block_on(scheduling::cluster(&global, command)),
        Command::Operator(command) => block_on(scheduling::operator(&global, command)),
        Command::Cert(args) => cert::run(&global, &args),
        Command::User(command) => block_on(access::user::run(&global, command)),
        Command::Tenant(command) => block_on(access::tenant::run(&global, command)),
        Command::Token(command) => block_on(access::token::run(&global, command)),
        Command::Auth(command) => block_on(access::auth::run(&global, command)),
        Command::Keyspace(command) => block_on(access::keyspace::run(&global, command)),
        Command::Usage(args) => block_on(access::usage::run(&global, args)),
        Command::Quota(command) => block_on(access::usage::quota(&global, command)),
        Command::Backup(command) => backup::run(&global, command),
        Command::Undo(args) => match args.to {
            Some(to) if !args.only_deleted => backup::undo::run(&global, args, to),
            _ => block_on(txn::revert::run(&global, &args)),
        },
        Command::Bench(command) => bench::run(&global, command)
            .inspect(|()| build_info::warn_if_unoptimized("the load generator")),
        Command::Check(args) => check::run(&global, args),
        Command::Debug(args) => processor::check().and_then(|()| debug::run(&global, args)),
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { dir } => manual::pages(&global, dir.as_deref()),
        Command::Version => manual::version(&global),
    }
}

/// Runs a client command on a single-threaded runtime, which is enough for talking to a cluster.
fn block_on(command: impl Future<Output = Outcome>) -> Outcome {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?
        .block_on(command)
}
