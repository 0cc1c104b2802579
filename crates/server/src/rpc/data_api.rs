//! The hook through which a node serves `/api`.
//!
//! The implementation is a client of the cluster, so the binary supplies it. It gets a runtime of
//! its own, where its sockets, timers and tasks delay neither Raft nor the probes.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderValue, Request, Response, StatusCode, Version, header};
use axum::response::IntoResponse;
use futures::future::BoxFuture;
use prometheus::{IntCounter, IntCounterVec};
use serde_json::json;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::metrics::ServerMetrics;

/// A request to the HTTP API.
pub type ApiRequest = Request<Body>;
/// A response of the HTTP API.
pub type ApiResponse = Response<Body>;

/// An implementation of the HTTP API.
pub trait DataApi: Send + Sync {
    /// Serves a request. `user` is `None` without TLS, and empty if the certificate has no valid
    /// name. The client's `SocketAddr` is an extension of the request. The future is dropped if the
    /// client leaves. The network threads poll the body.
    fn serve(&self, user: Option<String>, request: ApiRequest) -> BoxFuture<'static, ApiResponse>;

    /// Returns the number of open watches.
    fn watchers(&self) -> usize;

    /// Returns how many bytes of the memory budget are in use.
    fn memory_used(&self) -> usize;
}

pub(super) fn is_api(path: &str) -> bool {
    path == "/api" || path.starts_with("/api/")
}

/// Why the node does not pass a request on.
pub(super) enum Refusal {
    Denied(String),
    Unavailable(&'static str),
}

impl Refusal {
    fn response(&self, version: Version) -> ApiResponse {
        let (status, code, detail) = match self {
            Refusal::Denied(detail) => (StatusCode::FORBIDDEN, "denied", detail.as_str()),
            Refusal::Unavailable(detail) => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable", *detail)
            }
        };
        let problem = json!({
            "status": status.as_u16(),
            "title": status.canonical_reason(),
            "detail": detail,
            "code": code,
        });
        let headers = [
            (header::CONTENT_TYPE, "application/problem+json"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-store"),
            (header::CONTENT_SECURITY_POLICY, "sandbox"),
        ];
        let mut response = (status, headers, format!("{problem}\n")).into_response();
        // The next request on this connection would be refused too.
        if version < Version::HTTP_2 {
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Runs a [`DataApi`].
pub(crate) struct ApiRunner {
    api: Arc<dyn DataApi>,
    /// `None` only during `drop`.
    runtime: Option<Runtime>,
    /// Whether new requests are refused. Each request in flight holds a receiver.
    draining: watch::Sender<bool>,
    responses: IntCounterVec,
    unserved: IntCounter,
}

impl ApiRunner {
    /// Starts as many threads as the network runtime has.
    pub(crate) fn start(api: Arc<dyn DataApi>, metrics: &ServerMetrics) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("http-api")
            .worker_threads(Handle::current().metrics().num_workers())
            .enable_all()
            .build()?;
        let gauge = |read: fn(&dyn DataApi) -> usize| {
            let api = api.clone();
            Box::new(move || read(&*api) as f64)
        };
        metrics.register_http_api(gauge(|api| api.watchers()), gauge(|api| api.memory_used()));
        Ok(ApiRunner {
            api,
            runtime: Some(runtime),
            draining: watch::Sender::new(false),
            responses: metrics.http_api_responses.clone(),
            unserved: metrics.requests_unserved.clone(),
        })
    }

    /// Responds to a request, given its user or the reason to refuse it.
    pub(super) async fn respond(
        &self,
        user: Result<Option<String>, Refusal>,
        request: ApiRequest,
    ) -> ApiResponse {
        let in_flight = self.draining.subscribe();
        let is_draining = *in_flight.borrow();
        let response = match (user, &self.runtime) {
            (Err(refusal), _) => refusal.response(request.version()),
            (Ok(user), Some(runtime)) if !is_draining => {
                // A `JoinSet` aborts its task when it is dropped.
                let mut task = JoinSet::new();
                task.spawn_on(self.api.serve(user, request), runtime.handle());
                let ended = task.join_next().await.expect("a task was spawned");
                ended.expect("the HTTP API does not panic")
            }
            (Ok(_), _) => Refusal::Unavailable("this node is stopping").response(request.version()),
        };
        self.responses
            .with_label_values(&[response.status().as_str()])
            .inc();
        if response.status().is_server_error() {
            self.unserved.inc();
        }
        response
    }

    /// Refuses new requests, and waits until the others have their response headers.
    pub(crate) async fn drain(&self) {
        self.draining.send_replace(true);
        self.draining.closed().await;
    }
}

impl Drop for ApiRunner {
    fn drop(&mut self) {
        // A thread of another runtime must not wait for this one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
