//! Scheduling rounds.
//!
//! 1. Advance: running operators are updated from the reports. Finished and impossible ones end.
//! 2. Plan: repairs, drains and cleanup are planned first, starting with region 1. They are
//!    followed by moves off stores that lack space, scattering and balancing. Each plan assumes
//!    that the operators started before it have already completed. `search` selects the regions to
//!    examine.
//! 3. Send: each step goes to the store of the region's leader, in the response to that store's
//!    next report.
//!
//! Operators are kept only in memory, for one term. Invariant: a region has at most one operator.

mod delays;
mod manual;
mod merge;
mod operator;
mod policy;
mod relapses;
mod scatter;
mod search;
mod space;
#[cfg(test)]
mod tests;
mod topology;
mod view;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::stratapb::{OperatorStatus, PinnedLeader, RegionStep, SchedulingResponse};

use crate::agent::PIN_TIME;
use crate::cluster_state::ClusterState;
use crate::update::Update;
use merge::Merges;
use operator::{Operator, Plan, Progress, Reason};
use policy::{leaders, repair, replicas};
use scatter::Scatter;
use search::Group;
use space::Arrivals;
use view::{RegionView, View};

pub use manual::MoveProgress;
pub use policy::leaders::spread_leaders;
pub use relapses::Relapses;
pub use topology::Handicaps;
pub(crate) use topology::topology;

/// Maximum concurrent snapshots per store, in each direction. Balancing may use half of them.
const SNAPSHOTS_MAX: usize = 8;
/// Maximum concurrent leader transfers to one store.
const TRANSFERS_MAX: usize = 32;
const OPERATORS_MAX: usize = 1024;
/// Maximum number of regions that one round examines. The limit applies separately to repair and to
/// balancing.
const SEARCHES_MAX: usize = 4096;
/// After a completed move, balancing leaves the new replica in place for this long. The region's
/// other replicas may move meanwhile, because a cluster that has grown a lot needs several moves of
/// each region.
const MOVE_COOLDOWN: Duration = Duration::from_secs(600);
/// After a cancelled operator, balancing moves neither the region's replicas nor its leader for
/// this long.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(10);
/// An operator that runs for longer than this is reported as slow.
const SLOW_OPERATOR: Duration = Duration::from_secs(120);
/// After a round, scheduling pauses this long for each region or group that the round examined. The
/// pause thus grows with the work, which limits the CPU time that scheduling uses.
const PAUSE_PER_REGION: Duration = Duration::from_micros(20);
/// Additional pause after a round without operators.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of ended operators that are kept until the driver logs them.
const ENDED_MAX: usize = OPERATORS_MAX;

/// Settings of the scheduler's leader.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long a store may be silent before its replicas are rebuilt elsewhere.
    pub max_store_down_time: Duration,
    /// How long a store must be healthy before balancing moves anything to it.
    pub balance_delay: Duration,
    /// How long the regions that result from a split by size are protected from merges. The other
    /// waiting times of the merge policy are derived from this value.
    pub merge_delay: Duration,
    /// The size at which regions split. The size limits for merging are derived from it.
    pub region_split_bytes: u64,
    /// The number of replicas per region, until a user changes it.
    pub bootstrap_replicas: u32,
    /// A random number. If this leader bootstraps a new cluster, the number becomes the cluster ID
    /// that clients see.
    pub random_cluster_id: u64,
}

/// How an operator ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorOutcome {
    /// All of the operator's steps took effect.
    Finished,
    /// The operator timed out, became impossible, or was dropped in favour of a repair.
    Cancelled,
}

/// An operator that is no longer running.
#[derive(Clone, Debug, PartialEq)]
pub struct EndedOperator {
    /// How the operator ended.
    pub outcome: OperatorOutcome,
    /// The operator's status when it ended.
    pub status: OperatorStatus,
}

/// The times until which a region is exempt from each kind of balancing.
#[derive(Debug, Default)]
struct Cooldown {
    /// Cooldowns of replicas that were moved automatically, by destination store. Until its
    /// cooldown ends, a replica is not moved again to balance store sizes.
    arrived: BTreeMap<u64, Duration>,
    /// Until this time, no replica moves, even to improve the placement. This cooldown is set after
    /// a user's request or a failure, but not after an automatic move.
    placement: Duration,
    leader: Duration,
    /// The store to which a user has moved the leader, or 0.
    pinned_to: u64,
    /// Until this time, the leader is not transferred to balance load.
    load: Duration,
    /// Scattering placed the leader on the store `scattered_to`. Until this time, the leader is not
    /// transferred away from that store to balance leader counts.
    scattered: Duration,
    scattered_to: u64,
    /// A peer that a user has added does not count as surplus before this time.
    surplus: Duration,
    /// The target stores of the last move that timed out.
    failed: Vec<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    operators: BTreeMap<u64, Operator>,
    started: u64,
    cooldowns: BTreeMap<u64, Cooldown>,
    pub(crate) relapses: Relapses,
    scatter: Scatter,
    arrivals: Arrivals,
    pub(crate) merges: Merges,
    next_round: Duration,
    /// ID of the region at which the next round starts searching. The cursor cycles through the
    /// IDs, so that every region is eventually examined.
    cursor: u64,
    stuck: Option<String>,
    /// The stores whose verification a plan has needed, until the driver takes them.
    pub(crate) to_verify: BTreeSet<u64>,
    /// Operators that have ended. They are kept here until the driver takes them.
    pub(crate) ended: Vec<EndedOperator>,
}

