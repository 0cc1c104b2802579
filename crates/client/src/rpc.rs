//! What all gRPC calls share: their limits, and the meaning of a failed call's status.

use crate::error::{Error, first_line};
use std::time::Duration;
use strata_proto::refusal::{OTHER_CLUSTER, OTHER_CLUSTER_HERE};

/// Maximum size of a gRPC message, which may hold a whole batch. The stores' own limits are much
/// lower.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Wraps a message in a request with the given timeout.
pub(crate) fn timed<T>(message: T, time: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(time);
    request
}

/// Returns whether the status is final. Every node would return the same final status, so retrying
/// is pointless. An HTTP/2 error is never final, because its status code comes from the transport
/// and not from the service.
pub(crate) fn is_final(status: &tonic::Status) -> bool {
    use tonic::Code;
    let final_code = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::Unimplemented
            | Code::NotFound
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::ResourceExhausted
    );
    final_code && !is_http2_error(status)
}

/// If the status is a refusal by access control, returns the corresponding error.
pub(crate) fn denial(status: &tonic::Status) -> Option<Error> {
    let is_denied = status.code() == tonic::Code::PermissionDenied && !is_http2_error(status);
    is_denied.then(|| Error::refused(status.message()))
}

/// Returns whether a call failed while connecting, or on the stream of a node that had stopped reading it.
/// The node then never processed the request.
pub(crate) fn was_never_sent(status: &tonic::Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
        || status.metadata().contains_key(strata_proto::REST_UNREAD)
}

/// Returns whether HTTP/2 reset the stream or closed the connection. In that case the status code
/// does not come from the service, and the call may have been executed.
pub(crate) fn is_http2_error(status: &tonic::Status) -> bool {
    causes(status).any(|error| error.is::<h2::Error>())
}

/// Returns the chain of errors behind a status, which ends with the root cause.
fn causes(status: &tonic::Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |&error| error.source())
}

/// Returns whether a call failed because the node belongs to another cluster.
pub(crate) fn is_other_cluster(status: &tonic::Status) -> bool {
    OTHER_CLUSTER.matches(status.message())
}

/// Formats a status as one line for the user.
pub(crate) fn describe(status: &tonic::Status) -> String {
    let cause = cause_of(status);
    match is_other_cluster(status) {
        true => format!("{OTHER_CLUSTER_HERE} ({cause})"),
        false => cause,
    }
}

/// Returns the message of a status and its root cause, as one line.
pub(crate) fn cause_of(status: &tonic::Status) -> String {
    let mut text = first_line(status.message());
    if text.is_empty() {
        text = format!("{:?}", status.code());
    }
    if [tonic::Code::Unknown, tonic::Code::Unavailable].contains(&status.code())
        && let Some(root) = causes(status).last().map(ToString::to_string)
        && !text.contains(&root)
    {
        text = format!("{text}: {root}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http2_error_is_not_a_final_status() {
        for reason in [
            h2::Reason::ENHANCE_YOUR_CALM,
            h2::Reason::INADEQUATE_SECURITY,
            h2::Reason::CANCEL,
        ] {
            let status = tonic::Status::from_error(h2::Error::from(reason).into());
            assert!(
                !is_final(&status) && denial(&status).is_none(),
                "{status:?}"
            );
        }
        assert!(is_final(&tonic::Status::resource_exhausted("too large")));
        assert!(is_final(&tonic::Status::permission_denied("not here")));
        assert!(!is_final(&tonic::Status::unavailable("later")));
    }
}
