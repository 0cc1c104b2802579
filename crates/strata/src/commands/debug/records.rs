//! `strata debug raft-state`, `apply-state` and `region-state`: print the state records.

use super::{checked_region, no_region};
use crate::args::{Format, Global};
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_storage::{
    Cf, Direction, Engines, ReadView, keys, read_all_region_states, read_apply_state,
    read_raft_state, read_region_state,
};

/// Prints each region's term, vote, commit index and last index.
pub fn raft_states(
    global: &Global,
    engines: &Engines<impl ReadView>,
    region_id: Option<u64>,
) -> Outcome {
    let mut rows = Vec::new();
    for id in ids(engines, region_id)? {
        let Some(state) = read_raft_state(&engines.raft, id)? else {
            continue;
        };
        let hard_state = state.hard_state.unwrap_or_default();
        rows.push(json!({
            "region_id": id,
            "term": hard_state.term,
            "vote": hard_state.vote,
            "commit": hard_state.commit,
            "last_index": state.last_index,
        }));
    }
    let columns = ["region_id", "term", "vote", "commit", "last_index"];
    print_rows(global, region_id, &columns, &rows)
}

/// Prints each region's apply state: the applied index and term, the truncated index and term, and
/// the region's clock.
pub fn apply_states(
    global: &Global,
    engines: &Engines<impl ReadView>,
    region_id: Option<u64>,
) -> Outcome {
    let mut rows = Vec::new();
    for id in ids(engines, region_id)? {
        let Some(state) = read_apply_state(&engines.kv, id)? else {
            continue;
        };
        rows.push(json!({
            "region_id": id,
            "applied_index": state.applied_index,
            "applied_term": state.applied_term,
            "truncated_index": state.truncated_index,
            "truncated_term": state.truncated_term,
            "region_clock_ms": state.region_clock_ms,
        }));
    }
    let columns = [
        "region_id",
        "applied_index",
        "applied_term",
        "truncated_index",
        "truncated_term",
        "region_clock_ms",
    ];
    print_rows(global, region_id, &columns, &rows)
}

/// Prints each region's range, epoch, peers and replica state.
pub fn region_states(
    global: &Global,
    engines: &Engines<impl ReadView>,
    region_id: Option<u64>,
    hex: bool,
) -> Outcome {
    let states = match region_id {
        Some(id) => Vec::from_iter(read_region_state(&engines.kv, id)?),
        None => read_all_region_states(&engines.kv)?,
    };
    for state in &states {
        checked_region(region_id, state)?;
    }
    let rows: Vec<Value> = states.iter().map(|state| region_row(state, hex)).collect();
    let columns = [
        "region_id",
        "state",
        "start",
        "end",
        "conf_ver",
        "version",
        "peers",
    ];
    print_rows(global, region_id, &columns, &rows)
}

fn region_row(state: &RegionLocalState, hex: bool) -> Value {
    let region = state.region.clone().unwrap_or_default();
    let epoch = region.epoch();
    let peers: Vec<Value> = region.peers.iter().map(peer).collect();
    json!({
        "region_id": region.id,
        "state": state_name(state.state()),
        "start": text::to_json(&region.start_key, hex),
        "end": text::to_json(&region.end_key, hex),
        "conf_ver": epoch.conf_ver,
        "version": epoch.version,
        "peers": peers,
    })
}

fn state_name(state: PeerState) -> &'static str {
    match state {
        PeerState::Normal => "normal",
        PeerState::Applying => "applying",
        PeerState::Tombstone => "tombstone",
        PeerState::Merging => "merging",
        PeerState::Unavailable => "unavailable",
    }
}

fn peer(peer: &Peer) -> Value {
    json!({ "peer_id": peer.id, "store_id": peer.store_id, "role": output::peer_role(peer) })
}

/// Returns `region_id` if it is given, and otherwise the IDs of all regions that have a record in
/// either engine. The data engine alone is not enough, because a replica that was created by a Raft
/// message has records only in the Raft engine.
fn ids(engines: &Engines<impl ReadView>, region_id: Option<u64>) -> Result<BTreeSet<u64>, Failure> {
    if let Some(id) = region_id {
        return Ok(BTreeSet::from([id]));
    }
    let mut found: BTreeSet<u64> = read_all_region_states(&engines.kv)?
        .iter()
        .filter_map(|state| Some(state.region.as_ref()?.id))
        .collect();
    // Seek from one region's records to the next region's, without reading the Raft logs.
    let (mut start, end) = keys::all_region_raft_range();
    loop {
        let mut first = None;
        let mut visit = |key: &[u8], _: &[u8]| {
            first = keys::parse_raft_state(key).or(keys::parse_raft_log(key).map(|(id, _)| id));
            match first {
                Some(_) => ControlFlow::Break(()),
                // Skip an unknown key, so that the regions after it are still found.
                None => ControlFlow::Continue(()),
            }
        };
        let direction = Direction::Forward;
        engines
            .raft
            .scan(Cf::RaftLog, &start, Some(&end), direction, &mut visit)?;
        let Some(id) = first else {
            return Ok(found);
        };
        found.insert(id);
        start = keys::region_raft_range(id).1;
    }
}

fn print_rows(
    global: &Global,
    region_id: Option<u64>,
    columns: &[&str],
    rows: &[Value],
) -> Outcome {
    if let (Some(id), []) = (region_id, rows) {
        return Err(no_region(id));
    }
    if global.format == Format::Json {
        return rows
            .iter()
            .try_for_each(|row| output::print(global.format, row, String::new));
    }
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|row| columns.iter().map(|column| cell(&row[*column])).collect())
        .collect();
    output::write_out(format!("{}\n", output::table(columns, &cells)).as_bytes())
}

/// Formats a value as a table cell.
fn cell(value: &Value) -> String {
    match value {
        Value::String(word) => text::escape(word.as_bytes()),
        Value::Object(fields) => match fields.get("hex") {
            Some(Value::String(digits)) => format!("0x{digits}"),
            _ => format!("{}@{}", value["peer_id"], value["store_id"]),
        },
        Value::Array(parts) => parts.iter().map(cell).collect::<Vec<_>>().join(" "),
        other => other.to_string(),
    }
}
