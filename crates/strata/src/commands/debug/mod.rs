//! `strata debug`: inspects the data directory of a stopped node.
//!
//! Only `convert` and those in `identity` modify the directory; the other commands open it read-only.
//! All commands refuse a directory that a running node has locked. Records are decoded and printed as
//! they are stored on disk.

mod checksum;
mod data_dir;
mod discard;
mod identity;
mod keys;
mod log;
mod records;

use crate::args::{DebugArgs, DebugCommand, Global, RecordsCommand};
use crate::exit::{Failure, Outcome};
use std::ops::ControlFlow;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RegionLocalState;
use strata_storage::{Cf, DataDirReader, Direction, EngineOptions, Engines, ReadView};

/// Runs one subcommand.
pub fn run(global: &Global, args: DebugArgs) -> Outcome {
    let Some(data_dir) = args.data_dir else {
        return Err(Failure::CommandLine(
            "--data-dir is required: specify the data directory of a stopped node".into(),
        ));
    };
    // Raise the open-file limit, because all files of a long Raft log are opened at once. Ignore
    // errors here: if the limit stays too low, opening the directory fails and reports the problem.
    let _ = strata_server::raise_file_limit();
    let open = || DataDirReader::open(&data_dir, &EngineOptions::default());
    match args.command {
        DebugCommand::Records(command) => print_records(global, open()?.engines(), command),
        DebugCommand::Store => data_dir::show(global, &open()?),
        DebugCommand::Convert { raft_engine } => data_dir::convert(global, &data_dir, raft_engine),
        DebugCommand::NewIdentity { cluster_token, yes } => {
            identity::rename(global, &data_dir, &cluster_token, yes)
        }
        DebugCommand::ClearReverted { yes } => identity::clear_reverted(global, &data_dir, yes),
        DebugCommand::Discard => discard::run(global, &data_dir),
    }
}

/// Runs a command that prints records from the open engines.
fn print_records(
    global: &Global,
    engines: &Engines<impl ReadView>,
    command: RecordsCommand,
) -> Outcome {
    match command {
        RecordsCommand::RaftLog {
            region,
            from,
            limit,
            hex,
        } => log::run(global, &engines.raft, region, (from, limit), hex),
        RecordsCommand::RaftState(which) => records::raft_states(global, engines, which.region),
        RecordsCommand::ApplyState(which) => records::apply_states(global, engines, which.region),
        RecordsCommand::RegionState { which, hex } => {
            records::region_states(global, engines, which.region, hex)
        }
        RecordsCommand::Keys(args) => args.run(global, &engines.kv),
        RecordsCommand::Checksum(which) => checksum::run(global, &engines.kv, which.region),
    }
}

/// Prints up to `limit` pairs of a range. Returns the number printed, and the next key if there is
/// one.
fn print_pairs(
    view: &impl ReadView,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
    limit: u64,
    print: impl Fn(&[u8], &[u8]) -> Outcome,
) -> Result<(u64, Option<Vec<u8>>), Failure> {
    let (mut count, mut next, mut printed) = (0, None, Ok(()));
    let mut visit = |key: &[u8], value: &[u8]| {
        if count == limit {
            next = Some(key.to_vec());
            return ControlFlow::Break(());
        }
        count += 1;
        printed = print(key, value);
        match printed {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    };
    view.scan(cf, start, Some(end), Direction::Forward, &mut visit)?;
    printed?;
    Ok((count, next))
}

fn no_region(region_id: u64) -> Failure {
    Failure::No(format!(
        "region {region_id} is not in this data directory: see `strata debug region-state`"
    ))
}

/// Returns the region in a `RegionLocalState` record. Fails if the record has no region, or if its
/// region is not the `requested` one. Both mean that the record is corrupt.
fn checked_region(requested: Option<u64>, state: &RegionLocalState) -> Result<&Region, Failure> {
    let found = state.region.as_ref().filter(|region| region.id != 0);
    match (found, requested) {
        (None, _) => Err(Failure::error(
            "damaged RegionLocalState: it contains no region; treat the node as lost (docs/operating.md)",
        )),
        (Some(region), Some(id)) if region.id != id => Err(Failure::error(format!(
            "damaged RegionLocalState: the record of region {id} contains region {}; treat the \
             node as lost (docs/operating.md)",
            region.id
        ))),
        (Some(region), _) => Ok(region),
    }
}

#[cfg(test)]
mod tests;
