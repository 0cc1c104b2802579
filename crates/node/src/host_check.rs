//! Keeps websites away from a node's plaintext pages.
//!
//! After DNS rebinding, a website's own host name leads to a node, and its scripts may read the
//! pages, which show keys. Plaintext requests must therefore name a known host, as in the HTTP API.
//! With TLS, the browser itself rejects the node's certificate for that name.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT_ENCODING, USER_AGENT};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use strata_gateway::Gateway;
use strata_net::Security;
use strata_server::Caller;

/// The pages that show no keys, and that monitoring requests under any name.
const PROBES: [&str; 4] = ["/healthz", "/readyz", "/metrics", "/pd/api/v1/health"];

/// Adds the check to all `pages`, unless the node accepts only TLS.
pub(crate) fn guard(pages: Router, gateway: Arc<Gateway>, security: Option<&Security>) -> Router {
    match security.is_none_or(|security| security.allow_plaintext) {
        true => pages.route_layer(from_fn_with_state(gateway, check)),
        false => pages,
    }
}

async fn check(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    // The command line sends neither header. A script cannot keep a browser from sending them.
    let may_be_browser =
        head.headers.contains_key(USER_AGENT) || head.headers.contains_key(ACCEPT_ENCODING);
    let has_user = Caller::of(&head.extensions).is_ok_and(|caller| !caller.name().is_empty());
    if may_be_browser
        && !has_user
        && !PROBES.contains(&head.uri.path())
        && let Some(refusal) = gateway.refuse_unknown_host(&head)
    {
        return refusal;
    }
    next.run(Request::from_parts(head, body)).await
}
