//! Judges stores when pulses are missing, or carry too little.
//!
//! During an upgrade from an old release, the cluster level does not allow pulses yet. A process
//! that has just started has not received any, and a reverted store exchanges none. By the usual
//! rules, all other stores would then count as down. These rules apply instead:
//!
//! * Without pulses, which begin at cluster level 7, a store counts as up while the stream to it
//!   works. That says nothing about its disk. A store whose own disk hangs therefore tries any
//!   other as a new leader ([`BlindPass`]), and one that is stopping asks each whether it
//!   [`is_serving`].
//! * Below level 11, pulses carry no measurements, so those are taken from the summaries that nodes
//!   exchange for display.

use std::collections::BTreeSet;
use std::time::Duration;

use strata_proto::metapb::PeerRole;
use strata_proto::stratapb::{LaggingReplica, NodeSummary, Pulse, StoreHealth, StoreMeasurements};
use strata_raftstore::{HEALTH_LEVEL, LocalRegion, PULSE_LEVEL};

use super::{Condition, Health, Link, SLOW_SYNC};
use crate::host::Host;

/// A replica normally counts as lagging after some time. A node's summary does not say for how long
/// a replica has been behind, so there it must lack this many entries instead.
const LAG_ENTRIES: u64 = 100_000;

/// Returns whether a replica needs a snapshot or lacks very many entries.
#[must_use]
pub fn is_far_behind(lag: &LaggingReplica) -> bool {
    lag.needs_snapshot || lag.entries >= LAG_ENTRIES
}

/// Judges a store by the state of this store's stream to it.
///
/// `is_outsider` means that this store is reverted or not yet admitted. Healthy stores may reject
/// its handshakes, so a rejection then shows only that the other store is running.
pub(super) fn judge_link(link: &Link, is_outsider: bool) -> Condition {
    match link {
        Link::Untried => Condition::Unknown,
        Link::Open => Condition::Up,
        Link::Rejected(_) if is_outsider => Condition::Up,
        Link::Rejected(_) | Link::Refused(_) | Link::Broken(_) => Condition::Silent,
    }
}

/// Hides this store's stalls below cluster level 11. Pulses carry no measurements there, so a stuck
/// store cannot tell whether the others are stuck too. Under overload, its leaders would circle
/// among them.
pub(super) fn limit_measurements(level: u64, own: &mut StoreMeasurements) {
    if level < HEALTH_LEVEL {
        (own.apply_wait_ms, own.read_wait_ms) = (0, 0);
    }
}

/// Adapts the pulses to the versions that may run below cluster level 11. Those read no
/// measurements. They also replace the leaders of a blocked shard only when its store's pulses
/// stop, so a blocked store sends none.
pub(super) fn limit_pulses(level: u64, is_blocked: bool, pulses: &mut Vec<(u64, Pulse)>) {
    if level >= HEALTH_LEVEL {
        return;
    }
    if is_blocked {
        pulses.clear();
    }
    for (_, pulse) in pulses {
        pulse.measurements = None;
    }
}

/// Asks a store that has never sent a pulse whether it can take over leaders.
pub(crate) async fn is_serving(host: &dyn Host, store_id: u64, timeout: Duration) -> bool {
    host.is_serving(store_id, timeout).await
}

/// A pass of leader transfers by a store whose disk hangs, and that does not know which disks work.
///
/// 1. It moves the regions in which a majority has committed a write without this disk. A store
///    that takes over such a region has shown that it is healthy.
/// 2. It moves every other region that has a majority on those healthy stores. Otherwise the
///    region's next write would hang on this store.
pub(crate) struct BlindPass {
    pub(crate) targets: BTreeSet<u64>,
    is_first: bool,
}

impl BlindPass {
    /// Returns `None` if the cluster has pulses, because verdicts then move the leaders.
    pub(crate) fn first(level: u64, others: impl IntoIterator<Item = u64>) -> Option<Self> {
        (level < PULSE_LEVEL).then(|| BlindPass {
            targets: BTreeSet::from_iter(others),
            is_first: true,
        })
    }

    /// Returns the pass that follows, given the stores that took over a region in this one.
    pub(crate) fn successor(&self, new_leaders: BTreeSet<u64>) -> Option<Self> {
        self.is_first.then_some(BlindPass {
            targets: new_leaders,
            is_first: false,
        })
    }

    pub(crate) fn selects(&self, local: &LocalRegion) -> bool {
        if self.is_first {
            // A committed but unapplied entry is still waiting for this disk to sync it.
            return !local.view.is_applied_to_commit();
        }
        let peers = local.region.peers.iter();
        let voters = peers.filter(|peer| peer.role() == PeerRole::Voter);
        let healthy = voters
            .clone()
            .filter(|peer| self.targets.contains(&peer.store_id));
        healthy.count() > voters.count() / 2
    }
}

impl Health {
    /// Takes from another node's summary what pulses do not carry at this cluster level.
    pub(crate) fn on_summary(&self, level: u64, summary: &NodeSummary) {
        if level < HEALTH_LEVEL
            && let Some(store) = self.0.lock().stores.get_mut(&summary.store_id)
        {
            let (health, measurements) = read_summary(summary);
            store.measurements = measurements;
            store.is_measured = true;
            if level < PULSE_LEVEL {
                store.health = health;
            }
        }
    }
}

fn read_summary(summary: &NodeSummary) -> (StoreHealth, StoreMeasurements) {
    let figures = summary.figures.unwrap_or_default();
    let health = StoreHealth {
        disk_slow: figures.sync_seconds >= SLOW_SYNC.as_secs_f64(),
        disk_short: figures.disk_is_short,
        damaged: !summary.damage.is_empty(),
        stopping: false,
    };
    let measurements = StoreMeasurements {
        sync_ms: (figures.sync_seconds * 1000.0) as u64,
        free_bytes: figures.disk_free_bytes,
        reserve_bytes: figures.disk_reserve_bytes,
        raw_v1_bytes: figures.raw_v1_bytes,
        lagging: summary
            .lagging
            .iter()
            .copied()
            .filter(is_far_behind)
            .collect(),
        ..StoreMeasurements::default()
    };
    (health, measurements)
}
