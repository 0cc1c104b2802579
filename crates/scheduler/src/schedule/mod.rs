//! Scheduling rounds.
//!
//! Advance  Running operators follow the reports; finished and impossible ones end.
//! Plan     Repair, drain and cleanup, with region 1 first; then scattering and balancing. Each new operator
//!          counts as done for the plans after it.
//! Send     A store gets the steps for the regions that it leads in the response to its next report.
//!
//! Operators exist only in the memory of one term. Invariant: a region has at most one.

mod manual;
mod operator;
mod policy;
mod scatter;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{OperatorStatus, PinnedLeader, RegionStep, SchedulingResponse};
use strata_raftstore::is_joint;

use crate::agent::PIN_TIME;
use crate::leader_state::{LeaderState, Update};
use crate::level::is_left_out;
use crate::stores::find_record;
use operator::{Operator, Plan, Progress, Reason};
use policy::{leaders, repair, replicas};
use scatter::Scatter;
use view::{RegionView, View};

pub use manual::MoveProgress;
pub use policy::leaders::spread_leaders;

/// Snapshots that a store sends at a time, and as many that it receives. Balancing may use half of them.
const SNAPSHOTS_MAX: usize = 8;
/// Leader transfers to one store at a time.
const TRANSFERS_MAX: usize = 32;
const OPERATORS_MAX: usize = 1024;
/// Regions for which one round looks for a repair, and as many for balancing.
const SEARCHES_MAX: usize = 4096;
/// Balancing leaves the replicas of a moved region alone for so long.
const MOVE_REST: Duration = Duration::from_secs(600);
/// The same for a region whose operator was cancelled, and for its leader.
const FAILURE_REST: Duration = Duration::from_secs(10);
/// Age from which an operator is pointed out.
const SLOW_OPERATOR: Duration = Duration::from_secs(120);
/// Pause between rounds for each region of the cluster, which bounds their share of a processor.
const PAUSE_PER_REGION: Duration = Duration::from_micros(20);
/// Further pause after a round without operators.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Ended operators that are kept until the driver logs them.
const ENDED_MAX: usize = OPERATORS_MAX;

/// Settings of the scheduler's leader.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Silence after which a store's replicas are rebuilt elsewhere.
    pub max_store_down_time: Duration,
    /// How long a store must be healthy before balancing moves anything to it.
    pub balance_delay: Duration,
    /// Replicas of a region, until a user changes that.
    pub bootstrap_replicas: u32,
    /// A random number, which becomes the ID that clients see if this leader bootstraps a new cluster.
    pub random_cluster_id: u64,
}

/// Until when balancing leaves a region alone.
#[derive(Debug, Default)]
struct Rest {
    replicas: Duration,
    leader: Duration,
    /// Applies only to transfers by load.
    load: Duration,
    /// Applies only to transfers by number, while the store that it was scattered to leads it.
    scattered: Duration,
    scattered_to: u64,
    /// A peer that a user has added does not count as surplus before this.
    surplus: Duration,
    /// Targets of a move that timed out.
    failed: Vec<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    operators: BTreeMap<u64, Operator>,
    started: u64,
    resting: BTreeMap<u64, Rest>,
    scatter: Scatter,
    next_round: Duration,
    /// Where the next round's searches begin.
    cursor: usize,
    stuck: Option<String>,
    ended: Vec<OperatorStatus>,
}

impl Schedule {
    /// The steps that are due for a store, and whether more may follow.
    pub(crate) fn take_steps(&mut self, now: Duration, store_id: u64) -> (Vec<RegionStep>, bool) {
        let led = self
            .operators
            .values_mut()
            .filter(|operator| operator.leader == store_id);
        (
            led.filter_map(|operator| operator.take_step(now)).collect(),
            self.operators
                .values()
                .any(|operator| operator.leader == store_id),
        )
    }

    /// The request for the peer ids of the operators that were started after the one with this number.
    fn ids_since(&self, number: u64) -> Option<Update> {
        let new = self
            .operators
            .iter()
            .filter(|(_, operator)| operator.number > number);
        let ids: Vec<_> = new
            .flat_map(|(id, operator)| vec![(*id, operator.number); operator.new_peers()])
            .collect();
        (!ids.is_empty()).then_some(Update::PeerIds(ids))
    }

