//! An operator: the steps that change one region.
//!
//! A move adds a learner and waits for it to catch up. It then promotes the learner and demotes the
//! old voter by joint consensus, and removes the demoted peer. A step may be lost or executed late,
//! so an operator advances only when a report shows the step's effect.
//!
//! Invariants
//! * Each step is valid at only one region epoch. Any unexpected epoch change cancels the operator.
//! * No step lowers the number of healthy voters, unless all remaining voters are healthy.

use std::collections::VecDeque;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::eraftpb::ConfChangeType;
use strata_proto::metapb::{Peer, PeerRole, RegionEpoch};
use strata_proto::raft_cmdpb::ChangePeerRequest;
use strata_proto::stratapb::{OperatorStatus, RegionStep};

use super::delays::odd_leader;
use super::view::{RegionView, View};

const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a leader transfer. It is short, because each attempt stalls the region's writes.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to transfer leadership away from the replica that is being moved. If
/// they all fail, the operator tries to demote the replica while it is still the leader.
const TRANSFERS_MAX: u32 = 3;
/// An operator is cancelled once its region has had no reported leader for this long. Shorter gaps
/// occur in every leader transfer, including the one with which a move demotes a leader.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// A move is cancelled after this time, plus the time to copy its data at
/// [`MOVE_BYTES_PER_SECOND`].
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);
const MOVE_BYTES_PER_SECOND: u64 = 256 << 10;

/// Why a region is being changed, in order of decreasing urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Repair,
    Drain,
    Manual,
    Surplus,
    LowSpace,
    Scatter,
    Placement,
    PlaceLeader,
    Merge,
    BalanceReplicas,
    BalanceLoad,
    BalanceLeaders,
}

impl Reason {
    pub fn name(self) -> &'static str {
        match self {
            Reason::Repair => "repair",
            Reason::Drain => "drain",
            Reason::Manual => "manual",
            Reason::Surplus => "surplus",
            Reason::LowSpace => "low-space",
            // TiKV's clients match on this name.
            Reason::Scatter => "scatter-region",
            Reason::Placement => "placement",
            Reason::PlaceLeader => "place-leader",
            Reason::Merge => "merge",
            Reason::BalanceReplicas => "balance-replicas",
            Reason::BalanceLoad => "balance-load",
            Reason::BalanceLeaders => "balance-leaders",
        }
    }
}

/// A policy's decision. For a move, the store `from` loses a replica and each store in `to` gains
/// one. For a leader transfer, `from` is the old leader's store and `to` holds the new leader's
/// store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub reason: Reason,
    pub from: Option<u64>,
    pub to: Vec<u64>,
}

impl Plan {
    pub fn transfer(reason: Reason, region: &RegionView, to: u64) -> Self {
        Plan {
            reason,
            from: Some(region.leader),
            to: vec![to],
        }
    }

    pub fn moves_leader(&self) -> bool {
        matches!(
            self.reason,
            Reason::Scatter | Reason::PlaceLeader | Reason::BalanceLoad | Reason::BalanceLeaders
        )
    }
}

/// One step of an operator. Peers are identified by their store IDs.
#[derive(Clone, Debug)]
enum Step {
    TransferLeader(u64),
    AddLearner(u64),
    ChangeVoters {
        promote: Vec<u64>,
        demote: Option<u64>,
    },
    RemoveLearner(u64),
}

impl Step {
    fn is_done(&self, region: &RegionView) -> bool {
        let has = |store: &u64, role| {
            region
                .peer_on(*store)
                .is_some_and(|peer| peer.role() == role)
        };
        match self {
            Step::TransferLeader(to) => region.leader == *to,
            Step::AddLearner(store) => has(store, PeerRole::Learner),
            Step::ChangeVoters { promote, demote } => {
                promote.iter().all(|store| has(store, PeerRole::Voter))
                    && demote.iter().all(|store| has(store, PeerRole::Learner))
            }
            Step::RemoveLearner(store) => region.peer_on(*store).is_none(),
        }
    }

