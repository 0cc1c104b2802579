//! The hook through which a port passes `/api` to its node.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};
use futures::future::BoxFuture;

/// Responds to a request under `/api`, given its user or the reason to refuse it.
///
/// The user is `None` without TLS or a token, and empty if the certificate has no valid name. The client's
/// `SocketAddr` is an extension of the request. If the client leaves, the future is dropped, or an
/// extension of the type `watch::Receiver<()>` closes. The network threads poll it, and the response's body.
pub type ApiHook = Arc<
    dyn Fn(Result<Option<String>, ApiRefusal>, Request<Body>) -> BoxFuture<'static, Response<Body>>
        + Send
        + Sync,
>;

/// Why a request may not use the HTTP API.
pub enum ApiRefusal {
    /// Its user lacks the right.
    Denied(String),
    /// Its token is not valid.
    Token(&'static str),
    /// Its token has ceased to be valid, and it may have written before that.
    Interrupted(&'static str),
    /// The node cannot serve it.
    Unavailable(&'static str),
}

pub(super) fn is_api(path: &str) -> bool {
    path == "/api" || path.starts_with("/api/")
}