    pub(crate) fn on_ids(&mut self, operators: &[(u64, u64)], first_id: Option<u64>) {
        for (offset, (region_id, number)) in (0..).zip(operators) {
            let operator = self
                .operators
                .get_mut(region_id)
                .filter(|operator| operator.number == *number);
            match (operator, first_id) {
                (Some(operator), Some(first_id)) => operator.peer_ids.push(first_id + offset),
                (Some(_), None) => drop(self.operators.remove(region_id)),
                (None, _) => {}
            }
        }
    }

    pub(crate) fn pin(&mut self, now: Duration, pin: PinnedLeader) {
        let until = now + Duration::from_millis(pin.remaining_ms).min(PIN_TIME);
        self.rest(pin.region_id, until, until);
        if self
            .operators
            .get(&pin.region_id)
            .is_some_and(|operator| operator.plan.reason > Reason::Surplus)
        {
            self.operators.remove(&pin.region_id);
        }
    }

    pub(crate) fn involves(&self, store_id: u64) -> bool {
        self.operators
            .values()
            .any(|operator| operator.plan.to.contains(&store_id))
    }

    fn rest(&mut self, region_id: u64, replicas: Duration, leader: Duration) {
        let rest = self.resting.entry(region_id).or_default();
        rest.replicas = rest.replicas.max(replicas);
        rest.leader = rest.leader.max(leader);
    }

    fn advance(&mut self, now: Duration, view: &mut View, regions: &[RegionView]) {
        self.resting.retain(|_, rest| {
            now < rest
                .replicas
                .max(rest.leader)
                .max(rest.load)
                .max(rest.scattered)
        });
        for (id, mut operator) in std::mem::take(&mut self.operators) {
            let Ok(index) = regions.binary_search_by_key(&id, |region| region.region.id) else {
                continue;
            };
            match operator.advance(now, view, &regions[index]) {
                // The repair takes over the learner, if that is of use.
                Progress::Running
                    if operator.plan.reason > Reason::Surplus
                        && !operator.plan.moves_leader()
                        && repair::need(view, &regions[index]) == Some(Reason::Repair) => {}
                Progress::Running => {
                    view.count_plan(&regions[index], &operator.plan);
                    self.operators.insert(id, operator);
                    continue;
                }
                Progress::Done if operator.plan.reason == Reason::BalanceLoad => {
                    self.resting.entry(id).or_default().load = now + MOVE_REST;
                }
                Progress::Done if operator.plan.moves_leader() => continue,
                Progress::Done if operator.plan.reason == Reason::Manual => {
                    self.rest(id, now + MOVE_REST, now);
                    let is_added = operator.plan.from.is_none();
                    self.resting.entry(id).or_default().surplus =
                        now + MOVE_REST * u32::from(is_added);
                }
                Progress::Done if operator.plan.to.is_empty() || operator.plan.from.is_none() => {}
                Progress::Done => self.rest(id, now + MOVE_REST, now),
                Progress::TimedOut if !operator.plan.moves_leader() => {
                    self.rest(id, now + MOVE_REST, now);
                    self.resting.entry(id).or_default().failed = operator.plan.to.clone();
                }
                Progress::Cancelled | Progress::TimedOut => {
                    self.rest(id, now + FAILURE_REST, now + FAILURE_REST);
                    if operator.plan.reason == Reason::Manual {
                        // The repeated request takes over the learner.
                        let rest = self.resting.entry(id).or_default();
                        rest.surplus = rest.surplus.max(now + FAILURE_REST);
                    }
                }
            }
            if self.ended.len() < ENDED_MAX {
                self.ended.push(operator.status(now, id));
            }
        }
    }

    fn is_free(&self, view: &View, region: &RegionView) -> bool {
        region.is_current
            && view.store(region.leader).executes_steps
            && !is_joint(region.region)
            && !self.operators.contains_key(&region.region.id)
    }

