//! Converts messages to JSON, for the debug endpoints and for PD's HTTP API.
//!
//! Keys are upper-case hexadecimal, as PD writes them.

use serde_json::{Value, json};
use strata_diagnosis::pages::Unknown;
use strata_proto::metapb::{Peer, Region, StoreState};
use strata_proto::pdpb::{GetMembersResponse, Member, PeerStats, ScanRegionsResponse};
use strata_proto::stratapb::StatusResponse;
use strata_raftstore::{HeldFor, RegionState, WriteSample};

use strata_diagnosis::pages::region::{
    Epoch, HeldLog, PeerName, Range, RegionPage, SampledCall, SampledWrite,
};
use strata_server::RegionSnapshots;

/// Builds the response to `/debug/regions/ID`.
pub(super) fn region_state(
    state: &RegionState,
    snapshots: &RegionSnapshots,
    writes: &[WriteSample],
    call_samples: Vec<SampledCall>,
) -> Value {
    let region = &state.region;
    let page = RegionPage {
        region_id: region.id,
        range: Range {
            start_key: hex::encode_upper(&region.start_key),
            end_key: hex::encode_upper(&region.end_key),
        },
        epoch: epoch(region),
        peers: region.peers.iter().map(named_peer).collect(),
        leader: state.leader.as_ref().map(named_peer),
        term: state.term,
        first_index: state.first_index,
        truncated_index: state.truncated_index,
        truncated_term: state.truncated_term,
        applied_index: state.applied_index,
        committed_index: state.committed_index,
        last_index: state.last_index,
        region_clock_ms: state.region_clock_ms,
        size_bytes: Some(state.size_bytes),
        log_bytes: Some(state.log_bytes),
        log_room_bytes: state.log_hold.capacity_bytes,
        log_held_for: Some(state.log_hold.held_for.iter().map(held_for).collect()),
        snapshots_sent: snapshots.sent,
        snapshots_received: snapshots.received,
        snapshot_chunks_sent: snapshots.chunks_sent,
        call_samples,
        write_samples: writes.iter().map(write_sample).collect(),
        snapshots_under_way: snapshots.in_flight.values().cloned().collect(),
    };
    json!(page)
}

fn write_sample(sample: &WriteSample) -> SampledWrite {
    sample.stages.map(|(name, us)| (name.to_owned(), us)).into()
}

fn held_for(held: &HeldFor) -> HeldLog {
    HeldLog {
        peer_id: held.peer.id,
        store_id: held.peer.store_id,
        since_index: held.since_index,
        bytes: held.bytes,
        unknown: Unknown::new(),
    }
}

fn named_peer(peer: &Peer) -> PeerName {
    PeerName {
        peer_id: peer.id,
        store_id: peer.store_id,
    }
}

fn epoch(region: &Region) -> Epoch {
    let epoch = region.epoch();
    Epoch {
        conf_ver: epoch.conf_ver,
        version: epoch.version,
    }
}

fn pd_peer(peer: &Peer) -> Value {
    json!({ "id": peer.id, "store_id": peer.store_id, "role": peer.role })
}

fn down_peer(down: &PeerStats) -> Value {
    json!({ "peer": down.peer.as_ref().map(pd_peer), "down_seconds": down.down_seconds })
}

/// Builds the response to `/pd/api/v1/regions`.
pub(super) fn regions(found: &ScanRegionsResponse) -> Value {
    let regions: Vec<_> = found
        .regions
        .iter()
        .filter_map(|found| {
            let region = found.region.as_ref()?;
            Some(json!({
                "id": region.id,
                "start_key": hex::encode_upper(&region.start_key),
                "end_key": hex::encode_upper(&region.end_key),
                "epoch": epoch(region),
                "peers": region.peers.iter().map(pd_peer).collect::<Vec<_>>(),
                "leader": found.leader.as_ref().map(pd_peer),
                "down_peers": found.down_peers.iter().map(down_peer).collect::<Vec<_>>(),
                "pending_peers": found.pending_peers.iter().map(pd_peer).collect::<Vec<_>>(),
                // PD reports this size in MiB.
                "approximate_size": found.approximate_bytes.div_ceil(1 << 20),
            }))
        })
        .collect();
    json!({ "count": regions.len(), "regions": regions })
}

/// Builds the response to `/pd/api/v1/stores`.
pub(super) fn stores(status: &StatusResponse) -> Value {
    let stores: Vec<_> = status
        .stores
        .iter()
        .filter_map(|status| {
            let store = status.store.as_ref()?;
            let stats = status.stats.unwrap_or_default();
            Some(json!({
                "store": {
                    "id": store.id,
                    "address": store.address,
                    "peer_address": store.peer_address,
                    "status_address": store.status_address,
                    "version": store.version,
                    "start_timestamp": store.start_timestamp,
                    "last_heartbeat": store.last_heartbeat,
                    "state": store.state,
                    "state_name": state_name(store.state),
                },
                "status": {
                    "capacity": stats.capacity,
                    "available": stats.available,
                    "used_size": stats.used_size,
                    "leader_count": status.leader_count,
                    "region_count": stats.region_count,
                    "last_report_ago_ms": status.last_report_ago_ms,
                },
            }))
        })
        .collect();
    json!({ "count": stores.len(), "stores": stores })
}

