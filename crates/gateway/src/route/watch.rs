//! Opens a watch.

use http::HeaderValue;
use strata_client::Scan;
use strata_client::internal::moment::Moment;

use super::time::At;
use super::{Call, content, only};
use crate::Response;
use crate::problem::{Code, Result};
use crate::watch::{Start, Watcher};

pub(super) async fn open(call: &Call<'_>) -> Result<Response> {
    let query = &call.query;
    let range = match (query.bytes("prefix"), query.bytes("key")) {
        (Some(prefix), None) => Scan::prefix(prefix),
        (None, Some(key)) if !key.is_empty() => only(&key),
        _ => return Err(Code::Invalid.because("a watch needs either `prefix` or `key`")),
    };
    let since = query.get("since", "a version")?;
    let start = match (since, query.flag("snapshot")?) {
        (None, false) => Start::Now,
        (None, true) => Start::Snapshot,
        (Some(version), false) => Start::Since(version),
        (Some(_), true) => {
            return Err(Code::Invalid.because("a watch takes either `since` or `snapshot`"));
        }
    };
    let clients = call.clients().await?;
    let watcher = Watcher::join(call.gateway, &clients, &range, start, call.slot.bytes).await?;
    // The watcher gets every erasure from now on, and this check finds the earlier ones.
    if let Some(version) = since {
        drop(
            At(Moment::Version(version))
                .begin(&clients.txn, &range, None)
                .await?,
        );
    }
    let mut response = content("application/x-ndjson", watcher.into_body());
    response
        .headers_mut()
        .insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}
