//! Serves QueryRegion, a stream of lookups with many keys and IDs per request. Go clients use it to
//! find regions.
//!
//! Each request gets one response, in order. Clients wait without a timeout, so the response is
//! sent immediately, even if a region currently has no leader.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use strata_control::{Control, Origin, calls};
use strata_proto::pdpb::{QueryRegionRequest, QueryRegionResponse};
use tokio::sync::watch;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use super::header::await_cluster_id;
use crate::rpc::forwarding::status;

/// The responses of one stream.
pub(crate) type QueryRegionStream = BoxStream<QueryRegionResponse>;

/// Maximum number of lookups per request. This is ten times the number that a Go client sends.
const LOOKUPS_MAX: usize = 100_000;

/// Serves one stream until the client ends it, a request fails or the node stops.
pub(super) fn serve(
    control: Arc<Control>,
    origin: Origin,
    requests: Streaming<QueryRegionRequest>,
    mut stopping: watch::Receiver<bool>,
) -> QueryRegionStream {
    // The transport ends the stream at the first error.
    let responses = requests.and_then(move |request| respond(control.clone(), origin, request));
    Box::pin(responses.take_until(async move {
        // An error means that the sender was dropped because the node has stopped.
        let _ = stopping.wait_for(|stopping| *stopping).await;
    }))
}

async fn respond(
    control: Arc<Control>,
    origin: Origin,
    request: QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    let time = control.options().forward_time;
    await_cluster_id(&control, request.header.clone(), time).await?;
    let count = request.keys.len() + request.prev_keys.len() + request.ids.len();
    if count > LOOKUPS_MAX {
        return Err(Status::resource_exhausted(format!(
            "{count} region lookups exceed the limit of {LOOKUPS_MAX} per request"
        )));
    }
    let response = control.call(calls::QueryRegion(request), origin, time);
    response.await.map_err(status)
}
