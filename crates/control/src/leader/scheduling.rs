//! Passes the stores' reports and the current time to the
//! [`LeaderState`](strata_scheduler::LeaderState), and replicates the updates that it returns. The
//! `LeaderState` makes all decisions.

use std::sync::Arc;

use slog::{debug, info, warn};
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    ClusterDecisions, RegionReports, RegionReportsReply, SchedulingResponse, Topology,
};
use strata_raftstore::SYSTEM_REGION_ID;
use strata_scheduler::{OperatorOutcome, Update, UpdateOutcome};

use super::Leader;
use crate::calls::CallError;
use crate::host::Observation;

impl Leader {
    pub(crate) fn on_resume(&self) {
        self.state.lock().on_resume(self.context.now());
    }

    /// Returns the stores that must support a new cluster level before the cluster can move to that
    /// level.
    fn members(&self) -> Vec<u64> {
        // The planted fault considers only the stores that have reported.
        let members = self.context.cluster.addresses().into_keys();
        members
            .filter(|_| !planted!(LevelIgnoresSilentStores))
            .collect()
    }

    /// Derives the cluster-wide decisions from the store records.
    pub(crate) fn decisions(&self) -> ClusterDecisions {
        let (members, known) = (self.members(), self.context.cluster.decisions());
        ClusterDecisions {
            http_api: self.http_api_switch(),
            ..self.state.lock().decisions(members, &known)
        }
    }

    /// Processes the reports of one store. The response carries the next operator steps for the
    /// regions that the store leads.
    pub(super) fn on_reports(self: &Arc<Self>, reports: RegionReports) -> RegionReportsReply {
        let (now, members) = (self.context.now(), self.members());
        let known = self.context.cluster.decisions();
        let access = self.access_newer_than(reports.access_version);
        let outcome = self.state.lock().on_reports(now, reports, members, &known);
        self.reported.notify(usize::MAX);
        self.start_updates(outcome.updates);
        RegionReportsReply {
            decisions: Some(ClusterDecisions {
                access,
                http_api: self.http_api_switch(),
                ..outcome.decisions
            }),
            term: self.term,
            ..outcome.reply
        }
    }

    /// Maintains the store list, and runs the scheduling policies.
    pub(crate) fn tick(self: &Arc<Self>) {
        let context = &self.context;
        let Some(system) = context.local_region(SYSTEM_REGION_ID) else {
            return;
        };
        let (system, known) = ((*system.region).clone(), context.cluster.decisions());
        self.check_files();
        self.check_quotas();
        self.record_slew();
        self.extend_timestamps();
        let absences = context.health.absences();
        let mut state = self.state.lock();
        if state.on_absences(context.now(), &absences) {
            self.reported.notify(usize::MAX);
        }
        state.on_wall_clock(context.host.wall_ms());
        let updates = state.tick(context.now(), &context.options.scheduling, system, &known);
        let ended = state.take_ended();
        drop(state);
        self.start_updates(updates);
        for operator in ended {
            context.host.observe(Observation::OperatorEnded(&operator));
            let outcome = match operator.outcome {
                OperatorOutcome::Finished => "finished",
                OperatorOutcome::Cancelled => "cancelled",
            };
            let status = operator.status;
            info!(context.logger, "operator {}", outcome; "region" => status.region_id,
                "reason" => status.reason, "from" => ?status.from_stores, "to" => ?status.to_stores,
                "step" => status.step, "ms" => status.age_ms);
        }
    }

    /// Returns the operators in progress, and the work that is left.
    ///
    /// # Errors
    /// The scheduler has not ticked yet.
    pub fn scheduling(&self) -> Result<SchedulingResponse, CallError> {
        let (now, settings) = (self.context.now(), &self.context.options.scheduling);
        let response = self.state.lock().scheduling(now, settings);
        response.ok_or_else(|| CallError::unavailable("the scheduler is starting; try again"))
    }

    /// Returns what the cluster survives, and the state of its links.
    pub fn topology(&self) -> Topology {
        let handicaps = self.context.health.handicaps();
        self.state.lock().topology(self.context.now(), &handicaps)
    }

    /// Replicates each update in its own task, which outlives the call that caused it.
    pub(super) fn start_updates(self: &Arc<Self>, updates: Vec<Update>) {
        for update in updates {
            let replicated = self.clone().replicate(update);
            self.context.host.spawn(Box::pin(replicated));
        }
    }

    /// Writes an update to region 1, followed by any changes that accumulated meanwhile. A failed
    /// write is not retried here, because the `LeaderState` issues the update again later.
    async fn replicate(self: Arc<Self>, update: Update) {
        let (logger, mut pending) = (&self.context.logger, Some(update));
        while let Some(update) = pending {
            let written = self.write(update.command()).await;
            if let Err(reason) = &written {
                debug!(logger, "an update was not recorded"; "update" => %update, "reason" => %reason);
            }
            let mut state = self.state.lock();
            let UpdateOutcome { next, refused } = state.on_response(update, written.ok());
            if let Some((region_id, reason)) = refused {
                warn!(logger, "a region changed while it was written";
                    "region" => region_id, "reason" => %reason);
            }
            pending = next;
        }
    }
}
