//! Decides whether a single-key raw call is sent on its store's stream or as a unary call.
//!
//! Calls on a stream share messages, which saves CPU time in the client and the store. However, a
//! call on a stream cannot be cancelled, and its outcome is unknown whenever the stream ends. A
//! client therefore uses the stream only while it is busy.

use crate::attempt::{Core, Kind};
use crate::call::Call;
use crate::streams::{Request, Response, Sent};
use std::sync::Arc;
use std::time::Duration;
use strata_proto::kvrpcpb;
use tonic::Status;

/// A client is busy while it has more than this many single-key calls in flight.
const UNARY_CALLS_MAX: usize = 16;
/// The store must give up on a request this long before the client does, so that its refusal
/// arrives in time. For unary calls, the store subtracts such a margin itself.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

macro_rules! define_calls {
    ($($method:ident $variant:ident $request:ident $response:ident),*) => {
        impl Core {
            $(pub(crate) async fn $method(
                &self,
                call: Call,
                kind: Kind,
                mut request: kvrpcpb::$request,
            ) -> tonic::Result<tonic::Response<kvrpcpb::$response>> {
                request.context = Some(call.context.clone());
                let counted = self.raw_calls.clone();
                let in_flight = Arc::strong_count(&counted) - 1;
                let is_busy = in_flight > UNARY_CALLS_MAX
                    || call.environment.simulator().is_some_and(|simulator| simulator.is_busy());
                if is_busy {
                    let command = Request::$variant(request.clone());
                    let time = call.time.saturating_sub(DEADLINE_MARGIN).max(call.time / 2);
                    if let Sent::OnStream(sent) = self.streams.send_to(&call, command, time) {
                        let response = if kind == Kind::Read {
                            sent.await
                        } else {
                            self.abandoned.track(sent, &call, &request.key).await
                        };
                        return match response? {
                            Response::$variant(response) => Ok(tonic::Response::new(response)),
                            _ => Err(Status::unavailable("the response is for another command")),
                        };
                    }
                }
                call.environment.$method(call.connection, request, call.time).await
            })*
        }
    };
}

define_calls!(
    raw_get RawGet RawGetRequest RawGetResponse,
    raw_put RawPut RawPutRequest RawPutResponse,
    raw_delete RawDelete RawDeleteRequest RawDeleteResponse
);
