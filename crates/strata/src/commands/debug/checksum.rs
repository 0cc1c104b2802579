//! `strata debug checksum`: the checksum of a region's logical content.

use super::{checked_region, no_region};
use crate::args::Global;
use crate::exit::{Context, Outcome};
use crate::output;
use serde_json::json;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_storage::{
    ReadView, read_all_region_states, read_apply_state, read_region_state, region_checksum,
};

/// Prints the checksum of one region, or of all regions with complete data.
pub fn run(global: &Global, kv: &impl ReadView, region_id: Option<u64>) -> Outcome {
    match region_id {
        Some(id) => {
            let state = read_region_state(kv, id)?;
            print_checksum(global, kv, Some(id), &state.ok_or_else(|| no_region(id))?)
        }
        None => {
            let states = read_all_region_states(kv)?;
            let mut complete = states.iter().filter(|state| check_complete(state).is_ok());
            complete.try_for_each(|state| print_checksum(global, kv, None, state))
        }
    }
}

/// Rejects replicas that were destroyed or are installing a snapshot.
fn check_complete(state: &RegionLocalState) -> Result<(), &'static str> {
    match state.state() {
        PeerState::Normal | PeerState::Merging | PeerState::Unavailable => Ok(()),
        PeerState::Tombstone => Err("its replica was destroyed on this store"),
        PeerState::Applying => Err(
            "its replica is installing a snapshot: start the node, let it finish, and stop it again",
        ),
    }
}

fn print_checksum(
    global: &Global,
    kv: &impl ReadView,
    requested: Option<u64>,
    state: &RegionLocalState,
) -> Outcome {
    let region = checked_region(requested, state)?;
    let id = region.id;
    check_complete(state).context(format!("region {id} has no data on this store"))?;
    let apply_state = read_apply_state(kv, id)?.unwrap_or_default();
    let clock_ms = apply_state.region_clock_ms;
    let sum = region_checksum(kv, region, clock_ms)?;
    let crc64 = format!("{:016x}", sum.crc64);
    let line = json!({
        "region_id": id,
        "keys": sum.keys,
        "crc64": crc64,
        "applied_index": apply_state.applied_index,
        "region_clock_ms": clock_ms,
    });
    output::print(global.format, &line, || {
        format!("region {id} keys {} crc64 {crc64}", sum.keys)
    })
}
