//! Plain HTTP on the node's port: health, status, metrics, debug state, and endpoints for TiKV and
//! PD tools.

mod json;
mod keyspaces;
mod page;
mod plot;
mod sight;
mod slow;
mod tikv;

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};
use strata_control::calls;
use strata_diagnosis::pages::add_string_forms;
use strata_diagnosis::pages::status::{Disk, StatusPage, WallClock};
use strata_diagnosis::replicas::{REMOVED, Replicas};
use strata_proto::pdpb::ScanRegionsRequest;
use strata_proto::stratapb::StatusRequest;
use strata_raftstore::KNOWN_LEVEL;
use strata_storage::RaftEngineKind;
use tonic::Request;

use crate::overview::Overview;
use sight::Sight;
use strata_server::{Backend, PdService, ToolService, protocol, render_txn, render_usage};

/// State shared by the HTTP handlers.
pub(crate) struct HttpState {
    pub(crate) backend: Backend,
    pub(crate) address: String,
    pub(crate) overview: Arc<Overview>,
    pub(crate) raft_engine: RaftEngineKind,
    pub(crate) started: Instant,
    pub(crate) pd: PdService,
    pub(crate) tools: ToolService,
}

impl Deref for HttpState {
    type Target = Backend;

    fn deref(&self) -> &Backend {
        &self.backend
    }
}

pub(crate) use page::render;

type Shared = State<Arc<HttpState>>;

impl HttpState {
    fn replicas(&self) -> Arc<Replicas> {
        self.overview.replicas.recent(&self.store.local_regions())
    }

    /// Returns how long a page waits for the scheduler.
    fn scheduler_time(&self) -> Duration {
        self.config.scheduler.forward_time
    }
}

/// Returns the plain HTTP routes.
pub(crate) fn routes(state: HttpState) -> Router {
    let login = get(page::login::form)
        .post(page::login::submit)
        .layer(DefaultBodyLimit::max(page::login::FORM_BYTES_MAX));
    Router::new()
        .route("/", get(page::cluster))
        .route("/nodes/{id}", get(page::node))
        .route("/regions/{id}", get(page::region))
        .route("/find", get(page::find))
        .route("/login", login)
        .route("/page.css", get(async || strata_gateway::html::style()))
        .route("/page.js", get(page::script))
        .route("/why", get(why))
        .route("/slow", get(slow::list))
        .route("/healthz", get(health))
        .route("/readyz", get(ready))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .route("/debug/regions", get(replicas))
        .route("/debug/regions/{id}", get(region_state))
        .route("/pd/api/v1/regions", get(regions))
        .route("/pd/api/v1/stores", get(stores))
        .route("/pd/api/v1/members", get(members))
        .route("/pd/api/v1/version", get(tikv::version))
        .route("/pd/api/v1/health", get(tikv::health))
        .route("/pd/api/v1/config", get(tikv::scheduler_config))
        .route("/config", get(tikv::store_config))
        .merge(keyspaces::routes())
        .with_state(Arc::new(state))
}

/// Handles unknown paths: gRPC calls get `UNIMPLEMENTED`, and other requests get 404.
pub(crate) async fn unknown(request: axum::extract::Request) -> Response {
    let is_grpc = request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let path = request.uri().path();
    if is_grpc {
        return protocol::unknown_method(path).into_http::<axum::body::Body>();
    }
    refuse(StatusCode::NOT_FOUND, protocol::unknown_page(path))
}

fn response(mut value: Value) -> Response {
    add_string_forms(&mut value);
    (
        [(header::CONTENT_TYPE, "application/json")],
        format!("{value}\n"),
    )
        .into_response()
}

fn refuse(code: StatusCode, reason: &str) -> Response {
    (code, response(json!({ "error": reason }))).into_response()
}

/// Returns 200 once the store participates in its cluster, until the store begins to shut down.
async fn health(State(state): Shared) -> Response {
    match state.control.unready_reason() {
        None => response(json!({ "health": "ok" })),
        Some(reason) => refuse(StatusCode::SERVICE_UNAVAILABLE, &reason),
    }
}

/// Returns 200 if the node is healthy and caught up, and knows the leader of every region that it
/// holds.
async fn ready(State(state): Shared) -> Response {
    let Some(mut reason) = state.replicas().unready_reason(&state.control) else {
        return response(json!({ "ready": true }));
    };
    if let Some(refusal) = state.overview.evaluation().page.refusal() {
        reason += &format!("; {refusal}");
    }
    refuse(StatusCode::SERVICE_UNAVAILABLE, &reason)
}

