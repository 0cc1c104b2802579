//! Merges: a region, the target, absorbs its left neighbour, the source.
//!
//! 1. Choose: the `policy` or a user (`manual`) starts a merge. From then on, no other policy
//!    changes either region.
//! 2. Move: ordinary operators move the smaller region to the stores of the other.
//! 3. Attempt: the regions' leaders execute the steps of the protocol (`attempt`).
//!
//! Merges are kept only in memory. If a target reports an attempt that no running merge owns, a
//! merge is created to take over the attempt. That merge completes the attempt if the source is
//! sealed, and otherwise undoes it. It runs even while scheduling is paused, because the target can
//! neither split nor be repaired until the attempt has ended.

mod attempt;
mod manual;
mod policy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{OperatorStatus, RegionStep};

use super::operator::{Plan, Progress, Reason};
use super::policy::repair;
use super::view::{RegionView, View};
use super::{ENDED_MAX, EndedOperator, OperatorOutcome, Schedule, Settings};
use crate::cluster_state::ClusterState;
use attempt::Attempt;
use policy::Search;

/// Maximum number of merges that the policy runs at a time. Users may start the same number in
/// addition.
const MERGES_MAX: usize = 64;
/// Maximum number of replica moves for one merge: one for each of up to five replicas, plus two
/// retries.
const MOVES_MAX: u32 = 7;
/// A merge is cancelled if it makes no progress for this long. Progress means moving a replica or
/// beginning the merge attempt.
const WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug)]
enum Stage {
    Moving {
        /// The region whose replicas move.
        mover: u64,
        moves: u32,
        waits_until: Duration,
    },
    Attempt(Box<Attempt>),
}

#[derive(Debug)]
struct Merge {
    source_id: u64,
    is_manual: bool,
    started: Duration,
    stage: Stage,
}

impl Merge {
    fn status(&self, now: Duration) -> OperatorStatus {
        let step = match &self.stage {
            Stage::Moving { .. } => "gather-replicas",
            Stage::Attempt(attempt) => attempt.step_name(),
        };
        OperatorStatus {
            region_id: self.source_id,
            reason: Reason::Merge.name().into(),
            step: step.into(),
            age_ms: now.saturating_sub(self.started).as_millis() as u64,
            ..OperatorStatus::default()
        }
    }
}

/// The merges in progress, and the state that the merge policy keeps between searches.
#[derive(Debug, Default)]
pub(crate) struct Merges {
    /// Whether a restore from a backup is incomplete. The regions being restored must not be
    /// merged: they are small only because their data has not been loaded yet.
    pub is_restoring: bool,
    /// The wall clock as of the last tick, in milliseconds since 1970.
    pub wall_ms: u64,
    by_target: BTreeMap<u64, Merge>,
    sources: BTreeSet<u64>,
    search: Search,
}

impl Merges {
    pub fn is_empty(&self) -> bool {
        self.by_target.is_empty()
    }

    /// Returns whether a region is the source or the target of a merge.
    pub fn involves(&self, region_id: u64) -> bool {
        self.by_target.contains_key(&region_id) || self.sources.contains(&region_id)
    }

    /// Returns the number of regions that would be merged if automatic merging were enabled.
    pub fn mergeable(&self) -> u64 {
        self.search.mergeable
    }

    pub fn statuses(&self, now: Duration) -> impl Iterator<Item = OperatorStatus> {
        self.by_target.values().map(move |merge| merge.status(now))
    }

    fn insert(&mut self, target_id: u64, merge: Merge) {
        self.sources.insert(merge.source_id);
        self.by_target.insert(target_id, merge);
    }

    fn start(&mut self, now: Duration, pair: &Pair, is_manual: bool) {
        let merge = Merge {
            source_id: pair.source.region.id,
            is_manual,
            started: now,
            stage: Stage::Moving {
                mover: pair.smaller(),
                moves: 0,
                waits_until: now + WAIT_MAX,
            },
        };
        self.insert(pair.target.region.id, merge);
    }

