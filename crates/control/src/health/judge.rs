//! Derives each store's conditions from the evidence, and explains them to users.
//!
//! A store announces the problems that it can measure, such as a slow disk. But a store that has
//! crashed announces nothing, and its last announcement may say that all is well. The first
//! question is therefore whether a store is reachable, and its announcements count only while they
//! are current.
//!
//! The fault may also lie with the observer. A store that is cut off receives no pulses, and would
//! report all others as down although they are serving. If a majority seems to have vanished, it
//! therefore reports itself as cut off, and their state as unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::stratapb::LaggingReplica;
use strata_proto::stratapb::link_quality::Problem;

use super::verdict::reverted_reason;
use super::{Condition, HANGING_SYNC, Link, SLOW_SYNC, State, Store};
use crate::membership::Cause;

/// The stores of a new cluster begin to send pulses at different times, and the last would look
/// silent. For this long after this store's first pulse, a connected store that has never sent one
/// therefore counts as up.
const FIRST_PULSE_TIME: Duration = Duration::from_secs(10);

impl Store {
    pub(super) fn is_down(&self) -> bool {
        self.since.keys().any(|condition| condition.is_down())
    }

    /// Returns for how long the store's applies or reads have been stuck. Unlike a hanging sync,
    /// such a stall can be caused by overload alone.
    pub(super) fn stall_ms(&self) -> u64 {
        self.measurements
            .apply_wait_ms
            .max(self.measurements.read_wait_ms)
    }

    /// Iterates over the conditions that the store itself has announced.
    pub(super) fn announced(&self) -> impl Iterator<Item = Condition> + use<> {
        let Store {
            health,
            measurements,
            ..
        } = self;
        let hangs = Duration::from_millis(measurements.sync_ms) >= HANGING_SYNC
            || measurements.read_wait_ms > 0;
        let all = [
            (Condition::SlowLink, measurements.bad_link.is_some()),
            (Condition::Blocked, measurements.region_wait_ms > 0),
            (Condition::DiskFull, health.disk_short),
            (Condition::DiskSlow, health.disk_slow && !hangs),
            (Condition::ApplyStuck, measurements.apply_wait_ms > 0),
            (Condition::DiskHangs, hangs),
            (Condition::Damaged, health.damaged),
            (Condition::Stopping, health.stopping),
            (Condition::ShardStuck, measurements.shard_wait_ms > 0),
        ];
        all.into_iter()
            .filter_map(|(condition, holds)| holds.then_some(condition))
    }
}

impl State {
    /// Updates the conditions of all stores. Only the stores in `active` count towards a majority.
    pub(super) fn judge(&mut self, now: Duration, active: &[u64]) {
        let mut reach =
            BTreeMap::from_iter(self.stores.keys().map(|id| (*id, self.reach(now, *id))));
        // A store that is down may really be running on the other side of a partition, unless its
        // address refuses connections or rejects the handshake. If a majority may be hidden like
        // that, this store is the one that is cut off.
        let is_hidden = |id: &u64| {
            reach
                .get(id)
                .is_some_and(|(condition, _)| condition.is_down())
                && !matches!(self.stores[id].link, Link::Refused(_) | Link::Rejected(_))
        };
        let hidden = Vec::from_iter(active.iter().copied().filter(is_hidden));
        if self.is_reverted {
            reach.insert(self.own_id, (Condition::Reverted, false));
        } else if hidden.len() * 2 > active.len() + 1 {
            reach.insert(self.own_id, (Condition::CutOff, true));
            reach.extend(hidden.iter().map(|id| (*id, (Condition::Unknown, false))));
        }
        for (id, store) in &mut self.stores {
            store.is_heard = reach[id].1;
        }
        let lagging = BTreeSet::from_iter(self.lags().map(|lag| lag.store_id));
        for (id, store) in &mut self.stores {
            let mut found = Vec::from_iter(store.announced().filter(|_| store.is_heard));
            match reach[id].0 {
                Condition::Up => {
                    found.extend(
                        (self.pulses.cuts.common_end == Some(*id)).then_some(Condition::SlowLink),
                    );
                    found.extend(lagging.contains(id).then_some(Condition::Lagging));
                    found.extend(
                        self.pulses
                            .is_poorly_connected(*id)
                            .then_some(Condition::CutLink),
                    );
                }
                other => found.push(other),
            }
            let has_slow_read =
                found.contains(&Condition::DiskHangs) && store.measurements.read_wait_ms > 0;
            if has_slow_read || found.contains(&Condition::ApplyStuck) {
                store.last_stall = (now, store.stall_ms());
            }
            store.since.retain(|condition, _| found.contains(condition));
            for condition in found {
                store.since.entry(condition).or_insert(now);
            }
        }
    }

