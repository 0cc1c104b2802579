//! `hot-paths`: runs one hot path a fixed number of times.
//!
//! `bench/instructions/hot_paths.py` runs each path under callgrind and compares the
//! instructions per operation with those of an earlier commit. Unlike elapsed time, this count
//! hardly depends on the machine's load, so small regressions are visible.
//!
//! * List: `hot-paths list` prints the paths ([`paths`]) and their operation counts.
//! * Set up: `hot-paths run NAME` builds the path's state and runs the path once to warm up.
//! * Measure: [`strata_hot_path_measured`] runs the path again. Callgrind counts instructions only
//!   inside that function, and only on the calling thread. The count therefore excludes the set-up
//!   and RocksDB's background threads.
//! * Check: verifies that the path did all its work, because a path that fails early would look
//!   fast.
//!
//! The set-up could instead be excluded by subtracting the counts of two runs of different length.
//! That would take twice as long and include RocksDB's background work, which varies between runs.
//!
//! Invariant: the same build always does the same work. No path uses a clock or random numbers,
//! except those that run a whole node ([`server`], [`secure_server`], [`transfer`]).

mod cluster;
mod idle;
mod local_regions;
mod messages;
mod paths;
mod peer_log;
mod raft_group;
mod raft_log;
mod raft_replica;
mod rocks;
mod secure_server;
mod server;
mod store;
mod transfer;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use clap::{Parser, Subcommand};

use paths::HotPath;

#[derive(Parser)]
#[command(about = "Runs one hot path a fixed number of times to count its instructions")]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Print one tab-separated line per path: its name, its operation count, and a description of
    /// one operation
    List {
        /// List the access control paths instead of the default paths
        #[arg(long)]
        access: bool,
    },
    /// Run one path
    Run {
        /// Name of the path to run
        name: String,
        /// An empty directory, for paths that store files on disk
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Check that each path completes all of its operations
    Check {
        /// An empty directory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

fn main() -> anyhow::Result<()> {
    match Options::parse().command {
        Command::List { access } => {
            let listed = match access {
                true => &paths::ACCESS_PATHS[..],
                false => &paths::PATHS[..],
            };
            for path in listed {
                println!("{}\t{}\t{}", path.name, path.operations, path.operation);
            }
        }
        Command::Run { name, dir } => {
            let path = paths::find(&name)
                .with_context(|| format!("there is no path {name}; see `hot-paths list`"))?;
            let started = Instant::now();
            let report = |phase: &str| println!("{phase} ended at {:.1?}", started.elapsed());
            let mut work = (path.prepare)(&dir).context("set-up")?;
            report("set-up");
            work.run(path.operations).context("warm-up")?;
            report("warm-up");
            strata_hot_path_measured(work.as_mut(), path.operations)?;
            report("measurement");
            work.check(2 * path.operations).context("check")?;
            drop(work);
            report("clean-up");
        }
        Command::Check { dir } => paths::check_all(&dir)?,
    }
    Ok(())
}

/// The function that callgrind measures. Callgrind finds it by its symbol name.
// SAFETY: no other symbol in this binary or its libraries has this name.
#[unsafe(no_mangle)]
#[inline(never)]
fn strata_hot_path_measured(work: &mut dyn HotPath, operations: u64) -> anyhow::Result<()> {
    let done = work.run(operations);
    // Prevents a tail call. With a tail call, the work would run outside this function, and would
    // not be counted.
    std::hint::black_box(done)
}
