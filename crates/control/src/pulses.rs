//! Tracks which stores reach each other, and whether their disks work.
//!
//! Every store sends each other store a [`Pulse`] ten times a second. A pulse from store A to store
//! B echoes the last pulse that A got from B. A recent echo therefore proves that the link works in
//! both directions. B *supports* A for as long as it receives recent echoes from A.
//!
//! A pulse also lists which stores its sender supports, and which it does not support. These lists
//! distinguish a cut link from a store that is down: if only a link is cut, some store still
//! supports both of its ends.
//!
//! Pulses affect only availability. No lease, vote or commit depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use strata_planted::planted;
use strata_proto::stratapb::{Connectivity, CutLink, Pulse, StoreHealth};
use strata_raftstore::Liveness;

/// Interval between the pulses of a store.
pub(crate) const PULSE_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum age of a store's last echo at which this store stops supporting that store (see the
/// module documentation). A long election timeout raises the limit.
const SUPPORT_TIME_MIN: Duration = Duration::from_secs(1);
/// Minimum time without a pulse after which a store counts as late (see [`Liveness`]). It spans
/// several pulse intervals.
const LATE_TIME_MIN: Duration = Duration::from_millis(400);

/// The main reason why a store should not lead regions. The variants are in order of increasing
/// severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Impairment {
    None,
    CutLink,
    DiskShort,
    DiskSlow,
    Damaged,
    Stopping,
}

/// This store's health, and what it has learned from the pulses of the others.
pub(crate) struct Pulses {
    own_id: u64,
    boot: u64,
    support_time: Duration,
    late_time: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    health: StoreHealth,
    /// When this store sent its first pulses.
    started: Option<Duration>,
    /// The other members, as of the last round.
    peers: BTreeMap<u64, Peer>,
    /// The links that appear to be cut, and since when. In each key, the lower store ID comes
    /// first.
    suspected: BTreeMap<(u64, u64), Duration>,
    /// The failed stores and links. `None` until the other stores have had time to respond.
    connectivity: Option<Connectivity>,
}

#[derive(Default)]
struct Peer {
    last: Pulse,
    /// When `last` arrived.
    last_contact: Duration,
    /// When this store sent the newest pulse that the peer has echoed.
    echoed: Option<Duration>,
    is_supported: bool,
}

impl Pulses {
    /// Creates the state for a new process. `boot` identifies that process.
    pub(crate) fn new(own_id: u64, boot: u64, election_timeout: Duration) -> Self {
        Pulses {
            own_id,
            boot: boot.max(1),
            late_time: LATE_TIME_MIN.max(election_timeout),
            support_time: SUPPORT_TIME_MIN.max(election_timeout * 2),
            state: Mutex::default(),
        }
    }

    /// Returns this store's health.
    pub(crate) fn health(&self) -> StoreHealth {
        self.state.lock().health
    }

    /// Changes this store's health. The next pulses carry it.
    pub(crate) fn change_health(&self, change: impl FnOnce(&mut StoreHealth)) {
        change(&mut self.state.lock().health);
    }

    /// Records a pulse, unless its sender is unknown or has already sent a newer one.
    pub(crate) fn on_pulse(&self, now: Duration, store_id: u64, pulse: Pulse) {
        let mut state = self.state.lock();
        let Some(peer) = state.peers.get_mut(&store_id) else {
            return;
        };
        if pulse.boot == peer.last.boot && pulse.sent_ms < peer.last.sent_ms {
            return;
        }
        let echoed = match planted!(EchoIgnored) {
            true => now,
            false => Duration::from_millis(pulse.echo_sent_ms),
        };
        if pulse.echo_boot == self.boot && echoed <= now {
            peer.echoed = peer.echoed.max(Some(echoed));
        }
        (peer.last, peer.last_contact) = (pulse, now);
    }

    /// Updates which stores and links count as failed, and returns the pulse to send to each of the
    /// `others`. Only the stores in `active` count towards a majority.
    pub(crate) fn round(&self, now: Duration, others: &[u64], active: &[u64]) -> Vec<(u64, Pulse)> {
        let state = &mut *self.state.lock();
        state.peers.retain(|id, _| others.contains(id));
        for id in others {
            let peer = state.peers.entry(*id).or_default();
            peer.is_supported = peer.echoed.is_some_and(|at| now <= at + self.support_time);
        }
        let (supported, unsupported) = (others.iter()).partition(|id| state.peers[id].is_supported);
        let own = Pulse {
            boot: self.boot,
            sent_ms: now.as_millis() as u64,
            supported,
            unsupported,
            health: Some(state.health),
            ..Pulse::default()
        };
        let connectivity = self.diagnose(now, state, &own, active);
        let is_informed = now >= *state.started.get_or_insert(now) + self.support_time;
        state.connectivity = is_informed.then_some(connectivity);
        let addressed = |(id, peer): (&u64, &Peer)| {
            let pulse = Pulse {
                echo_boot: peer.last.boot,
                echo_sent_ms: peer.last.sent_ms,
                ..own.clone()
            };
            (*id, pulse)
        };
        state.peers.iter().map(addressed).collect()
    }

