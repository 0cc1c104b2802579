//! Moves the leaders of an impaired store to stores that are less impaired.
//!
//! Raft replaces a leader only if a majority stops receiving its messages. A leader stays in place
//! if it cannot reach the scheduler or one follower, if it applies nothing, or if its disk is slow,
//! full or damaged. A store learns this from its [verdicts](crate::health). It transfers its
//! leaders itself, because the scheduler may be unable to reach it.
//!
//! A transfer goes to a less impaired store, so leaders cannot move in a cycle. Leaders return by
//! ordinary balancing once the store has recovered.
//!
//! A store that is paused for lack of space may also transfer a region to a store with a slow disk.
//! The paused store does this if most of the region's voters have disks that are slow but not full.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slog::{info, warn};
use strata_planted_faults::planted;
use strata_proto::stratapb::StoreHealth;
use strata_raftstore::{LocalRegion, RegionsStamp, SYSTEM_REGION_ID};

use super::disk::DiskCondition;
use super::evacuation::{transfer_leaders, voters};
use crate::context::Context;
use crate::health::{Condition, PULSE_INTERVAL};

/// How long an impairment must last before leaders move. The delay lets the pulses show whether all
/// other stores have the same problem.
const SETTLE_TIME: Duration = Duration::from_millis(600);
/// Timeout for one pass of leader transfers.
const TRANSFER_TIME: Duration = Duration::from_secs(3);
/// Minimum and maximum pause after a pass that failed to transfer some leaders. The pause grows,
/// because a failed transfer blocks the region's writes for an election timeout.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Transfers this store's leaders whenever it is impaired.
pub(crate) async fn hand_over_leaders(context: &Context, disk: &DiskCondition) {
    let (host, logger) = (&context.host, &context.logger);
    let (mut last, mut due, mut pause) = (Condition::Up, Duration::ZERO, RETRY_PAUSE_MIN);
    let mut settled = None;
    loop {
        host.sleep(PULSE_INTERVAL).await;
        let own = context.impairment();
        match own {
            // Stop here, because the shutdown transfers all leaders anyway.
            _ if context.is_leaving() => return,
            _ if own == last => {}
            Condition::Up => info!(logger, "this store accepts leaders again"),
            _ => {
                warn!(logger, "this store hands its leaders to healthier stores"; "reason" => own.name());
                (due, pause) = (host.now() + SETTLE_TIME, RETRY_PAUSE_MIN);
            }
        }
        last = own;
        if own == Condition::Up || host.now() < due {
            continue;
        }
        // With the planted fault, the stores at both ends of a cut link keep their leaders.
        if own == Condition::CutLink && planted!(LeadersStayAtCutLink) {
            continue;
        }
        pause = match transfer_to_healthier(context, own, disk.is_paused(), &mut settled).await {
            true => RETRY_PAUSE_MIN,
            false => (pause * 2).min(RETRY_PAUSE_MAX),
        };
        due = host.now() + pause;
    }
}

/// The inputs that determine which leaders can be transferred.
#[derive(PartialEq)]
struct Situation {
    regions: RegionsStamp,
    healthier: BTreeMap<Condition, BTreeSet<u64>>,
    /// The reachable stores whose disks work, which may include this one.
    working: BTreeSet<u64>,
    /// The health of each reachable store. Set only while this store is paused for lack of space.
    while_paused: Option<BTreeMap<u64, StoreHealth>>,
}

/// Transfers each leader to the least impaired store that can take it. Returns false if a transfer
/// has failed.
///
/// `settled` remembers the last situation in which no leader was left to move. This function does
/// nothing until the situation changes.
async fn transfer_to_healthier(
    context: &Context,
    own: Condition,
    is_paused: bool,
    settled: &mut Option<Situation>,
) -> bool {
    let end = context.now() + TRANSFER_TIME;
    let reachable = context.health.reachable();
    let mut healthier = BTreeMap::<Condition, BTreeSet<u64>>::new();
    let stalled = matches!(own, Condition::ApplyStuck | Condition::DiskHangs)
        .then(|| context.health.stalled_alike(context.now()));
    let stalled = stalled.unwrap_or_default();
    for &store_id in reachable.keys() {
        let impairment = context.health.impairment(store_id);
        // An impaired store would pass the leaders on to a store that stalls too.
        let is_preferred =
            |id: &u64| reachable.contains_key(id) && context.health.impairment(*id) < impairment;
        if impairment < own && !stalled.contains(&store_id) && !stalled.iter().any(is_preferred) {
            healthier.entry(impairment).or_default().insert(store_id);
        }
    }
    let stores = reachable
        .clone()
        .into_iter()
        .chain([(context.cluster.store_id, context.health.own())]);
    let situation = Situation {
        while_paused: is_paused.then(|| reachable.clone()),
        regions: context.host.local_regions().leaders_stamp(),
        healthier,
        working: stores
            .filter_map(|(id, health)| (!health.disk_slow).then_some(id))
            .collect(),
    };
    if settled.as_ref() == Some(&situation) {
        return true;
    }
    // Move a leader only if most of the region's voters have working disks. Otherwise the target
    // could not be elected, and the leaderless region could not even serve reads.
    let has_majority = |local: &LocalRegion| {
        let working = voters(local).filter(|id| situation.working.contains(id));
        working.count() > voters(local).count() / 2
    };
    let mut is_complete = true;
    for targets in situation.healthier.values() {
        let can_move = |local: &LocalRegion| {
            voters(local).any(|id| targets.contains(&id)) && has_majority(local)
        };
        let Some(has_left) = transfer_all(context, targets, can_move, end).await else {
            return true;
        };
        is_complete &= has_left;
    }
    if is_paused {
        // A leader on a paused store rejects all writes that add data, so even a store with a slow
        // disk is a better leader. The new leader will not transfer these regions back: an ordinary
        // transfer requires that most voters have working disks, and in these regions they do not.
        let with_space = reachable.iter().filter(|(id, health)| {
            !health.disk_short && context.health.impairment(**id) <= Condition::DiskSlow
        });
        let targets = BTreeSet::from_iter(with_space.map(|(id, _)| *id));
        let can_move = |local: &LocalRegion| {
            local.region.id != SYSTEM_REGION_ID
                && !has_majority(local)
                && voters(local).filter(|id| targets.contains(id)).count()
                    > voters(local).count() / 2
        };
        let Some(has_left) = transfer_all(context, &targets, can_move, end).await else {
            return true;
        };
        is_complete &= has_left;
    }
    *settled = is_complete.then_some(situation);
    is_complete
}

/// Transfers the leaders of the `selected` regions. Returns whether all of them have moved, or
/// `None` if the time ran out first.
async fn transfer_all(
    context: &Context,
    targets: &BTreeSet<u64>,
    selected: impl Fn(&LocalRegion) -> bool,
    end: Duration,
) -> Option<bool> {
    // Once the node begins to shut down, select no more regions. The evacuation moves the remaining
    // leaders, and it also checks whether the targets are shutting down.
    let selected = |local: &LocalRegion| !context.is_leaving() && selected(local);
    let is_cut_short = transfer_leaders(context, targets, &selected, end).await;
    let regions = context.host.local_regions();
    (!is_cut_short).then(|| !regions.iter().any(|local| local.leads() && selected(local)))
}
