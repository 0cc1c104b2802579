//! The `strata` binary: starts nodes and clusters, reads and writes keys, manages regions and
//! stores, and runs benchmarks.
//!
//! `args` defines the subcommands and `commands` runs them. They share the other modules.
//!
//! A command returns an `exit::Outcome`, which alone determines the exit code: 0 for success, 1 for
//! a negative result, 2 for a usage error, and 3 for any other error. An error is printed as one
//! line on stderr that says what to do.

mod args;
mod build_info;
mod commands;
mod confirm;
mod connect;
mod diagnosis;
mod environment;
pub mod exit;
mod figures;
mod http_get;
mod job;
pub mod output;
mod output_file;
mod parser;
mod processor;
mod progress;
mod signals;
mod spread;
#[cfg(test)]
mod tests;
mod text;

pub use args::Format;
pub use output_file::create_in_place;
pub use signals::end_with_parent;

/// The load generator, which `strata-dev` runs against the systems that StrataKV is compared with.
pub mod bench {
    pub use crate::args::{Api, LoadArgs};
    pub use crate::commands::bench::{
        CallResult, Kind, Plan, Server, Target, after_transfer, command_line, run_load, runtime,
    };
}

/// Parses this process's command line, runs the command, and returns its exit code. `commit`
/// is the commit that the binary was built from, or empty.
pub fn run_command_line(commit: &str) -> std::process::ExitCode {
    build_info::set_commit(commit);
    signals::exit_on_signals_as_pid_1();
    let outcome = match parser::parse(&Vec::from_iter(std::env::args_os())) {
        Ok(cli) => commands::run(cli),
        Err(error) => exit::command_line(&error),
    };
    exit::code(outcome)
}
