//! Runs the HTTP API. It gets a runtime of its own, where its sockets, timers and tasks delay neither
//! Raft nor the probes.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderValue, Request, Response, Version, header};
use strata_access::{Permissions, find_user, keyspace_name, listed_scopes};
use strata_gateway::{Gateway, OwnNode, Settings};
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, Grant};
use strata_server::config::sizing::Budgets;
use strata_server::{ApiHook, ApiRefusal, Backend, NodeError, ServerMetrics};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) struct Api {
    pub(crate) gateway: Arc<Gateway>,
    /// `None` only during `drop`.
    runtime: Option<Runtime>,
    /// Ends the watches and the waiting requests.
    stopping: watch::Sender<bool>,
    /// Whether new requests are refused. Each request in flight holds a receiver.
    draining: watch::Sender<bool>,
    metrics: Arc<ServerMetrics>,
}

impl Api {
    /// Starts as many threads as the network runtime has.
    pub(crate) fn start(backend: &Backend, node: OwnNode) -> Result<Arc<Self>, NodeError> {
        let runtime = Builder::new_multi_thread()
            .thread_name("http-api")
            .worker_threads(Handle::current().metrics().num_workers())
            .enable_all()
            .build()
            .map_err(|error| NodeError::Refused(format!("cannot start the HTTP API: {error}")))?;
        let stopping = watch::Sender::new(false);
        let gateway = Gateway::new(settings(backend, node, stopping.subscribe()));
        // The gateway reaches the metrics through the control plane, so they must not own it.
        let gauge = |read: fn(&Gateway) -> usize| {
            let gateway = Arc::downgrade(&gateway);
            Box::new(move || gateway.upgrade().map_or(0, |gateway| read(&gateway)) as f64)
        };
        let metrics = backend.metrics.clone();
        metrics.register_http_api(gauge(Gateway::watchers), gauge(Gateway::memory_used));
        Ok(Arc::new(Api {
            gateway,
            runtime: Some(runtime),
            stopping,
            draining: watch::Sender::new(false),
            metrics,
        }))
    }

    pub(crate) fn hook(self: &Arc<Self>) -> ApiHook {
        let api = self.clone();
        Arc::new(move |user, request| Box::pin(api.clone().respond(user, request)))
    }

    async fn respond(
        self: Arc<Self>,
        user: Result<Option<String>, ApiRefusal>,
        request: Request<Body>,
    ) -> Response<Body> {
        let in_flight = self.draining.subscribe();
        let is_draining = *in_flight.borrow();
        let response = match (user, &self.runtime) {
            (Err(refusal), _) => refuse(refusal, request.version()),
            (Ok(user), Some(runtime)) if !is_draining => {
                // A `JoinSet` aborts its task when it is dropped.
                let mut task = JoinSet::new();
                task.spawn_on(self.gateway.clone().serve(user, request), runtime.handle());
                let ended = task.join_next().await.expect("a task was spawned");
                ended.expect("the HTTP API does not panic")
            }
            (Ok(_), _) => refuse(
                ApiRefusal::Unavailable("this node is stopping"),
                request.version(),
            ),
        };
        (self.metrics.http_api_responses)
            .with_label_values(&[response.status().as_str()])
            .inc();
        if response.status().is_server_error() {
            self.metrics.requests_unserved.inc();
        }
        response
    }

    /// Ends all waits, refuses new requests, and waits until the others have their response headers.
    pub(crate) async fn drain(&self) {
        self.stopping.send_replace(true);
        self.draining.send_replace(true);
        self.draining.closed().await;
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        // A thread of another runtime must not wait for this one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn settings(backend: &Backend, node: OwnNode, stopping: watch::Receiver<bool>) -> Settings {
    let (control, cluster) = (backend.control.clone(), backend.cluster.clone());
    let (access, grants) = (cluster.clone(), cluster.clone());
    let host = node.address.rsplit_once(':').map(|(host, _)| host);
    let hosts = backend.config.http_hosts().chain(host);
    Settings {
        security: backend.network.connections.connector.security.clone(),
        memory_bytes: Budgets::of(&backend.config).http_api as usize,
        wait_bytes: Budgets::of(&backend.config).http_waits as usize,
        hosts: hosts.map(str::to_ascii_lowercase).collect(),
        node,
        is_enabled: Arc::new(move || {
            (cluster.decisions().http_api).is_some_and(|switch| switch.enabled)
        }),
        is_cut_off: Arc::new(move || control.connectivity().is_some_and(|links| links.is_cut_off)),
        keyspaces: Arc::new(move |user| keyspaces(&Permissions::new(access.access(), &user))),
        default_keyspace: Arc::new(move |user| only_keyspace(&grants.access(), user)),
        stopping,
    }
}

/// Returns the name of a keyspace, if the user may use no other keys.
fn only_keyspace(policy: &AccessPolicy, user: &str) -> Option<String> {
    let user = find_user(policy, user).filter(|_| policy.enabled)?;
    match &user.grants[..] {
        [
            Grant {
                keys: Some(Keys::KeyspaceId(id)),
                ..
            },
        ] => Some(keyspace_name(policy, *id)),
        _ => None,
    }
}

/// Returns the names of the keyspaces that a user may read. The others stay secret.
fn keyspaces(user: &Permissions) -> Vec<String> {
    let scopes = listed_scopes(user.policy()).into_iter();
    let granted = scopes.filter(|(scope, _)| {
        scope.keyspace_id.is_some() && scope.prefix.is_empty() && user.admit_usage(scope).is_ok()
    });
    granted.map(|(_, row)| row.keyspace).collect()
}

fn refuse(refusal: ApiRefusal, version: Version) -> Response<Body> {
    let mut response = match refusal {
        ApiRefusal::Token(detail) => return strata_gateway::invalid_token(detail),
        ApiRefusal::Interrupted(detail) => return strata_gateway::interrupted(detail),
        ApiRefusal::Denied(detail) => strata_gateway::denied(&detail),
        ApiRefusal::Unavailable(detail) => strata_gateway::unavailable(detail),
    };
    // The next request on this connection would be refused too.
    if version < Version::HTTP_2 {
        (response.headers_mut()).insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}