impl Schedule {
    /// Returns the operator and merge steps that are due for a store. The flag is true if more
    /// steps may follow.
    pub(crate) fn take_steps(&mut self, now: Duration, store_id: u64) -> (Vec<RegionStep>, bool) {
        let led = self
            .operators
            .values_mut()
            .filter(|operator| operator.leader == store_id);
        let mut steps = Vec::from_iter(led.filter_map(|operator| operator.take_step(now)));
        let is_merging = self.merges.take_steps(now, store_id, &mut steps);
        let mut operators = self.operators.values();
        (
            steps,
            is_merging || operators.any(|operator| operator.leader == store_id),
        )
    }

    /// Returns the update that allocates peer IDs for all operators whose sequence number is
    /// greater than `number`.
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
        self.extend_cooldown(pin.region_id, until, until);
        if let Some(cooldown) = self.cooldowns.get_mut(&pin.region_id)
            && cooldown.leader == until
        {
            cooldown.pinned_to = pin.store_id;
        }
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

    fn extend_cooldown(&mut self, region_id: u64, replicas: Duration, leader: Duration) {
        let cooldown = self.cooldowns.entry(region_id).or_default();
        cooldown.placement = cooldown.placement.max(replicas);
        cooldown.leader = cooldown.leader.max(leader);
    }

    fn advance(&mut self, now: Duration, view: &mut View, cluster: &ClusterState) {
        self.cooldowns.retain(|id, cooldown| {
            // A pin precedes its transfer. Afterwards, it must not hold the leader on another store.
            if cooldown.pinned_to != 0
                && now + PIN_TIME > cooldown.leader + FAILURE_COOLDOWN
                && RegionView::of(cluster, now, *id)
                    .is_some_and(|region| ![0, cooldown.pinned_to].contains(&region.leader))
            {
                (cooldown.leader, cooldown.pinned_to) = (now, 0);
            }
            cooldown.arrived.retain(|_, until| now < *until);
            let ends = [
                cooldown.placement,
                cooldown.leader,
                cooldown.load,
                cooldown.scattered,
            ];
            !cooldown.arrived.is_empty() || ends.iter().any(|end| now < *end)
        });
        for (id, mut operator) in std::mem::take(&mut self.operators) {
            let Some(region) = RegionView::of(cluster, now, id) else {
                continue;
            };
            let progress = operator.advance(now, view, &region);
            if progress == Progress::Done {
                (self.arrivals).record(now, view, &region, &operator.plan);
            }
            match progress {
                // The region needs a repair, which is more urgent, so drop this operator. The
                // repair reuses the operator's learner if it can.
                Progress::Running
                    if operator.plan.reason > Reason::Surplus
                        && !operator.plan.moves_leader()
                        && repair::need(view, &region) == Some(Reason::Repair) => {}
                Progress::Running => {
                    view.count_plan(&region, &operator.plan);
                    self.operators.insert(id, operator);
                    continue;
                }
                Progress::Done if operator.plan.reason == Reason::BalanceLoad => {
                    self.cooldowns.entry(id).or_default().load = now + MOVE_COOLDOWN;
                }
                Progress::Done if operator.plan.moves_leader() => continue,
                Progress::Done if operator.plan.reason == Reason::Manual => {
                    self.extend_cooldown(id, now + MOVE_COOLDOWN, now);
                    let is_added = operator.plan.from.is_none();
                    self.cooldowns.entry(id).or_default().surplus =
                        now + MOVE_COOLDOWN * u32::from(is_added);
                }
                Progress::Done if operator.plan.to.is_empty() || operator.plan.from.is_none() => {}
                Progress::Done => {
                    let arrived = operator.plan.to.iter().map(|to| (*to, now + MOVE_COOLDOWN));
                    self.cooldowns
                        .entry(id)
                        .or_default()
                        .arrived
                        .extend(arrived);
                }
                Progress::TimedOut if !operator.plan.moves_leader() => {
                    self.extend_cooldown(id, now + MOVE_COOLDOWN, now);
                    self.cooldowns.entry(id).or_default().failed = operator.plan.to.clone();
                }
                Progress::Cancelled | Progress::TimedOut => {
                    self.extend_cooldown(id, now + FAILURE_COOLDOWN, now + FAILURE_COOLDOWN);
                    if operator.plan.reason == Reason::Manual {
                        // Keep the learner for a while instead of removing it as surplus. If the
                        // user retries the request, the new operator can reuse the learner.
                        let cooldown = self.cooldowns.entry(id).or_default();
                        cooldown.surplus = cooldown.surplus.max(now + FAILURE_COOLDOWN);
                    }
                }
            }
            if self.ended.len() < ENDED_MAX {
                let outcome = match progress {
                    Progress::Done => OperatorOutcome::Finished,
                    _ => OperatorOutcome::Cancelled,
                };
                let status = operator.status(now, id);
                self.ended.push(EndedOperator { outcome, status });
            }
        }
    }

