//! Serves PD's ScatterRegion and GetOperator. Clients poll GetOperator until the scatter completes.

use strata_proto::pdpb::{ErrorType, GetOperatorResponse, OperatorStatus, ScatterRegionResponse};

use super::{Leader, SPLIT_KEYS_MAX, response};
use crate::calls::CallError;

impl Leader {
    /// Starts scattering the given regions.
    ///
    /// # Errors
    /// The number of regions exceeds the limit, which is the same as for split keys.
    pub(super) fn scatter(&self, ids: &[u64]) -> Result<ScatterRegionResponse, CallError> {
        if ids.len() > SPLIT_KEYS_MAX {
            return Err(CallError::Invalid(format!(
                "{} regions exceed the limit of {SPLIT_KEYS_MAX} per call",
                ids.len()
            )));
        }
        let (cluster_id, now) = (self.cluster_id(), self.context.now());
        let mut state = self.state.lock();
        let accepted = ids.iter().filter(|id| state.scatter(now, **id)).count();
        // Clients often call before a new region has been reported to the scheduler. Return
        // RegionNotFound in that case, so that they retry.
        let header = match ids
            .iter()
            .find(|id| state.directory().by_id(**id).is_none())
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

    pub(super) fn operator(&self, region_id: u64) -> GetOperatorResponse {
        let cluster_id = self.cluster_id();
        match self.state.lock().operator_reason(region_id) {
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
}