    fn diagnose(
        &self,
        now: Duration,
        state: &mut State,
        own: &Pulse,
        active: &[u64],
    ) -> Connectivity {
        let State {
            peers, suspected, ..
        } = state;
        let reachable = peers.iter().filter(|(_, peer)| peer.is_supported);
        let reachable = reachable.map(|(id, peer)| (*id, &peer.last));
        let witnesses = || reachable.clone().chain([(self.own_id, own)]);
        let is_alive = |id: &u64| {
            peers.contains_key(id) && witnesses().any(|(_, pulse)| pulse.supported.contains(id))
        };
        let alive: BTreeSet<u64> = peers.keys().copied().filter(is_alive).collect();
        let mut cut = BTreeMap::new();
        for (one, pulse) in witnesses() {
            for &other in pulse.unsupported.iter().filter(|id| alive.contains(id)) {
                let link = (one.min(other), one.max(other));
                cut.insert(link, suspected.get(&link).copied().unwrap_or(now));
            }
        }
        *suspected = cut;
        // Report a link only after it has appeared cut for `support_time`. When a store stops or
        // starts, the other stores notice at different times, so its links briefly appear to be
        // cut.
        let lasting = (suspected.iter()).filter(|(_, since)| now >= **since + self.support_time);
        let reached = own.supported.iter().filter(|id| active.contains(id));
        Connectivity {
            silent: (peers.keys().copied())
                .filter(|id| !alive.contains(id))
                .collect(),
            cut_links: lasting
                .map(|(&(one, other), _)| CutLink { one, other })
                .collect(),
            is_cut_off: (reached.count() + 1) * 2 <= active.len() + 1,
        }
    }

    /// Returns which stores and links had failed as of the last round, or `None` if stores have not
    /// exchanged pulses yet.
    pub(crate) fn connectivity(&self) -> Option<Connectivity> {
        self.state.lock().connectivity.clone()
    }

    /// Returns which stores are alive, with their boot numbers. Sleeping regions exchange no
    /// heartbeats, so they use this result to detect failures. A store counts as alive until its
    /// last echo is older than twice `support_time`.
    pub(crate) fn liveness(&self, now: Duration, may_sleep: bool) -> Liveness {
        let state = self.state.lock();
        let is_alive =
            |peer: &Peer| (peer.echoed).is_some_and(|at| now <= at + self.support_time * 2);
        let is_late = |peer: &Peer| !peer.is_supported || now > peer.last_contact + self.late_time;
        let alive = state.peers.iter().filter(|(_, peer)| is_alive(peer));
        let late = alive.clone().filter(|(_, peer)| is_late(peer));
        Liveness {
            own_boot: if may_sleep { self.boot } else { 0 },
            boots: alive.map(|(id, peer)| (*id, peer.last.boot)).collect(),
            late: late.map(|(id, _)| *id).collect(),
        }
    }

    /// Returns the health of each other store whose link to this store works.
    pub(crate) fn reachable(&self) -> BTreeMap<u64, StoreHealth> {
        let state = self.state.lock();
        let supported = state.peers.iter().filter(|(_, peer)| peer.is_supported);
        supported
            .map(|(id, peer)| (*id, peer.last.health.unwrap_or_default()))
            .collect()
    }

    /// Returns whether the pulses show that this store cannot reach another store.
    ///
    /// Always returns false while this store is cut off from the majority. A removed store depends
    /// on this exception. It receives no pulses and therefore appears to be cut off, but it must
    /// still call the other stores to find the scheduler.
    pub(crate) fn is_unreachable(&self, store_id: u64) -> bool {
        let state = self.state.lock();
        let peer = state.peers.get(&store_id);
        (state.connectivity.as_ref()).is_some_and(|known| !known.is_cut_off)
            && peer.is_some_and(|peer| !peer.is_supported)
    }

    /// Returns why a store with this health should not lead regions.
    pub(crate) fn impairment(&self, store_id: u64, health: StoreHealth) -> Impairment {
        match health {
            StoreHealth { stopping: true, .. } => Impairment::Stopping,
            StoreHealth { damaged: true, .. } => Impairment::Damaged,
            _ if health.disk_slow => Impairment::DiskSlow,
            _ if health.disk_short => Impairment::DiskShort,
            _ if self.is_poorly_connected(store_id) => Impairment::CutLink,
            _ => Impairment::None,
        }
    }

