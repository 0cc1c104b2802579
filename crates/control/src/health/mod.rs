//! Keeps one [`Verdict`] on the health of each store of the cluster.
//!
//! Raft replaces a leader that has stopped, but not one that merely works badly. A leader whose
//! disk hangs, for example, keeps sending heartbeats, so its followers never campaign while its
//! writes wait. Such a store must be recognized and relieved of its leaders. If each part of the
//! node had its own test for that, they could disagree, so all of them read the verdicts that are
//! made here:
//!
//! 1. A store measures its own disk and progress, and applies the thresholds in this file.
//! 2. Its `pulses` carry the result to the other stores. They also show which links work, and
//!    `link_meter` measures how well.
//! 3. Ten times a second, in a *round*, `judge` derives every store's conditions from that
//!    evidence.
//!
//! Leader transfers, repairs, the scheduler and all that users see follow from the result. This
//! module does no I/O. A wrong verdict can cost only availability, because no lease, vote or commit
//! depends on it.

mod blame;
mod judge;
mod link_meter;
mod pulses;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::stratapb::{Connectivity, LinkQuality, Pulse, StoreHealth, StoreMeasurements};
use strata_raftstore::{Liveness, Progress};
use strata_scheduler::{Absence, Handicaps};

use crate::membership::{Cause, Refusal};
use pulses::Pulses;
pub use verdict::{Condition, Diagnosis, Problem, Verdict};

/// Interval between the pulses of a store.
pub(crate) const PULSE_INTERVAL: Duration = Duration::from_millis(100);
/// Average latency at which the disk counts as slow.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(100);
/// A sync that takes this long counts as hanging.
pub(crate) const HANGING_SYNC: Duration = Duration::from_secs(3);
/// An apply shard that completes nothing for this long counts as stuck.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3);
/// A region that applies nothing for this long counts as blocked. By then, leaders have normally
/// left a store that is stuck.
const REGION_WAIT_MAX: Duration = Duration::from_secs(6);
/// A follower that lacks a committed entry for this long counts as lagging.
const LAG_MAX: Duration = Duration::from_secs(5);
/// A stuck store looks for another store to take over its leaders. One that was stuck itself within
/// this time may be no better (see [`Health::stalled_alike`]).
const STALL_MEMORY: Duration = Duration::from_secs(60);

/// The state of this store's stream to another store. A failed one holds the last error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// No attempt to connect has ended yet.
    #[default]
    Untried,
    /// The stream works.
    Open,
    /// No process is listening at the store's address.
    Refused(String),
    /// A process responds, but it or this store has rejected the handshake.
    Rejected(Refusal),
    /// The stream has failed in any other way.
    Broken(String),
}

impl Link {
    /// Returns why the handshake failed, if a process runs at the store's address but is not
    /// connected.
    #[must_use]
    pub fn cause(&self) -> Option<Cause> {
        match self {
            Link::Rejected(refusal) => Some(refusal.cause),
            _ => None,
        }
    }

    /// Returns the error with which the stream to the store has failed, or an empty string if the
    /// stream is open or has not been tried.
    #[must_use]
    pub fn error(&self) -> &str {
        match self {
            Link::Untried | Link::Open => "",
            Link::Refused(error) | Link::Broken(error) => error,
            Link::Rejected(refusal) => &refusal.reason,
        }
    }
}

/// The inputs of [`Health::round`].
pub(crate) struct Round<'a> {
    pub(crate) now: Duration,
    pub(crate) others: &'a [u64],
    /// The other stores that count towards a majority.
    pub(crate) active: &'a [u64],
    pub(crate) is_reverted: bool,
    pub(crate) is_admitted: bool,
    pub(crate) progress: Progress,
}

/// What this store knows about the health of all stores.
pub(crate) struct Health(Mutex<State>);

struct State {
    own_id: u64,
    pulses: Pulses,
    /// The members as of the last round, always including this store.
    stores: BTreeMap<u64, Store>,
    is_reverted: bool,
    is_admitted: bool,
    last_round: Option<Duration>,
    /// When this process started, or resumed after it was frozen. While it was frozen, nothing made
    /// progress and no pulse was received, so that time must not count against any store.
    resumed_at: Duration,
    /// When the current test read of the disk began, if one is running.
    read_probe_began: Option<Duration>,
}

