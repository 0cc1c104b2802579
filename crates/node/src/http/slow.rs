//! `GET /slow`: this node's slow requests, which `strata slow` collects. Keys are hexadecimal.

use axum::extract::State;
use axum::response::Response;
use serde_json::json;
use strata_diagnosis::pages::Unknown;
use strata_raftstore::SLOW;

use super::{Shared, Sight, response};
use strata_diagnosis::pages::slow::{SlowPage, SlowRequest, Stage};
use strata_server::wall_clock_ms;

pub(super) async fn list(State(state): Shared, sight: Sight) -> Response {
    let ms = |us: u64| us as f64 / 1000.0;
    let requests = state.metrics.slow.newest(usize::MAX, wall_clock_ms());
    let requests = requests.iter().map(|request| {
        let stages = request.stages.iter();
        let stages = stages.map(|stage| Stage {
            name: stage.name.clone(),
            duration_ms: ms(stage.duration_us),
            unknown: Unknown::new(),
        });
        SlowRequest {
            at_ms: request.at_ms,
            duration_ms: ms(request.duration_us),
            store_id: state.cluster.store_id,
            region_id: request.region_id,
            call: request.call.clone(),
            outcome: request.outcome.clone(),
            key: (request.keys > 0 && sight.has_keys()).then(|| hex::encode(&request.key)),
            key_truncated: request.is_key_truncated && sight.has_keys(),
            keys: request.keys,
            keyspace_id: request.keyspace_id,
            keyspace: request
                .keyspace_id
                .map(|id| strata_access::keyspace_name(&state.cluster.access(), id)),
            user: Some(&request.user).filter(|user| !user.is_empty()).cloned(),
            address: request.address.clone(),
            forwarded: request.is_forwarded,
            skipped_versions: Some(request.skipped_versions).filter(|count| *count > 0),
            stages: Vec::from_iter(stages),
            unknown: Unknown::new(),
        }
    });
    let page = SlowPage {
        store_id: state.cluster.store_id,
        threshold_ms: SLOW.as_millis() as u64,
        requests: Vec::from_iter(requests),
    };
    response(json!(page))
}