    /// As [`repair::need`], except for an extra peer that a user has asked for.
    fn need(&self, now: Duration, view: &View, region: &RegionView) -> Option<Reason> {
        let id = &region.region.id;
        let is_requested = || {
            self.resting.get(id).is_some_and(|rest| now < rest.surplus)
                || self
                    .operators
                    .get(id)
                    .is_some_and(|operator| operator.plan.reason == Reason::Manual)
        };
        repair::need(view, region).filter(|need| *need != Reason::Surplus || !is_requested())
    }

    fn plan_repairs<'a>(
        &mut self,
        now: Duration,
        view: &mut View,
        regions: impl Iterator<Item = &'a RegionView<'a>>,
    ) {
        let mut needs: Vec<_> = regions
            .filter_map(|region| Some((self.need(now, view, region)?, region)))
            .collect();
        // Snapshots that a lost operator has started keep their place within the limits.
        needs.sort_by_key(|(reason, region)| {
            (
                !region.is_system(),
                *reason,
                region.learners().next().is_none(),
            )
        });
        for (reason, region) in needs.into_iter().take(SEARCHES_MAX) {
            let rest = self.resting.get(&region.region.id);
            let failed = rest.map_or(&[][..], |rest| &rest.failed);
            let plan = match region.leader {
                0 => Err("has no leader: start a majority of its stores"),
                _ if self.is_free(view, region) => repair::plan(view, region, reason, failed),
                _ => continue,
            };
            match plan {
                Ok(plan) => _ = self.start(now, view, region, plan),
                Err(why) => {
                    _ = self
                        .stuck
                        .get_or_insert_with(|| format!("region {} {why}", region.region.id))
                }
            }
        }
    }

    fn plan_balance<'a>(
        &mut self,
        now: Duration,
        view: &mut View,
        regions: impl Iterator<Item = &'a RegionView<'a>>,
    ) {
        // Repairs change the sizes anyway, and have a better use for the bandwidth.
        let is_repairing = self
            .operators
            .values()
            .any(|operator| operator.plan.reason <= Reason::Drain);
        let targets = view.stores.iter().filter(|store| store.takes_replicas);
        let smallest = targets.map(|store| store.bytes).min().unwrap_or(u64::MAX);
        for region in regions.take(SEARCHES_MAX) {
            if !self.is_free(view, region) || self.scatter.is_waiting(region.region.id) {
                continue;
            }
            let rest = self.resting.get(&region.region.id);
            let is_scattered =
                rest.is_some_and(|rest| now < rest.scattered && rest.scattered_to == region.leader);
            let rest = rest.map(|rest| (rest.replicas, rest.leader, rest.load));
            let (replicas_at, leader_at, load_at) = rest.unwrap_or_default();
            // Searching for a target is the largest cost of a round, and in vain while the leader is busy.
            let can_send =
                view.store(region.leader).snapshots_out < SNAPSHOTS_MAX / 2 || region.is_system();
            let may_move = can_send
                && !is_repairing
                && now >= replicas_at
                && repair::need(view, region).is_none();
            if may_move
                && replicas::plan(view, region, smallest)
                    .is_some_and(|plan| self.start(now, view, region, plan))
            {
                continue;
            }
            let by_load = leaders::by_load(view, region).filter(|_| now >= load_at);
            let plan =
                by_load.or_else(|| leaders::by_number(view, region).filter(|_| !is_scattered));
            if let Some(plan) = plan.filter(|_| now >= leader_at) {
                self.start(now, view, region, plan);
            }
        }
    }

    /// False if a limit is reached.
    fn start(&mut self, now: Duration, view: &mut View, region: &RegionView, plan: Plan) -> bool {
        let share = if plan.reason <= Reason::Surplus { 1 } else { 2 };
        let fits = |to: &u64| match plan.moves_leader() {
            true => view.store(*to).transfers_in < TRANSFERS_MAX,
            false => {
                view.store(*to)
                    .snapshots_in
                    .max(view.store(region.leader).snapshots_out)
                    < SNAPSHOTS_MAX / share
            }
        };
        let is_admitted = region.is_system()
            || (self.operators.len() < OPERATORS_MAX / share && plan.to.iter().all(fits));
        if is_admitted {
            view.count_plan(region, &plan);
            self.started += 1;
            let id = region.region.id;
            let running = self
                .operators
                .insert(id, Operator::new(now, self.started, region, plan));
            assert!(
                running.is_none(),
                "region {id} has {running:?} and {:?}",
                self.operators[&id]
            );
        }
        is_admitted
    }
}