    /// Returns a store's condition as far as reachability decides it, and whether the store's own
    /// announcements are current.
    fn reach(&self, now: Duration, id: u64) -> (Condition, bool) {
        if id == self.own_id {
            return (Condition::Up, true);
        }
        let (pulses, store) = (&self.pulses, &self.stores[&id]);
        let is_heard = pulses.hears(now, id);
        // When this process resumes after it was frozen, all echoes are old, and every store would
        // look silent. Until new echoes have had time to arrive, a store that was up is therefore
        // judged by its stream instead.
        let was_lost = store.is_down() || store.since.contains_key(&Condition::Unknown);
        let is_informed = !self.is_reverted
            && (was_lost || now >= self.resumed_at + pulses.support_time())
            && (pulses.has_heard(id)
                || store.link != Link::Open
                || pulses.has_run_for(now, FIRST_PULSE_TIME));
        match pulses.connectivity().filter(|_| is_informed) {
            // A process that has just started has received no pulses, and a reverted store exchanges
            // none. The state of the stream then decides.
            None => {
                let condition = match store.link {
                    Link::Untried => Condition::Unknown,
                    Link::Open => Condition::Up,
                    // Healthy stores may reject such a store, which shows only that they are running.
                    Link::Rejected(_) if self.is_reverted || !self.is_admitted => Condition::Up,
                    Link::Rejected(_) | Link::Refused(_) | Link::Broken(_) => Condition::Silent,
                };
                (condition, condition == Condition::Up)
            }
            Some(links) if !links.silent.contains(&id) => (Condition::Up, is_heard),
            Some(_) if is_heard && store.measurements.shard_wait_ms > 0 => (Condition::Up, true),
            Some(_) if is_heard && pulses.is_deaf(id) => (Condition::Unreachable, false),
            Some(_) => (Condition::Silent, false),
        }
    }

    fn lags(&self) -> impl Iterator<Item = &LaggingReplica> {
        let heard = self.stores.values().filter(|store| store.is_heard);
        heard.flat_map(|store| &store.measurements.lagging)
    }

    /// Describes the evidence for a store's condition.
    pub(super) fn reason(&self, id: u64, address: &str, condition: Condition) -> String {
        let Store {
            measurements, link, ..
        } = &self.stores[&id];
        let sync_ms = measurements.sync_ms;
        let error = match link.error() {
            "" => "its pulses have stopped",
            error => error,
        };
        match condition {
            Condition::Up => String::new(),
            Condition::Unknown => format!("node {} has no contact with node {id}", self.own_id),
            Condition::SlowLink => match measurements.bad_link {
                Some(link) if link.problem() == Problem::Slow => format!(
                    "the links of node {id} are slow: a round trip takes {} ms",
                    link.distance_us / 1000
                ),
                Some(_) => format!("the links of node {id} lose or delay packets"),
                None => {
                    format!("the links of node {id} fail repeatedly, as they do with a wrong MTU")
                }
            },
            Condition::Lagging => {
                let lags = self.lags().filter(|lag| lag.store_id == id);
                let lag = lags
                    .max_by_key(|lag| lag.entries)
                    .copied()
                    .unwrap_or_default();
                let snapshot = if lag.needs_snapshot {
                    " and is waiting for a snapshot"
                } else {
                    ""
                };
                format!(
                    "the replica of region {} on node {id} is {} entries behind{snapshot}",
                    lag.region_id, lag.entries
                )
            }
            Condition::Blocked => format!(
                "region {} on node {id} has completed no write for {} s",
                measurements.waiting_region_id,
                measurements.region_wait_ms / 1000
            ),
            Condition::CutLink => format!("node {id} cannot reach a node that others reach"),
            Condition::DiskFull => format!("the disk of node {id} is nearly full"),
            Condition::DiskSlow if measurements.slow_read_ms > sync_ms => format!(
                "reads from the disk of node {id} take {:.1} s",
                measurements.slow_read_ms as f64 / 1000.0
            ),
            Condition::DiskSlow if Duration::from_millis(sync_ms) < SLOW_SYNC => {
                format!("disk syncs on node {id} have recently been slow")
            }
            Condition::DiskSlow => format!("disk syncs on node {id} take {sync_ms} ms"),
            Condition::ApplyStuck => format!(
                "an apply thread of node {id} has made no progress for {} s",
                measurements.apply_wait_ms / 1000
            ),
            Condition::DiskHangs => format!(
                "the disk of node {id} has been unresponsive for {} s",
                sync_ms.max(measurements.read_wait_ms) / 1000
            ),
            Condition::Damaged => format!("node {id} has a corrupt or missing file"),
            Condition::Stopping => format!("node {id} is stopping"),
            Condition::ShardStuck => format!(
                "a Raft shard of node {id} has not run for {} s",
                measurements.shard_wait_ms / 1000
            ),
            Condition::CutOff => {
                let lost = self
                    .stores
                    .iter()
                    .filter(|(_, store)| store.since.contains_key(&Condition::Unknown));
                let lost = Vec::from_iter(lost.map(|(id, _)| id.to_string())).join(" or ");
                format!(
                    "node {id} at {address} is cut off from the majority: it cannot reach node {lost}"
                )
            }
            Condition::Reverted => reverted_reason(id),
            Condition::Unreachable => {
                let error = if *link == Link::Open {
                    "it echoes no pulse"
                } else {
                    error
                };
                format!("node {id} is running, but no node can reach it at {address} ({error})")
            }
            Condition::Silent => match link.cause() {
                None => format!("node {id} at {address} is not responding ({error})"),
                Some(Cause::Emptied(store)) if store == id => {
                    format!("node {id} at {address} is running, but has lost its data directory")
                }
                Some(Cause::OtherStore(other)) => {
                    format!(
                        "store {id} is not running, and store {other} has taken its address {address}"
                    )
                }
                Some(Cause::OtherFlags(_)) => {
                    format!(
                        "store {id} is missing, because the node at {address} runs with the bootstrap flags of another cluster"
                    )
                }
                Some(Cause::Unconfirmed(_)) => {
                    format!(
                        "node {id} at {address} is running, but reaches no member that it knows ({error})"
                    )
                }
                Some(_) => format!("node {id} at {address} is running, but is refused ({error})"),
            },
        }
    }
}
