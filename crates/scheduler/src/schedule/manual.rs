//! Handles a user's requests to add, remove or move a replica.
//!
//! A request describes the desired result, and the caller repeats the request until that result is
//! reached. The request therefore survives a cancelled operator and a new leader of region 1. It is
//! carried out under the same safety rules as a repair.

use std::time::Duration;

use strata_proto::stratapb::MovePeerRequest;

use super::Settings;
use super::operator::{Plan, Reason, can_spare};
use super::view::{RegionView, View};
use crate::cluster_state::ClusterState;
use crate::update::Update;

/// The progress of a requested move.
#[derive(Debug, Default, PartialEq)]
pub struct MoveProgress {
    /// What the move is waiting for. Empty once the move is complete.
    pub waits_for: String,
    /// The update to replicate, if any.
    pub update: Option<Update>,
}

impl MoveProgress {
    pub(crate) fn waiting(waits_for: impl Into<String>) -> MoveProgress {
        MoveProgress {
            waits_for: waits_for.into(),
            update: None,
        }
    }
}

impl super::Schedule {
    /// Starts an operator for the requested move, if the move is not complete yet. If the move is
    /// impossible, returns an error that says why.
    pub(crate) fn start_move(
        &mut self,
        now: Duration,
        settings: &Settings,
        cluster: &ClusterState,
        request: MovePeerRequest,
    ) -> Result<MoveProgress, String> {
        if let Some(operator) = self.operators.get(&request.region_id) {
            let status = operator.status(now, request.region_id);
            return Ok(MoveProgress::waiting(format!(
                "the step {} of a {} operator",
                status.step, status.reason
            )));
        }
        if self.merges.involves(request.region_id) {
            return Ok(MoveProgress::waiting("a merge to finish"));
        }
        if !cluster.is_informed(now) {
            return Ok(MoveProgress::waiting("the reports of all stores"));
        }
        let mut view = View::new(cluster, now, settings);
        let view_of = |id| Some(RegionView::new(cluster, now, cluster.directory.by_id(id)?));
        let region =
            view_of(request.region_id).ok_or("does not exist: see `strata region list`")?;
        view.count_region(&region);
        self.arrivals.count(&mut view, cluster);
        for (id, operator) in &self.operators {
            if let Some(other) = view_of(*id) {
                view.count_region(&other);
                view.count_plan(&other, &operator.plan);
            }
        }
        if !self.is_free(&view, &region) {
            return Ok(MoveProgress::waiting("a report of the region's leader"));
        }
        let cooldown = self.cooldowns.get(&request.region_id);
        let failed = cooldown.map_or(&[][..], |cooldown| &cooldown.failed);
        let Some(plan) = plan(&view, &region, request, failed)? else {
            return Ok(MoveProgress::default());
        };
        let is_needed = |voter| Some(voter) == plan.from && !can_spare(&view, &region, voter);
        if plan.to.is_empty() && region.voters().any(is_needed) {
            let is_down = |id: &u64| Some(*id) != plan.from && !view.store(*id).is_live;
            return match region.voters().find(is_down) {
                Some(down) => Err(format!("needs that replica while store {down} is down")),
                None => Ok(MoveProgress::waiting("the other replicas to catch up")),
            };
        }
        if let Some(delay) = self.delay(&view, &region, &plan) {
            return Ok(MoveProgress::waiting(delay));
        }
        let earlier = self.started;
        if !self.start(now, &mut view, &region, plan) {
            return Ok(MoveProgress::waiting("other snapshots to finish"));
        }
        Ok(MoveProgress {
            update: self.ids_since(earlier),
            ..MoveProgress::waiting("the operator to start")
        })
    }
}

/// Plans the remaining work for a user's request. If the request is impossible, returns an error
/// with the reason. `failed` lists the target stores of moves that have timed out.
fn plan(
    view: &View,
    region: &RegionView,
    request: MovePeerRequest,
    failed: &[u64],
) -> Result<Option<Plan>, String> {
    let from = request
        .from_store_id
        .filter(|from| region.peer_on(*from).is_some());
    let to = request.to_store_id.filter(|to| !region.has_voter(*to));
    let voters = region.voters().count();
    let has_extra = Some(voters) > view.wanted_voters(region);
    match (request.from_store_id, to) {
        (_, None) if from.is_none() => return Ok(None),
        (Some(from), None) if region.has_voter(from) && !has_extra => {
            return Err(match request.to_store_id {
                Some(to) => format!("already has a replica on store {to}"),
                None => "would have too few replicas: use `strata region move-peer`, or lower their number with `strata cluster set replicas`".into(),
            });
        }
        (Some(from), Some(_)) if !region.has_voter(from) => {
            return Err(format!("has no replica on store {from}"));
        }
        // Refuse to grow from one voter to two: a quorum would then need both, which doubles the
        // risk of unavailability.
        (None, Some(_)) if voters == 1 => {
            return Err("would need both of its two replicas: use `strata region move-peer` or `strata cluster set replicas 3`".into());
        }
        (None, Some(_)) if has_extra => {
            return Err(
                "already has an extra replica: remove one with `strata region remove-peer`".into(),
            );
        }
        (_, Some(to)) if failed.contains(&to) => {
            return Err(format!(
                "did not catch up on store {to} in time: check that store's log, and retry in ten minutes"
            ));
        }
        (_, Some(to)) if !view.store(to).has_space_for(region) => {
            return Err(format!(
                "cannot get a replica on store {to}, which must be up and have free disk space: see `strata store show {to}`"
            ));
        }
        _ => {}
    }
    Ok(Some(Plan {
        reason: Reason::Manual,
        from,
        to: Vec::from_iter(to),
    }))
}
