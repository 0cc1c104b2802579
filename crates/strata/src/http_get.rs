//! Fetches a node's HTTP pages, with one-line error messages for the user.
//!
//! Another cluster may be at an address that a node advertises. Fetch pages from such addresses with
//! [`member_page`], or apply [`check_cluster`] to the node's `/status`.

use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use strata_client::{Scheduler, Security};
use strata_diagnosis::pages::region::RegionPage;
use strata_diagnosis::pages::status::StatusPage;
use strata_diagnosis::survey::{Obstacle, PageError};
use strata_proto::refusal::OTHER_CLUSTER_HERE;

/// The reason for a refusal is truncated to this length.
const REASON_CHARS_MAX: usize = 200;

/// Fetches a page and returns its status code and body. `address` may have a scheme.
///
/// # Errors
/// A one-line reason if there is no response within `time`.
pub async fn http_get(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<(u16, String), PageError> {
    let address = strata_client::normalize_endpoint(address).unwrap_or_else(|_| address.to_owned());
    let response = strata_net::http_get(&address, path, time, security).await;
    response.map_err(|error| match error.kind() {
        std::io::ErrorKind::Unsupported => Obstacle::NotHttp.because(error),
        _ => Obstacle::Other.because(error),
    })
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
) -> Result<T, PageError> {
    match http_get(address, path, time, security).await? {
        (200, body) => parse(&body),
        (403, body) => {
            let reason = String::from_iter(body.trim().chars().take(REASON_CHARS_MAX));
            let reason = crate::text::escape(reason.as_bytes());
            Err(Obstacle::Forbidden.because(format!("HTTP 403: {reason}")))
        }
        (410, _) => Err(Obstacle::Removed.because("its store was removed")),
        (status, _) => Err(Obstacle::Other.because(format!("HTTP status {status}"))),
    }
}

/// Fetches a JSON page from the advertised `address`, and checks that the node belongs to the
/// cluster. The check runs concurrently, so it adds no round trip.
///
/// # Errors
/// Same as [`json_page`] and [`check_cluster`].
pub async fn member_page<T: DeserializeOwned>(
    cluster_id: Option<u64>,
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<T, PageError> {
    let (status, page) = tokio::join!(
        json_page(address, "/status", time, security),
        json_page::<T>(address, path, time, security)
    );
    if let Ok(status) = &status {
        check_cluster(status, cluster_id)?;
    }
    page.and_then(|page| status.and(Ok(page)))
}

/// Fetches the state of a region's replica from the store that advertises `address`.
///
/// # Errors
/// Same as [`member_page`].
pub async fn region_page(
    scheduler: &Scheduler,
    address: &str,
    region_id: u64,
    time: Duration,
) -> Result<RegionPage, PageError> {
    let path = format!("/debug/regions/{region_id}");
    let security = scheduler.security().map(Arc::as_ref);
    member_page(Some(scheduler.cluster_id()), address, &path, time, security).await
}

/// Checks a node's `/status`. A node with a new data directory passes, because it has no cluster yet.
///
/// # Errors
/// The node belongs to another cluster.
pub fn check_cluster(status: &StatusPage, cluster_id: Option<u64>) -> Result<(), PageError> {
    match status.may_belong_to(cluster_id) {
        true => Ok(()),
        false => Err(Obstacle::Other.because(OTHER_CLUSTER_HERE)),
    }
}

/// Parses the body of a page.
///
/// # Errors
/// The body is not JSON, or a field has the wrong type.
pub fn parse<T: DeserializeOwned>(body: &str) -> Result<T, PageError> {
    // Going through a `Value` avoids compiling a text parser for each type.
    serde_json::from_str(body)
        .and_then(serde_json::from_value)
        .map_err(|error| Obstacle::Other.because(error))
}