fn state_name(state: i32) -> &'static str {
    match StoreState::try_from(state) {
        Ok(StoreState::Up) => "Up",
        Ok(StoreState::Offline) => "Offline",
        Ok(StoreState::Tombstone) => "Tombstone",
        Err(_) => "Unknown",
    }
}

/// Builds the response to `/pd/api/v1/members`.
pub(super) fn members(found: &GetMembersResponse) -> Value {
    let member = |member: &Member| {
        json!({
            "name": member.name,
            "member_id": member.member_id,
            "peer_urls": member.peer_urls,
            "client_urls": member.client_urls,
        })
    };
    let cluster_id = found.header.as_ref().map_or(0, |header| header.cluster_id);
    json!({
        "header": { "cluster_id": cluster_id },
        "members": found.members.iter().map(member).collect::<Vec<_>>(),
        "leader": found.leader.as_ref().map(member),
        "etcd_leader": found.etcd_leader.as_ref().map(member),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use strata_diagnosis::pages::region::Transfer;
    use strata_raftstore::LogHold;

    #[test]
    fn region_state_json_has_the_expected_fields() {
        let leader = Peer {
            id: 7,
            store_id: 2,
            ..Default::default()
        };
        let state = RegionState {
            region: Region {
                id: 5,
                start_key: Bytes::from_static(&[0x72, 0]),
                peers: vec![leader],
                ..Default::default()
            },
            leader: Some(leader),
            term: 6,
            first_index: 6,
            truncated_index: 5,
            truncated_term: 5,
            applied_index: 9,
            committed_index: 10,
            last_index: 11,
            region_clock_ms: 12,
            log_bytes: 18,
            size_bytes: 20,
            log_hold: LogHold {
                capacity_bytes: Some(19),
                held_for: vec![HeldFor {
                    peer: leader,
                    since_index: 8,
                    bytes: 17,
                }],
            },
        };
        let transfer = Transfer {
            direction: "to".to_owned(),
            store_id: 3,
            held_bytes: 16,
            total_bytes: 17,
            ..Transfer::default()
        };
        let snapshots = RegionSnapshots {
            sent: 13,
            received: 14,
            chunks_sent: 15,
            in_flight: [(1, transfer)].into(),
        };
        let value = region_state(
            &state,
            &snapshots,
            &[WriteSample {
                stages: [
                    ("inbox", 1),
                    ("propose", 2),
                    ("commit", 3),
                    ("apply_queue", 4),
                    ("apply_write", 5),
                    ("reply", 6),
                ],
            }],
            vec![SampledCall {
                call: "raw_get".to_owned(),
                us: 2000,
            }],
        );
        let call = json!({ "call": "raw_get", "us": 2000 });
        assert_eq!(value["call_samples"], json!([call]));
        let write = json!({
            "inbox": 1, "propose": 2, "commit": 3, "apply_queue": 4, "apply_write": 5, "reply": 6,
        });
        assert_eq!(value["write_samples"], json!([write]));
        for (field, number) in [
            ("region_id", 5),
            ("term", 6),
            ("first_index", 6),
            ("truncated_index", 5),
            ("truncated_term", 5),
            ("applied_index", 9),
            ("committed_index", 10),
            ("last_index", 11),
            ("snapshots_sent", 13),
            ("snapshots_received", 14),
            ("snapshot_chunks_sent", 15),
            ("log_bytes", 18),
            ("size_bytes", 20),
            ("log_room_bytes", 19),
        ] {
            assert_eq!(value[field], number, "{field}");
        }
        let transfer = json!({
            "direction": "to", "store_id": 3, "held_bytes": 16, "total_bytes": 17,
        });
        assert_eq!(value["snapshots_under_way"], json!([transfer]));
        let held = json!({ "peer_id": 7, "store_id": 2, "since_index": 8, "bytes": 17 });
        assert_eq!(value["log_held_for"], json!([held]));
        assert_eq!(value["leader"], json!({ "peer_id": 7, "store_id": 2 }));
        assert_eq!(value["range"]["start_key"], "7200");
        let leaderless = RegionState {
            leader: None,
            ..state
        };
        let leaderless = region_state(&leaderless, &RegionSnapshots::default(), &[], Vec::new());
        assert!(leaderless["leader"].is_null());
    }
}
