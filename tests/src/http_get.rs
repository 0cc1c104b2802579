//! Blocking HTTP `GET`, with or without TLS.

use std::time::Duration;
use strata_client::Security;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Status and body of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The response body.
    pub body: String,
}

/// Fetches a path from a node.
///
/// # Errors
/// The node sent no HTTP response.
pub fn http_get(address: &str, path: &str) -> anyhow::Result<HttpResponse> {
    page(address, path, None)
}

/// Fetches a path from a node, over TLS if `security` is set.
///
/// # Errors
/// See [`http_get`].
pub(crate) fn page(
    address: &str,
    path: &str,
    security: Option<&Security>,
) -> anyhow::Result<HttpResponse> {
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(strata_net::http_get(address, path, TIMEOUT, security))
    };
    // Use a separate thread, because the caller's thread may already have a runtime.
    let response = std::thread::scope(|scope| scope.spawn(run).join().expect("it does not panic"));
    let (status, body) = response?;
    Ok(HttpResponse { status, body })
}
