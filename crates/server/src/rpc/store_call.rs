//! Wraps calls to the store in futures.
//!
//! The store responds through a callback, exactly once. Dropping the future, for example when a
//! client disconnects, cancels the request unless it has already been proposed.

use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use strata_raftstore::{
    Error, RegionResponse, Request, RequestBody, RequestHeader, StoreHandle, SystemView,
};
use strata_scheduler::SYSTEM_REGION_ID;
use tokio::sync::oneshot;

/// Executes a request and waits for its result.
pub(crate) async fn call(store: &StoreHandle, request: Request) -> Result<RegionResponse, Error> {
    let (reply, response) = oneshot::channel();
    let token = store.execute(
        request,
        Box::new(move |result| {
            // Sending fails if the handler was cancelled, in which case no response is needed.
            let _ = reply.send(result);
        }),
    );
    let result = response
        .await
        .unwrap_or_else(|_| Err(Error::Stopping("the request was dropped".to_owned())));
    token.detach();
    result
}

/// Builds a request to region 1 that times out after `time`.
pub(crate) fn system_request(store: &StoreHandle, body: RequestBody, time: Duration) -> Request {
    Request {
        header: RequestHeader {
            region_id: SYSTEM_REGION_ID,
            deadline: store.now() + time,
            ..Default::default()
        },
        body,
    }
}

/// Reads the system region linearizably, which proves that this store led it at some point during
/// the call.
pub(crate) async fn read_system(
    store: &StoreHandle,
    time: Duration,
) -> Result<Arc<dyn SystemView>, Error> {
    match call(store, system_request(store, RequestBody::SystemRead, time)).await? {
        RegionResponse::System(view) => Ok(view),
        other => Err(unexpected(&other)),
    }
}

/// Executes one command of the scheduler's state machine and returns its response.
pub(crate) async fn write_system(
    store: &StoreHandle,
    command: Bytes,
    time: Duration,
) -> Result<Bytes, Error> {
    let request = system_request(store, RequestBody::SystemWrite(command), time);
    match call(store, request).await? {
        RegionResponse::SystemWritten(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}

/// Returns the error for a response of the wrong kind, which the store should never produce.
pub(crate) fn unexpected(response: &RegionResponse) -> Error {
    Error::Stopping(format!("unexpected response type: {response:?}"))
}