/// Returns the cluster's findings, and the number of nodes whose state was used to compute them.
/// `strata why` uses this endpoint.
async fn why(State(state): Shared, sight: Sight) -> Response {
    if state.cluster.is_removed() {
        return refuse(StatusCode::GONE, REMOVED);
    }
    state.overview.refresh(&state.control, render).await;
    let mut page = state.overview.evaluation().page.clone();
    for finding in &mut page.findings {
        let kind = finding.known_kind();
        if let Some(cause) = kind.and_then(|kind| sight.other_cause(kind, finding.store_id)) {
            finding.cause = cause;
        }
    }
    response(json!(page))
}

/// Returns this store's replicas, grouped by voters and leader.
async fn replicas(State(state): Shared) -> Response {
    let stores = state.control.connectivity();
    let groups = state.replicas().groups(stores.as_ref());
    let groups = groups.iter().map(|group| {
        json!({
            "voters": group.voters,
            "leader": Some(group.leader).filter(|id| *id != 0),
            "regions": group.regions,
            "region_ids": group.region_ids,
        })
    });
    response(json!({ "groups": Value::from_iter(groups) }))
}

async fn status(State(state): Shared) -> Response {
    let regions = state.store.local_regions();
    let led = state.replicas().user_leaders;
    let disk = state.host.disk.usage();
    let page = StatusPage {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        supported_level: KNOWN_LEVEL,
        regions: regions.user_regions(),
        leaders: led,
        uptime_seconds: state.started.elapsed().as_secs(),
        raft_engine: state.raft_engine.to_string(),
        disk: Disk {
            capacity_bytes: disk.bytes,
            available_bytes: disk.free_bytes,
            used_bytes: disk.used_bytes,
            reserve_bytes: state.config.store.reserve_space.0,
        },
        wall_clock: WallClock {
            ahead_ms: state.control.wall_clock_ahead_ms(),
            steps: state.metrics.wall_clock_steps.get(),
        },
        connection_shortage: state.slots.shortage(),
        ..StatusPage::of(&state.control)
    };
    response(json!(page))
}

async fn metrics(State(state): Shared) -> Response {
    let usage = state.overview.usage(&state.control).unwrap_or_default();
    let text = state.metrics.render(&state.store.metrics())
        + &render_txn(&state.txn)
        + &render_usage(&usage);
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}

async fn region_state(State(state): Shared, Path(id): Path<String>) -> Response {
    let Ok(region_id) = id.parse::<u64>() else {
        return refuse(StatusCode::BAD_REQUEST, "the region ID must be a number");
    };
    match state.store.region_state(region_id) {
        Some(region) => response(json::region_state(
            &region,
            &state.network.snapshots.of_region(region_id),
            &state.store.metrics().write_stages.samples_of(region_id),
            state.metrics.samples_of(region_id),
        )),
        None => refuse(
            StatusCode::NOT_FOUND,
            &format!("region {region_id} has no replica on this store"),
        ),
    }
}

/// Responds with the result of a call to the scheduler.
fn relay<T>(result: tonic::Result<tonic::Response<T>>, show: impl FnOnce(T) -> Value) -> Response {
    match result {
        Ok(found) => response(show(found.into_inner())),
        Err(status) => refuse(StatusCode::SERVICE_UNAVAILABLE, status.message()),
    }
}

async fn regions(State(state): Shared) -> Response {
    let request = Request::new(ScanRegionsRequest::default());
    let result = state
        .pd
        .at_leader(None, request, calls::ScanRegions, state.scheduler_time())
        .await;
    relay(result, |found| json::regions(&found))
}

async fn stores(State(state): Shared) -> Response {
    let request = Request::new(StatusRequest {});
    let result = state.tools.status(request, state.scheduler_time()).await;
    relay(result, |mut found| {
        // Tools connect to these addresses.
        for store in found.stores.iter_mut().flat_map(|status| &mut status.store) {
            state.cluster.hide_if_barred(store.id, &mut store.address);
            store.peer_address.clone_from(&store.address);
            store.status_address.clone_from(&store.address);
        }
        json::stores(&found)
    })
}

async fn members(State(state): Shared) -> Response {
    let request = Request::new(Default::default());
    let result = state.pd.get_members(request, state.scheduler_time()).await;
    relay(result, |found| json::members(&found))
}
