//! Drives scheduling on the leader of region 1, and replicates requested changes to the store list.
//! [`LeaderState`] makes all decisions.

use std::sync::Arc;
use std::time::Duration;

use slog::info;
use strata_proto::metapb::Store;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{MovePeerRequest, MovePeerResponse, SchedulingResponse};
use strata_scheduler::{
    ChangeRefused, ForgetRefused, LeaderState, SYSTEM_REGION_ID, Settings, Update,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::leader::SchedulerLeader;
use crate::rpc::store_call::read_system;

/// Delay before a request checks the store list again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl SchedulerLeader {
    pub(super) fn tick(self: &Arc<Self>, settings: &Settings) {
        let Some(system) = self.store.region_state(SYSTEM_REGION_ID) else {
            return;
        };
        let known = self.cluster.decisions().known();
        let mut leader_state = self.leader_state.lock();
        let updates = leader_state.tick(self.store.now(), settings, system.region, &known);
        let ended = leader_state.take_ended();
        drop(leader_state);
        self.start_updates(updates, known.in_use);
        for operator in ended {
            let outcome = match operator.outcome {
                strata_scheduler::OperatorOutcome::Finished => "finished",
                strata_scheduler::OperatorOutcome::Cancelled => "cancelled",
            };
            let operator = operator.status;
            info!(self.logger, "operator {}", outcome; "region" => operator.region_id, "reason" => operator.reason,
                "from" => ?operator.from_stores, "to" => ?operator.to_stores, "step" => operator.step,
                "ms" => operator.age_ms);
        }
    }

    pub(crate) fn scheduling(&self, settings: &Settings) -> Result<SchedulingResponse, Status> {
        let response = self
            .leader_state
            .lock()
            .scheduling(self.store.now(), settings);
        response.ok_or_else(|| Status::unavailable("the scheduler is starting; try again"))
    }

    pub(crate) async fn change_cluster(
        self: &Arc<Self>,
        change: Change,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.change(deadline, |leader_state, now| {
            leader_state.change_cluster(now, change)
        })
        .await?;
        info!(self.logger, "cluster configuration changed"; "change" => ?change);
        Ok(())
    }

    pub(crate) async fn join(
        self: &Arc<Self>,
        store: &Store,
        incarnation: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        self.change(deadline, |leader_state, now| {
            leader_state.join(now, store, incarnation)
        })
        .await?;
        info!(self.logger, "a store joined"; "address" => &store.address);
        Ok(())
    }

    pub(crate) async fn move_peer(
        self: &Arc<Self>,
        request: MovePeerRequest,
        settings: &Settings,
        deadline: Instant,
    ) -> Result<MovePeerResponse, Status> {
        let mut waits_for = String::new();
        self.change(deadline, |leader_state, now| {
            let progress = leader_state.move_peer(now, settings, request)?;
            waits_for = progress.waits_for;
            Ok(progress.update)
        })
        .await?;
        Ok(MovePeerResponse { waits_for })
    }

    /// Removes a lost store immediately.
    pub(crate) async fn forget(
        self: &Arc<Self>,
        store_id: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        let forget = |leader_state: &mut LeaderState, now| {
            let system = self
                .store
                .region_state(SYSTEM_REGION_ID)
                .map(|state| state.region);
            let decided = leader_state.forget_store(
                now,
                store_id,
                self.cluster.address(store_id),
                system.as_ref(),
            );
            decided.map_err(|refused| match refused {
                ForgetRefused::Busy => ChangeRefused::Busy,
                ForgetRefused::Unknown(id) => ChangeRefused::Unknown(id),
                refused => ChangeRefused::Invalid(refused.to_string()),
            })
        };
        self.change(deadline, forget).await
    }

    /// Replicates what `decide` returns, until it finds nothing left to change.
    async fn change(
        self: &Arc<Self>,
        deadline: Instant,
        mut decide: impl FnMut(&mut LeaderState, Duration) -> Result<Option<Update>, ChangeRefused>,
    ) -> Result<(), Status> {
        // Confirm leadership first, because a deposed leader would validate the request against a
        // stale store list.
        let confirmed = read_system(
            &self.store,
            deadline.saturating_duration_since(Instant::now()),
        )
        .await
        .is_ok();
        while confirmed && self.is_in_current_term() && Instant::now() < deadline {
            let decided = decide(&mut self.leader_state.lock(), self.store.now());
            match decided {
                Ok(None) => return Ok(()),
                // The update runs in its own task, because the caller may disconnect.
                Ok(Some(update)) => self.start_updates(vec![update], self.decisions().in_use),
                Err(ChangeRefused::Busy) => {}
                // The store is still joining, which may outlast this call. Return the reason, so
                // that the client can show it while it retries.
                Err(refused @ ChangeRefused::Joining(_)) => {
                    return Err(Status::aborted(refused.to_string()));
                }
                Err(refused @ ChangeRefused::Unknown(_)) => {
                    return Err(Status::not_found(refused.to_string()));
                }
                Err(ChangeRefused::Invalid(line)) => return Err(Status::invalid_argument(line)),
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(Status::unavailable(ChangeRefused::Busy.to_string()))
    }
}
