//! Fetches a node's HTTP pages, with one-line error messages for the user.

use serde::de::DeserializeOwned;
use std::time::Duration;
use strata_client::Security;

/// The reason for a refusal is truncated to this length.
const REASON_CHARS_MAX: usize = 200;

/// Fetches a page and returns its status code and body.
///
/// # Errors
/// A one-line reason if there is no response within `time`.
pub async fn http_get(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<(u16, String), String> {
    let response = strata_net::http_get(address, path, time, security).await;
    response.map_err(|error| error.to_string())
}

/// Fetches a page and parses it as JSON.
///
/// # Errors
/// Same as [`http_get`], and also if the status is not 200 or the body is not such a page.
pub async fn json_page<T: DeserializeOwned>(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<T, String> {
    match http_get(address, path, time, security).await? {
        (200, body) => parse(&body),
        (status, _) => Err(format!("HTTP status {status}")),
    }
}

/// Like [`json_page`], but for a page that may be unavailable because the node's store was removed
/// or the node's version is too old.
///
/// # Errors
/// Same as [`json_page`]. In those two cases, the message names the cause instead of the HTTP
/// status.
pub async fn explained_page<T: DeserializeOwned>(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<T, String> {
    match http_get(address, path, time, security).await? {
        (200, body) => parse(&body),
        (403, body) => Err(format!(
            "HTTP 403: {}",
            crate::text::escape(
                String::from_iter(body.trim().chars().take(REASON_CHARS_MAX)).as_bytes()
            )
        )),
        (410, _) => Err("its store was removed".to_owned()),
        (404, _) => Err("its version does not support this request".to_owned()),
        (status, _) => Err(format!("HTTP {status}")),
    }
}

/// Parses the body of a page.
///
/// # Errors
/// The body is not JSON, or a field has the wrong type.
pub fn parse<T: DeserializeOwned>(body: &str) -> Result<T, String> {
    // Going through a `Value` avoids compiling a text parser for each type.
    serde_json::from_str(body)
        .and_then(serde_json::from_value)
        .map_err(|error| error.to_string())
}