#[derive(Default)]
struct Store {
    health: StoreHealth,
    measurements: StoreMeasurements,
    /// Whether this process has ever received `measurements`.
    is_measured: bool,
    /// Whether `health` and `measurements` are current. They are outdated once the store's pulses
    /// stop arriving.
    is_heard: bool,
    link: Link,
    /// When `link` was last reported.
    link_at: Duration,
    /// The store's conditions, and when each began.
    since: BTreeMap<Condition, Duration>,
    /// When an apply shard was last stuck, and for how many milliseconds.
    last_stall: (Duration, u64),
}

impl State {
    fn own(&mut self) -> &mut Store {
        self.stores.entry(self.own_id).or_default()
    }

    /// Records how long this store's shards, reads, regions and followers have been waiting. Short
    /// waits are normal, so a wait below its threshold is recorded as 0.
    fn measure_progress(&mut self, now: Duration, progress: &Progress, shard_wait: Duration) {
        let (running, support_time) = (now - self.resumed_at, self.pulses.support_time());
        let excessive_ms = |wait: Duration, limit| match wait.min(running) {
            wait if wait >= limit => wait.as_millis() as u64,
            _ => 0,
        };
        let probe_wait = now.saturating_sub(self.read_probe_began.unwrap_or(now));
        let own = &mut self.own().measurements;
        own.shard_wait_ms = excessive_ms(shard_wait, support_time);
        // If every test read of the disk is so slow that it counts as hanging, the disk must not
        // seem to recover whenever a new one begins. The duration of a recent slow read therefore
        // counts too.
        let probe_wait = probe_wait.max(Duration::from_millis(own.slow_read_ms));
        own.read_wait_ms = excessive_ms(progress.read_wait.max(probe_wait), HANGING_SYNC);
        own.apply_wait_ms = excessive_ms(progress.apply_wait, APPLY_WAIT_MAX);
        // A region applies nothing during an election. With a long election timeout, every election
        // would exceed the fixed limit and look like an outage, so the limit grows with the
        // timeout.
        own.region_wait_ms = excessive_ms(
            progress.region_wait.0,
            REGION_WAIT_MAX.max(support_time * 2),
        );
        own.waiting_region_id = progress.region_wait.1;
        let late = progress
            .lags
            .values()
            .filter(|(time, _)| excessive_ms(*time, LAG_MAX) > 0);
        own.lagging = late.map(|(_, lag)| *lag).collect();
    }

    /// Iterates over the conditions of a store that have outlasted their grace periods, with their
    /// ages.
    fn lasting(&self, store: &Store) -> impl Iterator<Item = (Condition, Duration)> {
        let now = self.last_round.unwrap_or_default();
        let aged = store
            .since
            .iter()
            .rev()
            .map(move |(condition, since)| (*condition, now - *since));
        aged.filter(|(condition, age)| *age >= condition.grace_period())
    }
}

// Inputs.
impl Health {
    /// Creates the state for a new process. `boot` identifies that process.
    pub(crate) fn new(own_id: u64, boot: u64, election_timeout: Duration) -> Self {
        Health(Mutex::new(State {
            own_id,
            pulses: Pulses::new(own_id, boot, election_timeout),
            stores: BTreeMap::from([(own_id, Store::default())]),
            is_reverted: false,
            is_admitted: false,
            last_round: None,
            resumed_at: Duration::ZERO,
            read_probe_began: None,
        }))
    }

    /// Records a measurement of this store. The next pulses carry it.
    pub(crate) fn measure(&self, change: impl FnOnce(&mut StoreHealth, &mut StoreMeasurements)) {
        let mut state = self.0.lock();
        let own = state.own();
        change(&mut own.health, &mut own.measurements);
    }

    /// Records when a test read of the disk began, or with `None`, that it has ended. A store
    /// without leaders may get no requests, and would not otherwise notice that its reads hang.
    pub(crate) fn on_read_probe(&self, began: Option<Duration>) {
        self.0.lock().read_probe_began = began;
    }

    pub(crate) fn on_pulse(&self, now: Duration, store_id: u64, mut pulse: Pulse) {
        let mut state = self.0.lock();
        let (health, measurements) = (pulse.health, pulse.measurements.take());
        if state.pulses.on_pulse(now, store_id, pulse)
            && let Some(store) = state.stores.get_mut(&store_id)
        {
            store.health = health.unwrap_or_default();
            if let Some(measurements) = measurements {
                store.measurements = measurements;
                store.is_measured = true;
            }
        }
    }

    pub(crate) fn on_link(&self, now: Duration, store_id: u64, link: Link) {
        let mut state = self.0.lock();
        if matches!(link, Link::Refused(_)) {
            state.pulses.on_refused(now, store_id);
        }
        let store = state.stores.entry(store_id).or_default();
        store.link = link;
        store.link_at = now;
    }

