//! Endpoints for TiKV and PD tools, in the formats that those tools expect. They serve the version,
//! the health, and the TiKV and PD settings that have an equivalent in StrataKV.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Value, json};
use strata_proto::pdpb::pd_server::Pd as _;
use strata_proto::pdpb::{Member, ScanRegionsRequest};
use strata_proto::stratapb::StatusRequest;
use strata_proto::stratapb::StatusResponse;
use strata_proto::stratapb::strata_server::Strata;
use tonic::Request;

use super::{Shared, refuse, response};
use crate::config::{Config, Setting, Size};
use crate::pd::TIKV_VERSION;

/// Serves `/pd/api/v1/version`.
pub(super) async fn version() -> Response {
    response(json!({ "version": format!("v{TIKV_VERSION}") }))
}

/// Serves `/pd/api/v1/health`. A member is healthy if it has reported recently.
pub(super) async fn health(State(state): Shared) -> Response {
    let scheduler = &state.config.scheduler;
    let members = state.pd.get_members(state.members_request());
    let status = state.tools.status(Request::new(StatusRequest {}));
    match tokio::join!(members, status) {
        (Ok(members), Ok(status)) => {
            let status = status.into_inner();
            let down_ms = scheduler.store_down_time.as_millis() as u64;
            response(members_health(
                &members.into_inner().members,
                &status,
                down_ms,
            ))
        }
        (Err(status), _) | (_, Err(status)) => {
            refuse(StatusCode::SERVICE_UNAVAILABLE, status.message())
        }
    }
}

fn members_health(members: &[Member], status: &StatusResponse, down_ms: u64) -> Value {
    let reports = |id: u64| {
        status.stores.iter().any(|status| {
            status.store.as_ref().is_some_and(|store| store.id == id)
                && status.last_report_ago_ms.is_some_and(|ago| ago < down_ms)
        })
    };
    members
        .iter()
        .map(|member| {
            json!({
                "name": member.name,
                "member_id": member.member_id,
                "client_urls": member.client_urls,
                "health": reports(member.member_id),
            })
        })
        .collect()
}

/// Serves `/pd/api/v1/config`.
pub(super) async fn scheduler_config(State(state): Shared) -> Response {
    let first = ScanRegionsRequest {
        limit: 1,
        ..Default::default()
    };
    match state.pd.scan_regions(Request::new(first)).await {
        Ok(found) => {
            let regions = found.into_inner().region_metas;
            let peers = regions.first().map_or(0, |region| region.peers.len());
            let known = state.cluster.decisions();
            let replicas = known
                .stores
                .as_ref()
                .map_or(peers, |list| list.replicas as usize);
            response(json!({
                "cluster-version": TIKV_VERSION,
                "replication": { "max-replicas": replicas },
            }))
        }
        Err(status) => refuse(StatusCode::SERVICE_UNAVAILABLE, status.message()),
    }
}

/// Serves a store's `/config`.
pub(super) async fn store_config(State(state): Shared) -> Response {
    response(store_settings(&state.address, &state.config))
}

fn store_settings(address: &str, config: &Config) -> Value {
    json!({
        "log": { "level": config.log.level.render(), "format": config.log.format.render() },
        "server": {
            "advertise-addr": address,
            "advertise-status-addr": address,
            "max-grpc-send-msg-len": config.store.max_answer_size.0,
        },
        "storage": {
            "api-version": 1,
            "enable-ttl": true,
            "reserve-space": tikv_size(config.store.reserve_space),
        },
        "raftstore": {
            "raft-base-tick-interval": config.raft.tick_interval.render(),
            "raft-election-timeout-ticks": config.raft.election_ticks,
            "raft-heartbeat-ticks": config.raft.heartbeat_ticks,
            "raft-entry-max-size": tikv_size(config.raft.max_entry_size),
        },
    })
}

/// Formats a size for TiKV tools, which also use binary units.
fn tikv_size(size: Size) -> String {
    size.render()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Store;
    use strata_proto::stratapb::StoreStatus;

    #[test]
    fn member_is_healthy_only_if_it_reported_recently() {
        let member = |member_id| Member {
            member_id,
            ..Default::default()
        };
        let status = |id, last_report_ago_ms| StoreStatus {
            store: Some(Store {
                id,
                ..Default::default()
            }),
            last_report_ago_ms,
            ..Default::default()
        };
        let status = StatusResponse {
            stores: vec![status(1, Some(10)), status(2, Some(99)), status(3, None)],
            ..Default::default()
        };
        let members = [member(1), member(2), member(3), member(4)];
        let found = members_health(&members, &status, 50);
        let health: Vec<_> = (0..4).map(|i| found[i]["health"].as_bool()).collect();
        assert_eq!(health, [Some(true), Some(false), Some(false), Some(false)]);
    }

    #[test]
    fn settings_have_the_names_and_units_of_tikv() {
        let found = store_settings("a:1", &Config::default());
        assert_eq!(found["raftstore"]["raft-entry-max-size"], "8MiB");
        assert_eq!(found["storage"]["api-version"], 1);
        assert_eq!(found["server"]["advertise-addr"], "a:1");
    }
}
