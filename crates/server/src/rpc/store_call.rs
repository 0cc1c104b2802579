//! Wraps calls to the store in futures.
//!
//! The store responds through a callback, exactly once. Dropping the future, for example when a
//! client disconnects, cancels the request unless it has already been proposed.

use strata_raftstore::{Error, RegionResponse, Request, StoreHandle, Timeline};
use tokio::sync::oneshot;

/// Executes a request and waits for its result.
pub async fn call(store: &StoreHandle, request: Request) -> Result<RegionResponse, Error> {
    traced_call(store, request, &mut Timeline::default()).await
}

/// Like [`call`], but also sets `timeline` to that of the request.
pub(crate) async fn traced_call(
    store: &StoreHandle,
    request: Request,
    timeline: &mut Timeline,
) -> Result<RegionResponse, Error> {
    mapped_call(store, request, timeline, |response| response).await
}

/// Like [`traced_call`], but `map` takes the response on the thread that has produced it.
pub(crate) async fn mapped_call<T: Send + 'static>(
    store: &StoreHandle,
    request: Request,
    timeline: &mut Timeline,
    map: impl FnOnce(RegionResponse) -> T + Send + 'static,
) -> Result<T, Error> {
    let (reply, response) = oneshot::channel();
    let token = store.execute(
        request,
        Box::new(move |result| {
            // Sending fails if the handler was cancelled, in which case no response is needed.
            let _ = reply.send(result.map(map));
        }),
    );
    *timeline = token.timeline();
    let result = response
        .await
        .unwrap_or_else(|_| Err(Error::Stopping("the request was dropped".to_owned())));
    token.detach();
    result
}

/// Returns the error for a response of the wrong kind, which the store should never produce.
pub(crate) fn unexpected(response: &RegionResponse) -> Error {
    Error::Stopping(format!("unexpected response type: {response:?}"))
}