    fn is_free(&self, view: &View, region: &RegionView) -> bool {
        region.is_current
            && view.store(region.leader).is_live
            && !region.region.is_joint()
            && !self.operators.contains_key(&region.region.id)
            && !self.merges.involves(region.region.id)
    }

    /// Like [`repair::need`], but ignores an extra peer that a user has requested.
    fn need(&self, now: Duration, view: &View, region: &RegionView) -> Option<Reason> {
        let id = &region.region.id;
        let is_requested = || {
            self.cooldowns
                .get(id)
                .is_some_and(|cooldown| now < cooldown.surplus)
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
        // Regions that already have a learner are planned first. Such a learner may still be
        // receiving a snapshot, even though the operator that added it no longer exists. The
        // snapshot must be counted against the snapshot limits before any new snapshot starts.
        needs.sort_by_key(|(reason, region)| {
            (
                !region.is_system(),
                *reason,
                region.learners().next().is_none(),
            )
        });
        for (reason, region) in needs.into_iter().take(SEARCHES_MAX) {
            let cooldown = self.cooldowns.get(&region.region.id);
            let failed = cooldown.map_or(&[][..], |cooldown| &cooldown.failed);
            let plan = match region.leader {
                // The operator may be transferring the leadership. If not, it is soon cancelled.
                0 if self.operators.contains_key(&region.region.id) => continue,
                0 => Err("has no leader: start a majority of its stores"),
                _ if self.is_free(view, region) => repair::plan(view, region, reason, failed),
                _ => continue,
            };
            let plan = plan.map_err(str::to_owned).and_then(|plan| {
                let delay = self.delay(view, region, &plan);
                delay.map_or(Ok(plan), |delay| Err(format!("waits for {delay}")))
            });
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
        // Do not balance replicas while repairs are running. Repairs change the store sizes anyway,
        // and they need the bandwidth.
        let is_repairing = self
            .operators
            .values()
            .any(|operator| operator.plan.reason <= Reason::Drain);
        let targets = view.stores.iter().filter(|store| store.takes_replicas);
        let smallest = targets.map(|store| store.bytes).min();
        for region in regions {
            if !self.is_free(view, region) || self.scatter.is_waiting(region.region.id) {
                continue;
            }
            let cooldown = self.cooldowns.get(&region.region.id);
            let is_scattered = cooldown.is_some_and(|cooldown| {
                now < cooldown.scattered && cooldown.scattered_to == region.leader
            });
            let is_held = cooldown.is_some_and(|cooldown| now < cooldown.placement);
            let has_arrived =
                |id| cooldown.is_some_and(|cooldown| cooldown.arrived.contains_key(&id));
            let ends = cooldown.map(|cooldown| (cooldown.leader, cooldown.load));
            let (leader_at, load_at) = ends.unwrap_or_default();
            if let Some(plan) = leaders::by_place(now, view, region).filter(|_| now >= leader_at) {
                self.start(now, view, region, plan);
                continue;
            }
            // Searching for a target is the most expensive part of a round, so skip it if the
            // leader cannot send another snapshot.
            let can_send =
                view.store(region.leader).snapshots_out < SNAPSHOTS_MAX / 2 || region.is_system();
            let may_move =
                can_send && !is_repairing && !is_held && repair::need(view, region).is_none();
            if may_move
                && replicas::plan(view, region, smallest, has_arrived)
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

    /// Starts an operator for the plan. Returns false if a limit has been reached, or if a store is
    /// throttled.
    fn start(&mut self, now: Duration, view: &mut View, region: &RegionView, plan: Plan) -> bool {
        if delays::throttled_store(view, &plan).is_some()
            || delays::odd_leader(view, region, &plan).is_some()
        {
            return false;
        }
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
            self.relapses.on_start(now, view, region.leader, &plan);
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

    /// Returns whether the pause after the last round has ended.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.next_round
    }

    /// Runs a scheduling round. Returns the update that allocates peer IDs for the operators that
    /// the round started.
    pub(crate) fn run_round(
        &mut self,
        now: Duration,
        settings: &Settings,
        cluster: &ClusterState,
    ) -> Option<Update> {
        let mut view = View::new(cluster, now, settings);
        view.count_all(cluster, now);
        self.relapses.apply(now, &mut view);
        self.arrivals.count(&mut view, cluster);
        self.advance(now, &mut view, cluster);
        let (earlier, mut examined) = (self.started, self.operators.len());
        self.stuck = None;
        self.scatter.expire(now);
        if !cluster.is_paused() && cluster.is_informed(now) {
            self.move_cursor(cluster);
            let groups = Group::all(cluster, now);
            let in_need = self.search_repairs(now, cluster, &view, &groups);
            self.plan_repairs(now, &mut view, in_need.iter());
            let movable = self.search_moves(now, cluster, &view, &groups);
            self.plan_shedding(now, &mut view, movable.iter());
            self.plan_scatter(now, &mut view, cluster);
            self.plan_balance(now, &mut view, movable.iter());
            examined += groups.len() + in_need.len() + movable.len();
        }
        self.run_merges(now, settings, &mut view, cluster);
        let idle = IDLE_PAUSE * u32::from(self.operators.is_empty() && self.merges.is_empty());
        self.next_round = now + idle + PAUSE_PER_REGION * examined as u32;
        self.ids_since(earlier)
    }

    /// Returns the number of regions that still need a change, according to [`Schedule::need`].
    fn regions_left(
        &self,
        now: Duration,
        cluster: &ClusterState,
        view: &View,
        groups: &[Group],
    ) -> u64 {
        let in_need = |region: &RegionView| repair::need(view, region).is_some();
        let groups = groups.iter().filter(|group| in_need(&group.sample));
        let added = (self.cooldowns.iter()).filter(|(_, cooldown)| now < cooldown.surplus);
        let ids = BTreeSet::from_iter(added.map(|(id, _)| id).chain(self.operators.keys()));
        let requested = ids
            .into_iter()
            .filter_map(|id| RegionView::of(cluster, now, *id));
        let requested =
            requested.filter(|region| in_need(region) && self.need(now, view, region).is_none());
        groups.map(Group::count).sum::<u64>() - requested.count() as u64
    }

    /// Returns a status that lists the running operators and the remaining work. If the remaining
    /// work is stuck, the status includes the reason.
    pub(crate) fn status(
        &self,
        now: Duration,
        settings: &Settings,
        cluster: &ClusterState,
    ) -> SchedulingResponse {
        let view = View::new(cluster, now, settings);
        let groups = Group::all(cluster, now);
        let operators = self.operators.iter();
        let mut response = SchedulingResponse {
            stores: cluster.stores.list().cloned(),
            operators: operators
                .map(|(id, operator)| operator.status(now, *id))
                .chain(self.merges.statuses(now))
                .collect(),
            snapshot_shortages: space::snapshot_shortages(now, cluster),
            badly_placed: zones::badly_placed(cluster, &view, &groups),
            regions_left: self.regions_left(now, cluster, &view, &groups),
            under_replicated: (groups
                .iter()
                .filter(|group| repair::lacks_voters(&view, &group.sample)))
            .map(Group::count)
            .sum(),
            ..SchedulingResponse::default()
        };
        for (store_id, replicas) in cluster.census.replicas() {
            response.replicas.insert(*store_id, replicas.count);
        }
        for peer in cluster.system.iter().flat_map(|system| &system.peers) {
            *response.replicas.entry(peer.store_id).or_default() += 1;
        }
        let slow = response
            .operators
            .iter()
            .find(|operator| Duration::from_millis(operator.age_ms) > SLOW_OPERATOR);
        let slow = slow.map(|slow| format!("region {} is slow at the step {}: check the logs, disks and network of stores {:?}", slow.region_id, slow.step, [&slow.from_stores[..], &slow.to_stores].concat()));
        let short = response.snapshot_shortages.first().map(|short| {
            format!(
                "region {} waits for disk space on store {}",
                short.region_id, short.store_id
            )
        });
        if response.regions_left > 0 {
            response.stuck = match cluster.is_paused() {
                true => "scheduling is paused: run `strata operator resume`".to_owned(),
                false => self.stuck.clone().or(short).or(slow).unwrap_or_default(),
            };
        }
        response
    }
}
