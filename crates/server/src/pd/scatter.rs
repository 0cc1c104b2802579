//! PD's ScatterRegion, and GetOperator, with which clients wait for it.

use strata_proto::pdpb::{ErrorType, GetOperatorResponse, OperatorStatus, ScatterRegionResponse};
use tonic::Status;

use super::leader::SchedulerLeader;
use super::response;
use crate::pd::splitter::KEYS_MAX;

/// # Errors
/// `InvalidArgument` for more regions than one call can split off.
pub(super) fn scatter(
    leadership: &SchedulerLeader,
    ids: &[u64],
) -> Result<ScatterRegionResponse, Status> {
    if ids.len() > KEYS_MAX {
        return Err(Status::invalid_argument(format!(
            "{} regions exceed the limit of {KEYS_MAX} per call",
            ids.len()
        )));
    }
    let (cluster_id, now) = (
        leadership.cluster.client_cluster_id(),
        leadership.store.now(),
    );
    let mut leader_state = leadership.leader_state.lock();
    let accepted = ids
        .iter()
        .filter(|id| leader_state.scatter(now, **id))
        .count();
    // Clients retry on this error, and often call before a new region's first report.
    let header = match ids
        .iter()
        .find(|id| leader_state.directory().by_id(**id).is_none())
    {
        Some(id) if accepted == 0 => response::error_header(
            cluster_id,
            ErrorType::RegionNotFound,
            format!("region {id} not found"),
        ),
        _ => response::header(cluster_id),
    };
    Ok(ScatterRegionResponse {
        header,
        finished_percentage: response::percentage(accepted, ids.len()),
    })
}

pub(super) fn operator(leadership: &SchedulerLeader, region_id: u64) -> GetOperatorResponse {
    let cluster_id = leadership.cluster.client_cluster_id();
    match leadership.leader_state.lock().operator_reason(region_id) {
        Some(reason) => GetOperatorResponse {
            header: response::header(cluster_id),
            region_id,
            desc: reason.into(),
            status: OperatorStatus::Running.into(),
        },
        // As in PD. Clients take it for the end of the operator.
        None => GetOperatorResponse {
            header: response::error_header(
                cluster_id,
                ErrorType::RegionNotFound,
                format!("region {region_id} has no operator"),
            ),
            ..GetOperatorResponse::default()
        },
    }
}