    /// Returns why this store should not lead regions.
    pub(crate) fn own_impairment(&self) -> Impairment {
        self.impairment(self.own_id, self.health())
    }

    /// Returns whether a store is considered the cause of a cut link. Of the two stores at the ends
    /// of the link, the cause is the store with more cut links. In a tie, both count as the cause.
    fn is_poorly_connected(&self, store_id: u64) -> bool {
        let state = self.state.lock();
        let links = (state.connectivity.as_ref()).map_or(&[][..], |known| &known.cut_links);
        let far_ends = |id: u64| {
            let own = (links.iter()).filter(move |link| link.one == id || link.other == id);
            own.map(move |link| if link.one == id { link.other } else { link.one })
        };
        far_ends(store_id).any(|far| far_ends(far).count() <= far_ends(store_id).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates stores 1 to `n`. Their pulses arrive without delay.
    struct Stores {
        all: Vec<Pulses>,
        now: Duration,
    }

    fn process(id: u64, boot: u64) -> Pulses {
        Pulses::new(id, boot, Duration::from_millis(400))
    }

    impl Stores {
        fn new(n: u64) -> Self {
            let all = (1..=n).map(|id| process(id, id)).collect();
            let now = Duration::ZERO;
            let mut stores = Stores { all, now };
            stores.run(15, |_, _| false);
            stores
        }

        fn run(&mut self, rounds: u32, is_dropped: impl Fn(u64, u64) -> bool) {
            for _ in 0..rounds {
                self.now += PULSE_INTERVAL;
                for (from, pulses) in (1..).zip(&self.all) {
                    let others =
                        Vec::from_iter((1..=self.all.len() as u64).filter(|id| *id != from));
                    for (to, pulse) in pulses.round(self.now, &others, &others) {
                        if !is_dropped(from, to) {
                            self.all[to as usize - 1].on_pulse(self.now, from, pulse);
                        }
                    }
                }
            }
        }

        fn seen_by(&self, id: usize) -> Connectivity {
            self.all[id - 1].connectivity().expect("a diagnosis")
        }

        fn poorly_connected(&self) -> Vec<u64> {
            let impaired = (self.all.iter()).filter(|one| one.own_impairment() != Impairment::None);
            impaired.map(|one| one.own_id).collect()
        }
    }

    #[test]
    fn link_that_is_cut_in_one_direction_is_reported_by_every_store() {
        let mut stores = Stores::new(3);
        stores.run(25, |from, to| (from, to) == (3, 1));
        let expected = Connectivity {
            cut_links: vec![CutLink { one: 1, other: 3 }],
            ..Connectivity::default()
        };
        (1..=3).for_each(|id| assert_eq!(stores.seen_by(id), expected));
        assert_eq!(stores.poorly_connected(), [1, 3]);
        stores.run(4, |_, _| false);
        (1..=3).for_each(|id| assert_eq!(stores.seen_by(id), Connectivity::default()));
    }

    #[test]
    fn isolated_store_is_reported_as_silent_and_not_as_a_cut_link() {
        let mut stores = Stores::new(3);
        // Store 1 loses contact with the isolated store before store 3 does.
        stores.run(5, |from, to| (from, to) == (2, 1));
        for _ in 0..30 {
            stores.run(1, |from, to| from == 2 || to == 2);
            assert_eq!(stores.poorly_connected(), [0; 0]);
        }
        assert_eq!(stores.seen_by(1).silent, [2]);
        let cut_off = [1, 2, 3].map(|id| stores.seen_by(id).is_cut_off);
        assert_eq!(cut_off, [false, true, false]);
        assert!(stores.all[0].is_unreachable(2) && !stores.all[1].is_unreachable(1));
    }

    #[test]
    fn only_the_store_with_more_cut_links_counts_as_poorly_connected() {
        let mut stores = Stores::new(5);
        stores.run(25, |from, to| from == 5 && to != 1);
        assert_eq!(stores.seen_by(2).cut_links.len(), 3);
        assert_eq!(stores.poorly_connected(), [5]);
    }

    #[test]
    fn echo_with_an_old_boot_number_or_a_future_time_is_ignored() {
        let mut stores = Stores::new(2);
        stores.all[0] = process(1, 7);
        stores.run(15, |from, _| from == 1);
        assert_eq!(stores.seen_by(1).silent, [2]);
        let forged = Pulse {
            echo_boot: 7,
            echo_sent_ms: u64::MAX,
            ..Pulse::default()
        };
        stores.all[0].on_pulse(stores.now, 2, forged);
        stores.run(1, |from, _| from == 1);
        assert_eq!(stores.seen_by(1).silent, [2]);
        stores.run(2, |_, _| false);
        assert_eq!(stores.seen_by(1), Connectivity::default());
    }
}