    /// If the report shows a merge attempt that no running merge owns, creates a merge to end that
    /// attempt.
    pub fn on_report(&mut self, now: Duration, report: &RegionHeartbeatRequest) {
        let expected = report.strata_merge.as_ref().and_then(|merge| merge.expects);
        let (Some(id), Some(target)) = (expected, &report.region) else {
            return;
        };
        let running = self.by_target.get(&target.id).map(|merge| &merge.stage);
        if id.target_id != target.id || matches!(running, Some(Stage::Attempt(own)) if own.id == id)
        {
            return;
        }
        let merge = Merge {
            source_id: id.source_id,
            is_manual: false,
            started: now,
            stage: Stage::Attempt(Attempt::abandoned(id, target).into()),
        };
        self.insert(target.id, merge);
    }

    /// Appends the steps that are due for a store to `steps`. Returns whether more steps may
    /// follow.
    pub fn take_steps(
        &mut self,
        now: Duration,
        store_id: u64,
        steps: &mut Vec<RegionStep>,
    ) -> bool {
        let mut has_attempts = false;
        for merge in self.by_target.values_mut() {
            if let Stage::Attempt(attempt) = &mut merge.stage {
                // An attempt's steps alternate between the source's leader and the target's leader.
                // A store receives a step only in the response to its report. So while any attempt
                // is running, all stores must report often.
                has_attempts = true;
                if attempt.leader == store_id {
                    steps.extend(attempt.take_step(now));
                }
            }
        }
        has_attempts
    }

    /// Returns whether automatic merging is allowed. If it is not, no automatic merge starts, and
    /// those that are still moving replicas are cancelled.
    fn is_automatic(&self, cluster: &ClusterState) -> bool {
        let is_on = cluster.stores.list().is_some_and(|list| list.merges);
        is_on && !cluster.is_paused() && !self.is_restoring
    }
}

/// Two neighbouring regions.
#[derive(Clone, Copy)]
struct Pair<'a> {
    source: RegionView<'a>,
    target: RegionView<'a>,
}

impl<'a> Pair<'a> {
    /// Returns a region and its right neighbour. Returns `None` unless both regions still own their
    /// whole reported range in the directory.
    fn of(cluster: &'a ClusterState, now: Duration, source_id: u64) -> Option<Self> {
        let directory = &cluster.directory;
        let source = (directory.by_id(source_id)).filter(|source| !source.end_key.is_empty())?;
        let target = directory.by_id(directory.find(&source.end_key)?.id)?;
        let is_whole = |region| directory.find(&source.start_key) == Some(region);
        let is_adjacent = directory.find(&source.end_key) == Some(target);
        (is_whole(source) && is_adjacent).then(|| Pair {
            source: RegionView::new(cluster, now, source),
            target: RegionView::new(cluster, now, target),
        })
    }

    fn both(&self) -> [&RegionView<'a>; 2] {
        [&self.source, &self.target]
    }

    /// Returns the ID of the region that is cheaper to move.
    fn smaller(&self) -> u64 {
        match self.source.bytes <= self.target.bytes {
            true => self.source.region.id,
            false => self.target.region.id,
        }
    }

    /// Iterates over the stores that have a replica of either region.
    fn stores(&self) -> impl Iterator<Item = u64> + use<'a> {
        let peers = (self.source.region.peers.iter()).chain(&self.target.region.peers);
        peers.map(|peer| peer.store_id)
    }

    /// Returns whether the two regions are on the same stores, with a voter of each region on every
    /// one of those stores.
    fn is_gathered(&self) -> bool {
        (self.stores()).all(|id| self.source.has_voter(id) && self.target.has_voter(id))
    }

    /// Returns whether the regions' reports are current, and all their replicas are up to date.
    fn is_healthy(&self, view: &View) -> bool {
        let is_settled = |region: &RegionView| {
            region.is_current && !region.region.is_joint() && region.pending.is_empty()
        };
        self.both().into_iter().all(is_settled) && self.stores().all(|id| view.store(id).is_live)
    }

    fn throttled_store(&self, view: &View) -> Option<u64> {
        self.stores().find(|id| view.store(*id).is_throttled)
    }

    fn needs_repair(&self, view: &View) -> bool {
        (self.both().into_iter()).any(|region| repair::need(view, region).is_some())
    }

    /// Plans to move one replica of the region `mover` to a store that holds the other region.
    /// Returns the moving region and the plan, or `None` if no such store can take the replica.
    fn next_move(&self, view: &View, mover: u64) -> Option<(&RegionView<'a>, Plan)> {
        let (mover, other) = match mover == self.source.region.id {
            true => (&self.source, &self.target),
            false => (&self.target, &self.source),
        };
        let sources = mover.voters().filter(|id| other.peer_on(*id).is_none());
        let moves = sources.flat_map(|from| {
            let targets = other.voters().filter(|id| mover.peer_on(*id).is_none());
            targets.map(move |to| (from, to))
        });
        // Prefer a move within one zone. The merge may need several moves, and the region should be
        // able to survive the loss of a zone after each of them.
        let (from, to) = moves
            .filter(|(_, to)| view.store(*to).has_space_for(mover))
            .min_by_key(|(from, to)| {
                view.neighbours(view.store(*to), mover.voters().filter(|id| id != from))
            })?;
        let plan = Plan {
            reason: Reason::Merge,
            from: Some(from),
            to: vec![to],
        };
        Some((mover, plan))
    }
}