    /// Updates all verdicts, and returns the pulses to send.
    pub(crate) fn round(&self, round: &Round<'_>) -> Vec<(u64, Pulse)> {
        let Round {
            now,
            others,
            active,
            ..
        } = *round;
        let state = &mut *self.0.lock();
        let last = state.last_round.replace(now);
        assert!(last <= Some(now), "the clock went from {last:?} to {now:?}");
        let late_time = state.pulses.support_time() / 2;
        if last.is_none_or(|last| now > last + late_time) {
            state.resumed_at = now;
        }
        state.is_reverted = round.is_reverted;
        state.is_admitted = round.is_admitted;
        state
            .stores
            .retain(|id, _| *id == state.own_id || others.contains(id));
        for id in others {
            state.stores.entry(*id).or_default();
        }
        let shard_wait = now.saturating_sub(round.progress.ticked_at.unwrap_or(now));
        state.measure_progress(now, &round.progress, shard_wait);
        // Stores that are not admitted may have lost their data. Two of them must not count as a majority.
        let mut pulses = match round.is_admitted || round.is_reverted {
            true => state.pulses.round(now, others, active),
            false => Vec::new(),
        };
        state.own().measurements.bad_link = state.pulses.own_links.evidence;
        state.judge(now, active);
        // A store with a blocked Raft shard, or a reverted one, cannot lead. But the followers of
        // its sleeping regions expect no heartbeats, and campaign only when the store stops echoing
        // their pulses. A blocked store therefore omits its echoes, and a reverted one sends no
        // pulses at all.
        let is_blocked = shard_wait > late_time;
        if round.is_reverted {
            return Vec::new();
        }
        let own = state.own();
        for (_, pulse) in &mut pulses {
            pulse.health = Some(own.health);
            pulse.measurements = Some(own.measurements.clone());
            if is_blocked {
                pulse.echo_boot = 0;
            }
        }
        pulses
    }
}

// Results.
impl Health {
    /// Returns the verdicts on the stores with the given addresses.
    pub(crate) fn diagnosis(&self, addresses: &BTreeMap<u64, String>) -> Diagnosis {
        let state = self.0.lock();
        let mut diagnosis = Diagnosis::default();
        for (&id, address) in addresses {
            let Some(store) = state.stores.get(&id) else {
                continue;
            };
            let explain = |(condition, age)| Problem {
                condition,
                reason: state.reason(id, address, condition),
                age,
            };
            let verdict = Verdict {
                problems: state.lasting(store).map(explain).collect(),
                measurements: store.measurements.clone(),
                link: store.link.clone(),
            };
            diagnosis.stores.insert(id, verdict);
        }
        if diagnosis
            .conditions()
            .any(|(_, condition)| condition == Condition::CutLink)
            && let Some(links) = state.pulses.connectivity()
        {
            diagnosis.cut_links.clone_from(&links.cut_links);
        }
        diagnosis
    }

    /// Returns the main reason why a reachable store, or this one, should not lead regions.
    pub(crate) fn impairment(&self, store_id: u64) -> Condition {
        let state = self.0.lock();
        let Some(store) = state.stores.get(&store_id) else {
            return Condition::Silent;
        };
        let lags = state
            .lasting(store)
            .any(|(condition, _)| condition == Condition::Lagging);
        // A region can be blocked by another store, such as a follower that it needs for a
        // majority. Moving its leader would not help, so `Blocked` does not count as an impairment.
        let own = store
            .announced()
            .filter(|condition| *condition != Condition::Blocked);
        own.chain(
            state
                .pulses
                .is_poorly_connected(store_id)
                .then_some(Condition::CutLink),
        )
        .chain(lags.then_some(Condition::Lagging))
        .chain((state.pulses.cuts.common_end == Some(store_id)).then_some(Condition::SlowLink))
        .max()
        .unwrap_or(Condition::Up)
    }

    /// Returns whether one of a store's replicas lags. Unlike in a verdict, the lag need not have
    /// outlasted its grace period.
    pub(crate) fn lags(&self, store_id: u64) -> bool {
        let state = self.0.lock();
        state
            .stores
            .get(&store_id)
            .is_some_and(|store| store.since.contains_key(&Condition::Lagging))
    }

