//! Checks the cluster ID in the header of a PD request.

use std::time::Duration;

use strata_control::Control;
use strata_proto::pdpb::RequestHeader;
use strata_proto::refusal::OTHER_CLUSTER;
use tonic::Status;

use crate::rpc::forwarding::status;

/// Waits until this node knows its cluster ID, and checks the header against that ID. Returns the
/// cluster ID.
pub(super) async fn await_cluster_id(
    control: &Control,
    header: Option<RequestHeader>,
    time: Duration,
) -> Result<u64, Status> {
    let cluster_id = control.client_cluster_id(time).await.map_err(status)?;
    check_header(header, cluster_id).map(|()| cluster_id)
}

/// Refuses a call for another cluster. The error has the exact text that clients look for. A call
/// without a header or without a cluster ID is accepted.
pub(super) fn check_header(header: Option<RequestHeader>, cluster_id: u64) -> Result<(), Status> {
    match header.map_or(0, |header| header.cluster_id) {
        0 => Ok(()),
        requested if requested == cluster_id => Ok(()),
        requested => Err(Status::failed_precondition(
            OTHER_CLUSTER.then(format_args!(", need {cluster_id} but got {requested}")),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_refused_only_if_it_names_another_cluster() {
        let requested = |cluster_id| {
            Some(RequestHeader {
                cluster_id,
                ..Default::default()
            })
        };
        for accepted in [None, requested(0), requested(9)] {
            assert!(check_header(accepted, 9).is_ok());
        }
        let refusal = check_header(requested(8), 9).unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::FailedPrecondition);
        let message = refusal.message();
        assert!(message.contains("mismatch cluster id"), "{message}");
    }
}
