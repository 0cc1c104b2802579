//! The wire format of calls to the leader of region 1, and of their errors.
//!
//! A header marks a call that one node forwards to another. If the receiving node is not the
//! leader, it refuses the call. The error's metadata says so, and names the leader's store if
//! that is known.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use strata_control::{Call, CallError, Control, Origin, Reply, SystemCall, old_words};
use strata_proto::rpc::{Method, Rpc, Timeout};
use strata_proto::stratapb::Role;
use strata_proto::unary::{AnyMessage, Received};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Request, Response, Status};

use super::handlers::{Handlers, RpcResult};
use crate::security::FORWARDED;

/// The key in an error's metadata that holds the store ID of region 1's leader, or nothing if it is
/// unknown. It marks the error as [`CallError::NotLeader`].
const LEADER: &str = "strata-leader";

/// Adds a handler for each call of the control plane that has none yet. It passes the call on
/// unchanged. PD's calls and those of clients get none, because they need checks of their own.
pub(crate) fn register_remaining(control: &Arc<Control>, handlers: &mut Handlers) {
    type Decode = fn(Received) -> Result<Call, Status>;
    macro_rules! conversions {
        ($($call:ident: $method:ty,)+) => {
            const CALLS: &[(&Rpc, Decode)] =
                &[$((<$method>::RPC, |message| message.decode().map(Call::$call)),)+];

            fn into_message(reply: Reply) -> AnyMessage {
                match reply {
                    $(Reply::$call(message) => Box::new(message),)+
                }
            }
        };
    }
    strata_proto::with_control_calls!(conversions);
    for (rpc, decode) in CALLS {
        let needs_no_check = rpc.path.starts_with("/stratapb.")
            && rpc
                .callers
                .role()
                .is_some_and(|role| role.includes(Role::Viewer));
        if !needs_no_check || handlers.get(rpc.path).is_some() {
            continue;
        }
        assert_ne!(rpc.timeout, Timeout::Unused, "{}", rpc.path);
        let control = control.clone();
        handlers.untyped_unary(
            rpc,
            Arc::new(move |request, time| {
                let control = control.clone();
                Box::pin(async move {
                    let origin = origin(request.metadata());
                    let call = decode(request.into_inner())?;
                    let reply = control.serve(call, origin, time).await.map_err(status)?;
                    Ok(Response::new(into_message(reply)))
                })
            }),
        );
    }
}

/// Serves an RPC by passing it to the leader of region 1.
pub(crate) async fn serve<Q, C: SystemCall>(
    control: &Control,
    request: Request<Q>,
    call: fn(Q) -> C,
    time: Duration,
) -> RpcResult<C::Response> {
    let origin = origin(request.metadata());
    let response = control.call(call(request.into_inner()), origin, time).await;
    response.map(Response::new).map_err(status)
}

/// Returns whether another node has forwarded the call.
pub(crate) fn origin(metadata: &MetadataMap) -> Origin {
    match metadata.contains_key(FORWARDED) {
        true => Origin::Forwarded,
        false => Origin::Direct,
    }
}

/// Builds a request that is marked as forwarded and has a timeout.
pub(crate) fn forwarding<T>(message: T, time: Duration) -> Request<T> {
    let mut request = marked(message);
    request.set_timeout(time);
    request
}

/// Builds a request that is marked as forwarded but has no timeout, for long-lived streams.
pub(crate) fn marked<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let marker = MetadataValue::from_static("1");
    request.metadata_mut().insert(FORWARDED, marker);
    request
}

/// Converts a `CallError` to a gRPC status.
pub(crate) fn status(error: CallError) -> Status {
    let code = match error {
        CallError::NotLeader(leader) => return not_leader(error.to_string(), leader),
        CallError::Unreachable(_) | CallError::Unavailable(_) => Code::Unavailable,
        CallError::Pending(_) => Code::Aborted,
        CallError::Invalid(_) => Code::InvalidArgument,
        CallError::NotFound(_) => Code::NotFound,
        CallError::Exhausted(_) => Code::ResourceExhausted,
        CallError::Unsupported(_) => Code::Unimplemented,
    };
    Status::new(code, error.to_string())
}

/// Returns the status with which a node sends the caller to the leader of region 1.
pub(crate) fn not_leader(message: String, leader: Option<u64>) -> Status {
    let mut status = Status::unavailable(message);
    let hint = leader.map_or(MetadataValue::from_static(""), MetadataValue::from);
    status.metadata_mut().insert(LEADER, hint);
    status
}

/// Converts a gRPC status to a `CallError`.
pub(crate) fn call_error(status: Status) -> CallError {
    let text = status.message().to_owned();
    let hint = status.metadata().get(LEADER);
    match status.code() {
        Code::Unavailable if hint.is_some() || old_words::is_not_leader(&text) => {
            CallError::NotLeader(hint.and_then(|hint| hint.to_str().ok()?.parse().ok()))
        }
        // A status with a `source` error was created by this node's gRPC client. A status without a
        // `source` was sent by the other node.
        Code::Unavailable if status.source().is_none() => CallError::Unavailable(text),
        Code::Aborted => CallError::Pending(text),
        Code::InvalidArgument => CallError::Invalid(text),
        Code::NotFound => CallError::NotFound(text),
        Code::ResourceExhausted => CallError::Exhausted(text),
        Code::Unimplemented => CallError::Unsupported(text),
        _ => CallError::Unreachable(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_leader_is_recognized_without_words_and_from_the_last_release() {
        for status in [
            not_leader("any words".to_owned(), None),
            Status::unavailable("this node is not leader of the scheduler"),
        ] {
            assert_eq!(call_error(status), CallError::NotLeader(None));
        }
    }

    #[test]
    fn leader_errors_round_trip_through_a_grpc_status() {
        let reason = || "the reason".to_owned();
        for error in [
            CallError::NotLeader(None),
            CallError::NotLeader(Some(3)),
            CallError::Unavailable(reason()),
            CallError::Pending(reason()),
            CallError::Invalid(reason()),
            CallError::NotFound(reason()),
            CallError::Exhausted(reason()),
            CallError::Unsupported(reason()),
        ] {
            assert_eq!(call_error(status(error.clone())), error);
        }
    }

    #[test]
    fn not_leader_error_has_the_code_and_words_that_clients_expect() {
        for leader in [None, Some(3)] {
            let refusal = status(CallError::NotLeader(leader));
            assert_eq!(refusal.code(), Code::Unavailable);
            assert!(refusal.message().contains("is not leader"), "{refusal}");
        }
    }

    #[test]
    fn forwarded_calls_carry_a_marker_and_a_timeout() {
        let request = forwarding((), Duration::from_millis(600));
        assert_eq!(origin(request.metadata()), Origin::Forwarded);
        assert_eq!(
            crate::rpc::deadline::grpc_timeout(request.metadata()),
            Some(Duration::from_millis(600))
        );
        assert_eq!(origin(&MetadataMap::new()), Origin::Direct);
    }
}
