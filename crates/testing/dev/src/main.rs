//! The `strata-dev` binary: tools for those who work on StrataKV. They are not part of `strata`, so that
//! users need not compile them. Output and exit codes follow the same rules as there.

mod bench;
mod sim;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use strata::{Format, exit};

/// Tools for those who work on StrataKV.
#[derive(Parser)]
#[command(version)]
struct Cli {
    /// Output format.
    #[arg(long, global = true, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate clusters with injected faults and verify the client histories.
    Sim(sim::SimArgs),
    /// Measure what `strata bench` is compared with: etcd, a no-op server and a bare engine.
    #[command(subcommand)]
    Bench(bench::BenchCommand),
}

fn main() -> ExitCode {
    exit::code(match Cli::try_parse() {
        Ok(cli) => match cli.command {
            Command::Sim(args) => sim::run(cli.format, args),
            Command::Bench(command) => bench::run(cli.format, command),
        },
        Err(error) => exit::command_line(&error),
    })
}