    /// Returns the stores to which this store should not hand its leaders while it is stuck.
    ///
    /// Under overload, all stores stall in turn, and the leaders would only circle among them. A
    /// store is therefore excluded if it has recently been stuck for at least half as long as this
    /// one.
    pub(crate) fn stalled_alike(&self, now: Duration) -> BTreeSet<u64> {
        let mut state = self.0.lock();
        // A store that cannot sync serves no write, so any other store is better.
        if Duration::from_millis(state.own().measurements.sync_ms) >= HANGING_SYNC {
            return BTreeSet::new();
        }
        let own_ms = state.own().stall_ms();
        let alike = state.stores.iter().filter(|(_, store)| {
            let (at, length_ms) = store.last_stall;
            now < at + STALL_MEMORY && length_ms >= own_ms / 2
        });
        alike.map(|(id, _)| *id).collect()
    }

    /// Returns the other stores that are down.
    pub(crate) fn absences(&self) -> BTreeMap<u64, Absence> {
        let state = self.0.lock();
        let down = state
            .stores
            .iter()
            .filter(|(id, store)| **id != state.own_id && store.is_down());
        let absence = |store: &Store| Absence {
            refused_at: matches!(store.link, Link::Refused(_)).then_some(store.link_at),
            is_confirmed: state.pulses.connectivity().is_some(),
        };
        down.map(|(id, store)| (*id, absence(store))).collect()
    }

    /// Returns the stores that cannot acknowledge a write now, and the cut links. They determine
    /// how many more failures the cluster survives, so a problem counts even during its grace
    /// period.
    pub(crate) fn handicaps(&self) -> Handicaps {
        let cuts = self.connectivity().unwrap_or_default().cut_links;
        let state = self.0.lock();
        let is_unable =
            |(_, store): &(_, &Store)| !store.since.keys().all(|it| it.can_acknowledge());
        let stores = state.stores.iter().filter(is_unable).map(|(id, _)| *id);
        Handicaps {
            stores: stores.collect(),
            cuts,
        }
    }

    /// Returns what this store announces about itself.
    pub(crate) fn own(&self) -> StoreHealth {
        self.0.lock().own().health
    }

    /// Returns what each other store announces, if its link to this store works.
    pub(crate) fn reachable(&self) -> BTreeMap<u64, StoreHealth> {
        let state = self.0.lock();
        let supported = state
            .stores
            .iter()
            .filter(|(id, _)| state.pulses.supports(**id));
        supported.map(|(id, store)| (*id, store.health)).collect()
    }

    /// Returns whether the pulses show that this store cannot reach another store.
    pub(crate) fn is_unreachable(&self, store_id: u64) -> bool {
        self.0.lock().pulses.is_unreachable(store_id)
    }

    /// Returns whether no process is listening at a store's address.
    pub(crate) fn refuses(&self, store_id: u64) -> bool {
        let state = self.0.lock();
        state
            .stores
            .get(&store_id)
            .is_some_and(|store| matches!(store.link, Link::Refused(_)))
    }

    /// Returns whether a store has answered a pulse that was sent at or after `since`. Returns
    /// `None` if it has never sent a pulse.
    pub(crate) fn has_echoed(&self, store_id: u64, since: Duration) -> Option<bool> {
        let pulses = &self.0.lock().pulses;
        pulses
            .has_heard(store_id)
            .then(|| pulses.echoed(store_id) >= Some(since))
    }

    /// Returns which stores and links have failed, or `None` if stores have not exchanged pulses.
    pub(crate) fn connectivity(&self) -> Option<Connectivity> {
        self.0.lock().pulses.connectivity().cloned()
    }

    /// Returns this store's measurements of its links.
    pub(crate) fn links(&self) -> Vec<LinkQuality> {
        self.0.lock().pulses.links().collect()
    }

    /// Returns which processes are alive. Sleeping regions exchange no heartbeats, so they learn of
    /// failures from this.
    pub(crate) fn liveness(&self, now: Duration) -> Liveness {
        self.0.lock().pulses.liveness(now)
    }

    /// Returns the total size of the other stores' raw API v1 data, as last measured. A store
    /// that has sent no measurement is assumed to hold as much as the largest.
    pub(crate) fn others_raw_v1_bytes(&self) -> u64 {
        let state = self.0.lock();
        let size = |store: &Store| store.measurements.raw_v1_bytes;
        let largest = state.stores.values().map(size).max().unwrap_or(0);
        let others = state.stores.iter().filter(|(id, _)| **id != state.own_id);
        others.fold(0, |sum, (_, store)| {
            sum.saturating_add(if store.is_measured {
                size(store)
            } else {
                largest
            })
        })
    }
}