impl LeaderState {
    /// Runs a round if one is due. Returns the request for the ids that its new operators need.
    pub(crate) fn run_round(&mut self, now: Duration, settings: &Settings) -> Option<Update> {
        if now < self.schedule.next_round {
            return None;
        }
        self.loads.expire(now);
        let mut schedule = std::mem::take(&mut self.schedule);
        let mut view = View::new(self, now, settings);
        let regions: Vec<_> = self.region_views(now).collect();
        regions.iter().for_each(|region| view.count_region(region));
        schedule.advance(now, &mut view, &regions);
        let earlier = schedule.started;
        schedule.stuck = None;
        schedule.scatter.expire(now);
        if !self.is_paused() && self.is_informed(now) {
            schedule.cursor = (schedule.cursor + SEARCHES_MAX) % regions.len();
            let (before, after) = regions.split_at(schedule.cursor);
            schedule.plan_repairs(now, &mut view, after.iter().chain(before));
            schedule.plan_scatter(now, &mut view, &regions);
            schedule.plan_balance(now, &mut view, after.iter().chain(before));
        }
        let idle = IDLE_PAUSE * u32::from(schedule.operators.is_empty());
        schedule.next_round = now + idle + PAUSE_PER_REGION * regions.len() as u32;
        self.schedule = schedule;
        self.schedule.ids_since(earlier)
    }

    /// By ascending id, region 1 included.
    fn region_views(&self, now: Duration) -> impl Iterator<Item = RegionView<'_>> {
        self.system
            .iter()
            .chain(self.directory.iter())
            .map(move |region| RegionView::new(self, now, region))
    }

    fn is_paused(&self) -> bool {
        self.stores.list().is_some_and(|list| list.paused)
    }

    /// True once the live stores and their regions have reported in this term.
    pub(crate) fn is_informed(&self, now: Duration) -> bool {
        let is_known = |id| {
            let record = self.stores.list().and_then(|list| find_record(list, id));
            let is_away = record.is_some_and(|(store, record)| {
                record.lost || store.node_state() == NodeState::Preparing
            });
            is_away || self.reports.store(id).is_some() || self.reports.is_down(now, id)
        };
        self.stores()
            .values()
            .all(|store| is_left_out(store) || is_known(store.id))
            && self.unreported_region(now).is_none()
    }

    /// The operators that have ended since the last call, except successful routine leader transfers.
    pub fn take_ended(&mut self) -> Vec<OperatorStatus> {
        std::mem::take(&mut self.schedule.ended)
    }

    /// What is moving, how much is left, and what is stuck. `None` before the first tick.
    #[must_use]
    pub fn scheduling(&self, now: Duration, settings: &Settings) -> Option<SchedulingResponse> {
        self.system.as_ref()?;
        let view = View::new(self, now, settings);
        let operators = self.schedule.operators.iter();
        let mut response = SchedulingResponse {
            stores: self.stores.list().cloned(),
            operators: operators
                .map(|(id, operator)| operator.status(now, *id))
                .collect(),
            ..SchedulingResponse::default()
        };
        for region in self.region_views(now) {
            response.regions_left += u64::from(self.schedule.need(now, &view, &region).is_some());
            for peer in &region.region.peers {
                *response.replicas.entry(peer.store_id).or_default() += 1;
            }
        }
        let slow = response
            .operators
            .iter()
            .find(|operator| Duration::from_millis(operator.age_ms) > SLOW_OPERATOR);
        let slow = slow.map(|slow| format!("region {} is slow at the step {}: check the logs, disks and network of stores {:?}", slow.region_id, slow.step, [&slow.from_stores[..], &slow.to_stores].concat()));
        if response.regions_left > 0 {
            response.stuck = match self.is_paused() {
                true => "scheduling is paused: run `strata operator resume`".to_owned(),
                false => self.schedule.stuck.clone().or(slow).unwrap_or_default(),
            };
        }
        Some(response)
    }
}
