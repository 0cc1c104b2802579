//! PD's ScatterRegion, and GetOperator, which clients poll until the scatter completes.

use strata_proto::pdpb::{ErrorType, GetOperatorResponse, OperatorStatus, ScatterRegionResponse};
use tonic::Status;

use super::leader::SchedulerLeader;
use super::response;
use crate::pd::splitter::KEYS_MAX;

/// Starts scattering the given regions.
///
/// # Errors
/// `InvalidArgument` if there are more regions than one split call can create.
pub(super) fn scatter(
    scheduler: &SchedulerLeader,
    ids: &[u64],
) -> Result<ScatterRegionResponse, Status> {
    if ids.len() > KEYS_MAX {
        return Err(Status::invalid_argument(format!(
            "{} regions exceed the limit of {KEYS_MAX} per call",
            ids.len()
        )));
    }
    let (cluster_id, now) = (scheduler.cluster.client_cluster_id(), scheduler.store.now());
    let mut leader_state = scheduler.leader_state.lock();
    let accepted = ids
        .iter()
        .filter(|id| leader_state.scatter(now, **id))
        .count();
    // Return RegionNotFound, on which clients retry. They often call before a new region has been
    // reported to the scheduler.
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

pub(super) fn operator(scheduler: &SchedulerLeader, region_id: u64) -> GetOperatorResponse {
    let cluster_id = scheduler.cluster.client_cluster_id();
    match scheduler.leader_state.lock().operator_reason(region_id) {
        Some(reason) => GetOperatorResponse {
            header: response::header(cluster_id),
            region_id,
            desc: reason.into(),
            status: OperatorStatus::Running.into(),
        },
        // Like PD, return RegionNotFound, which clients take to mean that the operator has
        // finished.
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