impl Schedule {
    /// Advances the running merges, and starts new ones.
    pub(super) fn run_merges(
        &mut self,
        now: Duration,
        settings: &Settings,
        view: &mut View,
        cluster: &ClusterState,
    ) {
        self.merges.sources.clear();
        for (target_id, mut merge) in std::mem::take(&mut self.merges.by_target) {
            // A merge flushes on all its stores. Drop it while one is throttled, because a waiting
            // merge would block repairs. This is no failure: the user or the policy starts it again.
            if matches!(merge.stage, Stage::Moving { .. })
                && let Some(pair) = Pair::of(cluster, now, merge.source_id)
                && pair.throttled_store(view).is_some()
                && !self.has_operator(&pair)
            {
                continue;
            }
            let mut progress = self.gather(now, view, cluster, target_id, &mut merge);
            if let Stage::Attempt(attempt) = &mut merge.stage {
                progress = attempt.advance(now, cluster);
            }
            let outcome = match progress {
                Progress::Running => {
                    self.merges.insert(target_id, merge);
                    continue;
                }
                Progress::Done => OperatorOutcome::Finished,
                Progress::Cancelled | Progress::TimedOut => {
                    (self.merges.search).on_failure(now, settings, merge.source_id);
                    OperatorOutcome::Cancelled
                }
            };
            if self.ended.len() < ENDED_MAX {
                let status = merge.status(now);
                self.ended.push(EndedOperator { outcome, status });
            }
        }
        self.search_merges(now, settings, view, cluster);
    }

    /// Moves replicas until both regions are on the same stores, and then begins the attempt.
    fn gather(
        &mut self,
        now: Duration,
        view: &mut View,
        cluster: &ClusterState,
        target_id: u64,
        merge: &mut Merge,
    ) -> Progress {
        let Stage::Moving {
            mover,
            moves,
            waits_until,
        } = &mut merge.stage
        else {
            return Progress::Running;
        };
        let is_allowed = match merge.is_manual {
            true => !self.merges.is_restoring,
            false => self.merges.is_automatic(cluster),
        };
        let pair = Pair::of(cluster, now, merge.source_id);
        let Some(pair) = pair.filter(|pair| is_allowed && pair.target.region.id == target_id)
        else {
            return Progress::Cancelled;
        };
        if self.has_operator(&pair) {
            *waits_until = now + WAIT_MAX;
            return Progress::Running;
        }
        // Cancel the merge if a region needs a repair. The exception is a merge that a user
        // requested and that needs no replica moves.
        if pair.needs_repair(view) && !(merge.is_manual && pair.is_gathered()) {
            return Progress::Cancelled;
        }
        if now > *waits_until {
            return Progress::TimedOut;
        }
        if !pair.is_healthy(view) {
            return Progress::Running;
        }
        if pair.is_gathered() {
            merge.stage =
                Stage::Attempt(Attempt::new(now, pair.source.region, pair.target.region).into());
            return Progress::Running;
        }
        match pair.next_move(view, *mover).filter(|_| *moves < MOVES_MAX) {
            Some((region, plan)) => {
                *moves += u32::from(self.start(now, view, region, plan));
                // A move is possible, but may have to wait until other snapshots finish. That wait
                // does not count towards the timeout.
                *waits_until = now + WAIT_MAX;
                Progress::Running
            }
            None => Progress::Cancelled,
        }
    }

    fn has_operator(&self, pair: &Pair) -> bool {
        (pair.both().iter()).any(|region| self.operators.contains_key(&region.region.id))
    }
}
