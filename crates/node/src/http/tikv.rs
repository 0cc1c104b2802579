//! Endpoints for TiKV and PD tools, in the formats that those tools expect. They serve the version,
//! the health, and the TiKV and PD settings that have an equivalent in StrataKV.

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};
use strata_control::{Condition, Diagnosis, Verdict, calls};
use strata_proto::pdpb::{Member, ScanRegionsRequest};
use strata_proto::stratapb::StatusRequest;
use tonic::Request;

use super::{Shared, relay, response};
use strata_server::TIKV_VERSION;
use strata_server::config::{Config, Setting};

/// Serves `/pd/api/v1/version`.
pub(super) async fn version() -> Response {
    response(json!({ "version": format!("v{TIKV_VERSION}") }))
}

/// Serves `/pd/api/v1/health`. A member is healthy unless its verdict says that it is down.
pub(super) async fn health(State(state): Shared) -> Response {
    let members = state
        .pd
        .get_members(Request::new(Default::default()), state.scheduler_time());
    // Tools rely on a failure while the scheduler is down.
    let status = state
        .tools
        .status(Request::new(StatusRequest {}), state.scheduler_time());
    let result = tokio::try_join!(members, status).map(|(found, _)| found);
    relay(result, |found| {
        members_health(&found.members, &state.control.diagnosis())
    })
}

fn members_health(members: &[Member], diagnosis: &Diagnosis) -> Value {
    let is_up = |id| {
        diagnosis
            .stores
            .get(&id)
            .map(Verdict::condition)
            .is_some_and(|is| is != Condition::Unknown && !is.is_down())
    };
    members
        .iter()
        .map(|member| {
            json!({
                "name": member.name,
                "member_id": member.member_id,
                "client_urls": member.client_urls,
                "health": is_up(member.member_id),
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
    let result = state.pd.at_leader(
        None,
        Request::new(first),
        calls::ScanRegions,
        state.scheduler_time(),
    );
    relay(result.await, |found| {
        let regions = found.region_metas;
        let peers = regions.first().map_or(0, |region| region.peers.len());
        let known = state.cluster.decisions();
        let replicas = known
            .stores
            .as_ref()
            .map_or(peers, |list| list.replicas as usize);
        json!({
            "cluster-version": TIKV_VERSION,
            "replication": { "max-replicas": replicas },
        })
    })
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
            "reserve-space": config.store.reserve_space.render(),
        },
        "raftstore": {
            "raft-base-tick-interval": config.raft.tick_interval.render(),
            "raft-election-timeout-ticks": config.raft.election_ticks,
            "raft-heartbeat-ticks": config.raft.heartbeat_ticks,
            "raft-entry-max-size": config.raft.max_entry_size.render(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_healthy_only_if_it_is_known_to_be_up() {
        let member = |member_id| Member {
            member_id,
            ..Default::default()
        };
        let mut diagnosis = Diagnosis::default();
        diagnosis.stores.insert(1, Verdict::default());
        diagnosis.stores.entry(2).or_default().mark_reverted(2);
        let found = members_health(&[1, 2, 3].map(member), &diagnosis);
        assert_eq!(
            [0, 1, 2].map(|place| found[place]["health"] == true),
            [true, false, false]
        );
    }

    #[test]
    fn settings_have_the_names_and_units_of_tikv() {
        let found = store_settings("a:1", &Config::default());
        assert_eq!(found["raftstore"]["raft-entry-max-size"], "8MiB");
        assert_eq!(found["storage"]["api-version"], 1);
        assert_eq!(found["server"]["advertise-addr"], "a:1");
    }
}
