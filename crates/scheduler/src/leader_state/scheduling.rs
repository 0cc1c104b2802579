//! Handles requests about operators: moving a replica, scattering, and reading their status.

use std::time::Duration;

use strata_proto::stratapb::{MovePeerRequest, SchedulingResponse};

use super::{ChangeRefused, LeaderState};
use crate::records::SYSTEM_REGION_ID;
use crate::schedule::{EndedOperator, MoveProgress, Settings};

impl LeaderState {
    /// Starts an operator for the requested move, if one is needed. This works even while
    /// scheduling is paused.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`] if the request is invalid or cannot be carried out now.
    pub fn move_peer(
        &mut self,
        now: Duration,
        settings: &Settings,
        request: MovePeerRequest,
    ) -> Result<MoveProgress, ChangeRefused> {
        self.list_to_change(now)?;
        self.check_move(request)?;
        match self.check_joining(now, 1, |id| Some(id) == request.to_store_id) {
            Err(ChangeRefused::Joining(id)) => {
                return Ok(MoveProgress::waiting(format!("store {id} to come up")));
            }
            checked => checked?,
        }
        self.schedule
            .start_move(now, settings, &self.cluster, request)
            .map_err(|why| ChangeRefused::Invalid(format!("region {} {why}", request.region_id)))
    }

    fn check_move(&self, request: MovePeerRequest) -> Result<(), ChangeRefused> {
        let (from, to) = (request.from_store_id, request.to_store_id);
        match from
            .into_iter()
            .chain(to)
            .find(|id| !self.stores().contains_key(id))
        {
            Some(unknown) => Err(ChangeRefused::Unknown(unknown)),
            None if from == to => Err(ChangeRefused::Invalid(
                "the source and the target must be different stores".into(),
            )),
            None if request.region_id == SYSTEM_REGION_ID => Err(ChangeRefused::Invalid(
                "region 1 holds the scheduler and is placed automatically".into(),
            )),
            None => Ok(()),
        }
    }

    /// Queues a region to be scattered. Returns false if it is unknown, the queue is full, or
    /// scheduling is paused.
    pub fn scatter(&mut self, now: Duration, region_id: u64) -> bool {
        self.cluster.directory.by_id(region_id).is_some()
            && !self.cluster.is_paused()
            && self.schedule.queue_scatter(now, region_id)
    }

    /// Returns why a region's waiting or running operator was created.
    #[must_use]
    pub fn operator_reason(&self, region_id: u64) -> Option<&'static str> {
        self.schedule.operator_reason(region_id)
    }

    /// Returns the operators that have ended since the last call, except successful routine leader
    /// transfers.
    pub fn take_ended(&mut self) -> Vec<EndedOperator> {
        std::mem::take(&mut self.schedule.ended)
    }

    /// Returns the running operators, the remaining work and, if that work is stuck, the reason.
    /// Returns `None` before the first tick.
    #[must_use]
    pub fn scheduling(&self, now: Duration, settings: &Settings) -> Option<SchedulingResponse> {
        self.cluster.system.as_ref()?;
        Some(self.schedule.status(now, settings, &self.cluster))
    }
}