    /// Panics if a step that is about to be sent endangers the region. A store's report cannot
    /// cause this panic, because the check uses the same view that was used to choose the step.
    fn assert_safe(&self, view: &View, region: &RegionView) {
        let is_healthy = |store: &u64| view.is_healthy(region, *store);
        match self {
            Step::AddLearner(store) => assert!(
                view.store(*store).stays,
                "region {} would get a replica on {:?}",
                region.region.id,
                view.store(*store)
            ),
            Step::ChangeVoters { promote, demote } => {
                let gained = promote.iter().copied().filter(is_healthy).count();
                let lost = usize::from(demote.as_ref().is_some_and(is_healthy));
                let mut remaining = region.voters().filter(|voter| Some(*voter) != *demote);
                let is_safe = gained >= lost || remaining.all(|voter| is_healthy(&voter));
                assert!(
                    is_safe || planted!(PromotedBeforeCatchUp),
                    "{self:?} replaces {lost} healthy voters with {gained} in {region:?}"
                );
            }
            Step::TransferLeader(_) | Step::RemoveLearner(_) => {}
        }
    }

    /// Returns how much the step raises `conf_ver`. With joint consensus, each changed peer counts
    /// twice: on entering and on leaving the joint configuration.
    fn conf_changes(&self) -> u64 {
        match self {
            Step::TransferLeader(_) => 0,
            Step::AddLearner(_) | Step::RemoveLearner(_) => 1,
            Step::ChangeVoters { promote, demote } => {
                match promote.len() as u64 + u64::from(demote.is_some()) {
                    1 => 1,
                    joint => 2 * joint,
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Running,
    Done,
    Cancelled,
    TimedOut,
}

#[derive(Debug)]
pub(super) struct Operator {
    pub plan: Plan,
    /// Distinguishes this operator from earlier operators of the region.
    pub number: u64,
    /// IDs for the new peers. They are allocated only after planning, so that they are higher than
    /// the IDs of the region's earlier peers. A store refuses a new peer unless its ID is higher
    /// than that of every earlier peer of the region on that store.
    pub peer_ids: Vec<u64>,
    /// The store that receives the steps.
    pub leader: u64,
    steps: VecDeque<Step>,
    /// The epoch that the region must have for the first of `steps` to be executed.
    epoch: RegionEpoch,
    started: Duration,
    /// When a round first found the region without a leader, or `None` if it has one.
    leaderless_since: Option<Duration>,
    due: Option<RegionStep>,
    resend_at: Duration,
    /// The number of leader transfers sent so far.
    transfers: u32,
    /// Whether the first step's membership change has been sent. Once it has, the step must not be
    /// modified, because the leader may execute it at any time.
    has_sent_step: bool,
}

impl Operator {
    pub fn new(now: Duration, number: u64, region: &RegionView, plan: Plan) -> Self {
        let steps = steps_of(region, &plan);
        // The steps are derived from the region's current peers, so no membership change may be in
        // progress.
        assert!(
            region.is_current && !region.region.is_joint(),
            "{plan:?} is based on the outdated or joint {region:?}"
        );
        assert!(
            !steps.is_empty() && plan.from.is_none_or(|from| !plan.to.contains(&from)),
            "region {}: {plan:?} with the steps {steps:?} moves nothing",
            region.region.id
        );
        Operator {
            steps,
            plan,
            number,
            peer_ids: Vec::new(),
            leader: region.leader,
            epoch: region.region.epoch(),
            started: now,
            leaderless_since: None,
            due: None,
            resend_at: now,
            transfers: 0,
            has_sent_step: false,
        }
    }

    pub fn new_peers(&self) -> usize {
        self.steps
            .iter()
            .filter(|step| matches!(step, Step::AddLearner(_)))
            .count()
    }

    /// Updates the operator from the region's state, and decides what the leader must do next.
    pub fn advance(&mut self, now: Duration, view: &View, region: &RegionView) -> Progress {
        self.due = None;
        if std::mem::replace(&mut self.leader, region.leader) != region.leader {
            self.resend_at = now;
        }
        if let Some(step) = self.steps.front().filter(|step| step.is_done(region)) {
            self.epoch.conf_ver += step.conf_changes();
            self.steps.pop_front();
            self.has_sent_step = false;
            self.resend_at = now;
        }
        if self.steps.is_empty() {
            return Progress::Done;
        }
        // Check for a leader before the timeout, which depends on the size in the leader's report.
        if region.leader == 0 {
            return match now > *self.leaderless_since.get_or_insert(now) + LEADERLESS_TIMEOUT {
                true => Progress::Cancelled,
                false => Progress::Running,
            };
        }
        self.leaderless_since = None;
        let timeout = if self.plan.moves_leader() {
            TRANSFER_TIMEOUT
        } else {
            MOVE_TIMEOUT + Duration::from_secs(region.bytes / MOVE_BYTES_PER_SECOND)
        };
        let is_usable = |to: &u64| view.store(*to).takes_replicas;
        if now > self.started + timeout {
            return Progress::TimedOut;
        }
        if !self.plan.to.iter().all(is_usable) || odd_leader(view, region, &self.plan).is_some() {
            return Progress::Cancelled;
        }
        // Wait if the region's report is outdated or its configuration is joint. The region's
        // leader leaves a joint configuration by itself.
        if !region.is_current || region.region.is_joint() {
            return Progress::Running;
        }
        if region.region.region_epoch != Some(self.epoch) {
            return Progress::Cancelled;
        }
        self.promote_successor_first(view, region);
        let step = &self.steps[0];
        match self.request(step, view, region) {
            Ok(request) => {
                step.assert_safe(view, region);
                self.due = Some(request);
            }
            Err(progress) => return progress,
        }
        Progress::Running
    }

    /// Splits a step in two if it would demote the leader while no current follower is fit to take
    /// over. The new voter is then promoted first, so it can take over the leadership before the
    /// old leader is demoted. Without the split, the region would have no leader for an election
    /// timeout.
    fn promote_successor_first(&mut self, view: &View, region: &RegionView) {
        let is_fit = |store: &u64| view.store(*store).is_fit;
        if let Some(Step::ChangeVoters { promote, demote }) = self.steps.front_mut()
            && *demote == Some(region.leader)
            && !self.has_sent_step
            && promote.iter().any(is_fit)
            && (region.voters().chain(promote.iter().copied()))
                .all(|store| view.is_healthy(region, store))
            && Some(region.voters().count()) >= view.wanted_voters(region)
            && !successor(view, region).is_some_and(|to| is_fit(&to))
        {
            let promote = std::mem::take(promote);
            let demote = None;
            (self.steps).push_front(Step::ChangeVoters { promote, demote });
        }
    }

    /// Builds the request for a step. `Err(Running)` means that the step has to wait.
    fn request(
        &self,
        step: &Step,
        view: &View,
        region: &RegionView,
    ) -> Result<RegionStep, Progress> {
        let request = |changes, to_store_id| {
            Ok(RegionStep {
                region_id: region.region.id,
                epoch: Some(self.epoch),
                changes,
                to_store_id,
                merge: None,
            })
        };
        let change = |kind: ConfChangeType, peer| ChangePeerRequest {
            change_type: kind.into(),
            peer,
        };
        match *step {
            Step::TransferLeader(to)
                if view.store(to).takes_leaders && view.is_healthy(region, to) =>
            {
                request(Vec::new(), to)
            }
            Step::TransferLeader(_) => Err(Progress::Cancelled),
            Step::AddLearner(store_id) => {
                let id = *self
                    .peer_ids
                    .get(self.new_peers() - 1)
                    .ok_or(Progress::Running)?;
                let peer = Peer {
                    id,
                    store_id,
                    ..Peer::default()
                };
                request(vec![change(ConfChangeType::AddLearnerNode, Some(peer))], 0)
            }
            Step::RemoveLearner(store) => request(
                vec![change(ConfChangeType::RemoveNode, region.peer_on(store))],
                0,
            ),
            Step::ChangeVoters {
                ref promote,
                demote,
            } => {
                if !promote
                    .iter()
                    .all(|store| view.is_healthy(region, *store) || planted!(PromotedBeforeCatchUp))
                {
                    return Err(Progress::Running);
                }
                if demote.is_some_and(|store| promote.is_empty() && !can_spare(view, region, store))
                {
                    return Err(Progress::Cancelled);
                }
                // Before the leader is demoted, try to transfer its leadership to a successor. If
                // there is no suitable successor, the leader steps down when the joint
                // configuration ends.
                let is_worth = |to: &u64| {
                    promote.is_empty() || (view.store(*to).is_fit && self.transfers < TRANSFERS_MAX)
                };
                if demote == Some(region.leader)
                    && let Some(to) = successor(view, region).filter(is_worth)
                {
                    return request(Vec::new(), to);
                }
                let promoted = promote
                    .iter()
                    .map(|store| change(ConfChangeType::AddNode, region.peer_on(*store)));
                let demoted = demote
                    .map(|store| change(ConfChangeType::AddLearnerNode, region.peer_on(store)));
                request(promoted.chain(demoted).collect(), 0)
            }
        }
    }

    pub fn take_step(&mut self, now: Duration) -> Option<RegionStep> {
        let step = self.due.take_if(|_| now >= self.resend_at)?;
        assert_eq!(
            step.epoch,
            Some(self.epoch),
            "region {}: a step has outlived its epoch",
            step.region_id
        );
        self.transfers += u32::from(step.changes.is_empty());
        self.has_sent_step |= !step.changes.is_empty();
        self.resend_at = now + RESEND_INTERVAL * self.transfers.max(1);
        Some(step)
    }

    pub fn status(&self, now: Duration, region_id: u64) -> OperatorStatus {
        let step = match self.steps.front() {
            Some(Step::TransferLeader(_)) => "transfer-leader",
            Some(Step::AddLearner(_)) => "add-learner",
            Some(Step::ChangeVoters { promote, .. }) if promote.is_empty() => "demote",
            Some(Step::ChangeVoters { .. }) => "catch-up-and-promote",
            Some(Step::RemoveLearner(_)) => "remove",
            None => "done",
        };
        OperatorStatus {
            region_id,
            reason: self.plan.reason.name().into(),
            from_stores: self.plan.from.into_iter().collect(),
            to_stores: self.plan.to.clone(),
            step: step.into(),
            age_ms: now.saturating_sub(self.started).as_millis() as u64,
        }
    }
}

fn steps_of(region: &RegionView, plan: &Plan) -> VecDeque<Step> {
    let targets = plan.to.iter().copied();
    if plan.moves_leader() {
        return targets.map(Step::TransferLeader).collect();
    }
    let mut steps: VecDeque<_> = targets
        .filter(|to| region.peer_on(*to).is_none())
        .map(Step::AddLearner)
        .collect();
    let mut promote = plan.to.clone();
    let mut demote = plan.from.filter(|from| region.has_voter(*from));
    if planted!(RemovedBeforeAdded) && demote.is_some() {
        steps.push_front(Step::ChangeVoters {
            promote: Vec::new(),
            demote: demote.take(),
        });
    }
    if demote.is_some() && region.voters().count() == 1 {
        // A sole voter has no follower to hand its leadership to, so promote the new voter in a
        // separate step first.
        steps.push_back(Step::ChangeVoters {
            promote: std::mem::take(&mut promote),
            demote: None,
        });
    }
    if demote.is_some() || !promote.is_empty() {
        steps.push_back(Step::ChangeVoters { promote, demote });
    }
    steps.extend(plan.from.map(Step::RemoveLearner));
    steps
}

/// Returns whether a voter can be removed without a replacement.
pub(super) fn can_spare(view: &View, region: &RegionView, store_id: u64) -> bool {
    let remaining = region.voters().filter(|voter| *voter != store_id);
    let healthy = remaining
        .clone()
        .filter(|voter| view.is_healthy(region, *voter))
        .count();
    let is_damaged = |id| view.store(id).is_damaged;
    let is_last_intact = !is_damaged(store_id) && remaining.clone().all(is_damaged);
    let remaining = remaining.count();
    let is_surplus = Some(remaining) >= view.wanted_voters(region) || planted!(RemovedBeforeAdded);
    is_surplus
        && !is_last_intact
        && healthy > remaining / 2
        && (healthy == remaining || !view.is_healthy(region, store_id))
}

/// Returns the best follower to take over from a leader that is being removed.
fn successor(view: &View, region: &RegionView) -> Option<u64> {
    let followers = region
        .voters()
        .filter(|id| *id != region.leader && view.is_healthy(region, *id));
    let best = view.preferred(region, followers.clone());
    followers.min_by_key(|id| {
        (
            view.store(*id).is_odd,
            !view.store(*id).is_fit,
            !view.store(*id).stays,
            best.clone().all(|store| store.id != *id),
            view.store(*id).leaders,
        )
    })
}
