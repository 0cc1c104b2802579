//! Tracks which stores reach each other.
//!
//! A connection can stay open although its process is frozen, or although packets pass in only one
//! direction. Its state therefore does not show whether a store is reachable.
//!
//! Instead, every store sends each other store a [`Pulse`] ten times a second. A pulse from store A
//! to store B *echoes* the last pulse that A got from B. A recent echo therefore proves that the
//! link works in both directions. B *supports* A for as long as it receives recent echoes from A.
//!
//! When A's echoes stop, B cannot tell by itself whether A is down or only their link is cut. If it
//! assumed the former, the replicas of a working store might be rebuilt. A pulse therefore also
//! lists which stores its sender supports, and which it does not. If store C still supports A, then
//! A is running, and the link between A and B is cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::stratapb::link_quality::Problem;
use strata_proto::stratapb::{Connectivity, CutLink, LinkQuality, Pulse};
use strata_raftstore::Liveness;

use super::blame::{OwnLinks, RecentCuts, is_outlier};
use super::link_meter::LinkMeter;

/// Minimum age of a store's last echo at which this store stops supporting that store (see the
/// module documentation). A long election timeout raises the limit.
const SUPPORT_TIME_MIN: Duration = Duration::from_secs(1);
/// Minimum time without a pulse after which a store counts as late (see [`Liveness`]). It spans
/// several pulse intervals.
const LATE_TIME_MIN: Duration = Duration::from_millis(400);

/// What this store has learned about its links from the pulses of the others.
#[derive(Default)]
pub(super) struct Pulses {
    own_id: u64,
    boot: u64,
    support_time: Duration,
    late_time: Duration,
    /// When this store sent its first pulses.
    started: Option<Duration>,
    /// The other members, as of the last round.
    peers: BTreeMap<u64, RemoteStore>,
    /// The links that appear to be cut, and since when. In each key, the lower store ID comes
    /// first.
    suspected: BTreeMap<(u64, u64), Duration>,
    /// The failed stores and links. `None` until the other stores have had time to respond.
    connectivity: Option<Connectivity>,
    last_round: Duration,
    pub own_links: OwnLinks,
    pub cuts: RecentCuts,
}

/// What this store knows about one other store, which is called the *peer* here.
#[derive(Default)]
struct RemoteStore {
    last: Pulse,
    /// When `last` arrived.
    heard_at: Duration,
    /// When the last pulse arrived that echoed anything.
    last_contact: Duration,
    /// The last time at which the peer was known to receive pulses, or had an excuse not to because
    /// it had just started or reappeared. See [`Pulses::is_deaf`].
    deaf_since: Duration,
    /// When the peer's machine last refused a connection.
    refused_at: Option<Duration>,
    /// When this store sent the newest pulse that the peer has echoed.
    echoed: Option<Duration>,
    is_supported: bool,
    meter: LinkMeter,
}

impl Pulses {
    /// Creates the state for a new process. `boot` identifies that process.
    pub(super) fn new(own_id: u64, boot: u64, election_timeout: Duration) -> Self {
        Pulses {
            own_id,
            boot: boot.max(1),
            late_time: LATE_TIME_MIN.max(election_timeout),
            support_time: SUPPORT_TIME_MIN.max(election_timeout * 2),
            ..Pulses::default()
        }
    }

    /// Returns the age of its last echo at which a store loses this store's support.
    pub(super) fn support_time(&self) -> Duration {
        self.support_time
    }

    /// Records a pulse. Returns false if its sender is unknown or has already sent a newer one.
    pub(super) fn on_pulse(&mut self, now: Duration, store_id: u64, pulse: Pulse) -> bool {
        let Some(peer) = self.peers.get_mut(&store_id) else {
            return false;
        };
        let is_same_process = pulse.boot == peer.last.boot;
        if is_same_process && pulse.sent_ms < peer.last.sent_ms {
            return false;
        }
        // A link is slow if its round trip is much longer than its best one. A store that has
        // restarted may have moved farther away, so its best round trip is forgotten. The exception
        // is while this store blames itself for bad links: their slow round trips would become the
        // new best, and this store would seem to have recovered.
        peer.meter
            .best
            .take_if(|_| !is_same_process && self.own_links.evidence.is_none());
        let echoed = if planted!(EchoIgnored) {
            now
        } else {
            Duration::from_millis(pulse.echo_sent_ms)
        };
        if pulse.echo_boot == self.boot && echoed <= now {
            peer.echoed = peer.echoed.max(Some(echoed));
        }
        if pulse.echo_boot == self.boot && pulse.echo_us != 0 {
            peer.meter.on_pulse(now, &pulse);
        }
        // A long gap between two pulses shows that their sender ran late, which excuses some delays
        // on the link. But a sender also skips pulses while its connection is full. That gap is the
        // link's fault, and excuses nothing.
        if is_same_process && !pulse.was_blocked {
            peer.meter.on_interval(Duration::from_micros(
                pulse.sent_us.saturating_sub(peer.last.sent_us),
            ));
        }
        if pulse.echo_boot != 0 {
            peer.last_contact = now;
        }
        if peer.is_supported || !is_same_process || now > peer.heard_at + self.support_time {
            peer.deaf_since = now;
        }
        (peer.last, peer.heard_at) = (pulse, now);
        true
    }

    /// Records that a store's machine has refused a connection, so that its process must have
    /// ended. Waiting for its last echo to age would only delay the failover. The store therefore
    /// loses its support in the next round, until it echoes a later pulse.
    pub(super) fn on_refused(&mut self, now: Duration, store_id: u64) {
        if let Some(peer) = self.peers.get_mut(&store_id) {
            peer.refused_at = Some(now);
        }
    }

    /// Updates which stores and links count as failed, and returns the pulse to send to each of the
    /// `others`. Only the stores in `active` count towards a majority.
    pub(super) fn round(
        &mut self,
        now: Duration,
        others: &[u64],
        active: &[u64],
    ) -> Vec<(u64, Pulse)> {
        assert!(
            !others.contains(&self.own_id),
            "store {} is among the others: {others:?}",
            self.own_id
        );
        self.peers.retain(|id, _| others.contains(id));
        let interval = now - std::mem::replace(&mut self.last_round, now);
        for id in others {
            let peer = self.peers.entry(*id).or_default();
            peer.meter.on_interval(interval);
            peer.meter.tick(now);
            peer.is_supported = peer.echoed > peer.refused_at
                && peer.echoed.is_some_and(|at| now <= at + self.support_time);
        }
        let (supported, unsupported) = others.iter().partition(|id| self.peers[id].is_supported);
        let listed = |is: fn(&LinkMeter) -> bool| {
            others
                .iter()
                .copied()
                .filter(|id| is(&self.peers[id].meter))
                .collect()
        };
        let own = Pulse {
            sent_us: now.as_micros() as u64,
            bad_links: listed(|meter| meter.is_bad),
            doubtful_links: listed(|meter| meter.is_doubtful),
            boot: self.boot,
            sent_ms: now.as_millis() as u64,
            supported,
            unsupported,
            ..Pulse::default()
        };
        let connectivity = self.diagnose(now, &own, active);
        self.cuts.update(now, &connectivity.cut_links);
        let bad = self.own_bad_link(&own);
        let is_clean = |peer: &RemoteStore| peer.is_supported && peer.meter.is_clean;
        (self.own_links).update(bad, self.peers.values().any(is_clean));
        let is_informed = now >= *self.started.get_or_insert(now) + self.support_time;
        self.connectivity = is_informed.then_some(connectivity);
        let addressed = |(id, peer): (&u64, &RemoteStore)| {
            let held_us = now.saturating_sub(peer.heard_at).as_micros() as u64;
            let pulse = Pulse {
                echo_us: peer.last.sent_us.saturating_add(held_us),
                echo_follows_bulk: peer.last.follows_bulk,
                arrives_on_time: peer.meter.is_calm,
                // When several of this store's pulses leave a queue together, the peer echoes only
                // the last one, which has waited least. This store's meter then misses the queue,
                // but the peer's meter sees it. The link therefore counts as calm only if both
                // agree.
                is_link_calm: peer.is_supported && peer.meter.is_calm && peer.last.arrives_on_time,
                echo_boot: peer.last.boot,
                echo_sent_ms: peer.last.sent_ms,
                ..own.clone()
            };
            (*id, pulse)
        };
        self.peers.iter().map(addressed).collect()
    }

    /// Returns this store's worst link, if the fault for its bad links lies with this store.
    fn own_bad_link(&self, own: &Pulse) -> Option<LinkQuality> {
        let running = self.peers.iter().filter(|(_, peer)| peer.is_supported);
        let pulses = running
            .map(|(id, peer)| (*id, &peer.last))
            .chain([(self.own_id, own)]);
        if !is_outlier(self.own_id, &pulses.collect()) {
            return None;
        }
        let links = self.links().filter(|link| self.supports(link.to_store_id));
        let mut worst = links.max_by_key(|link| link.distance_us)?;
        // The link may be listed as bad only by its other end, so that this store's meter shows no
        // problem. Unless that meter finds it slow, it is therefore reported as lossy.
        worst.set_problem(match self.peers[&worst.to_store_id].meter.problem {
            Problem::Slow => Problem::Slow,
            _ => Problem::Lossy,
        });
        Some(worst)
    }

    /// Iterates over the links whose distance is known.
    pub(super) fn links(&self) -> impl Iterator<Item = LinkQuality> {
        self.peers
            .iter()
            .filter_map(|(id, RemoteStore { meter, .. })| {
                Some(LinkQuality {
                    from_store_id: self.own_id,
                    to_store_id: *id,
                    distance_us: meter.distance?.as_micros().try_into().unwrap_or(u32::MAX),
                    problem: meter.lasting_problem().into(),
                })
            })
    }

    /// Derives the silent stores and the cut links from this store's pulse, `own`, and from the
    /// last pulses of the stores that it supports.
    fn diagnose(&mut self, now: Duration, own: &Pulse, active: &[u64]) -> Connectivity {
        let Pulses {
            peers, suspected, ..
        } = self;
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
    pub(super) fn connectivity(&self) -> Option<&Connectivity> {
        self.connectivity.as_ref()
    }

    /// Returns which stores are alive, with their boot numbers. Sleeping regions exchange no
    /// heartbeats, so they use this result to detect failures. A store counts as alive until its
    /// last echo is older than twice `support_time`.
    pub(super) fn liveness(&self, now: Duration) -> Liveness {
        let is_alive =
            |peer: &RemoteStore| (peer.echoed).is_some_and(|at| now <= at + self.support_time * 2);
        let is_late =
            |peer: &RemoteStore| !peer.is_supported || now > peer.last_contact + self.late_time;
        let alive = self.peers.iter().filter(|(_, peer)| is_alive(peer));
        let late = alive.clone().filter(|(_, peer)| is_late(peer));
        Liveness {
            own_boot: self.boot,
            boots: alive.map(|(id, peer)| (*id, peer.last.boot)).collect(),
            late: late.map(|(id, _)| *id).collect(),
        }
    }

    pub(super) fn supports(&self, store_id: u64) -> bool {
        self.peers
            .get(&store_id)
            .is_some_and(|peer| peer.is_supported)
    }

    /// Returns when this store sent the newest pulse that a store has echoed.
    pub(super) fn echoed(&self, store_id: u64) -> Option<Duration> {
        self.peers.get(&store_id)?.echoed
    }

    /// Returns whether a store has ever sent a pulse.
    pub(super) fn has_heard(&self, store_id: u64) -> bool {
        self.peers
            .get(&store_id)
            .is_some_and(|peer| peer.last.boot != 0)
    }

    /// Returns whether a store's pulses arrive.
    pub(super) fn hears(&self, now: Duration, store_id: u64) -> bool {
        self.has_heard(store_id) && now <= self.peers[&store_id].heard_at + self.support_time
    }

    /// Returns whether a store is *deaf*: its pulses arrive, but it does not echo this store's.
    /// That is normal just after a restart, so it must have lasted for longer than reconnecting
    /// takes.
    pub(super) fn is_deaf(&self, store_id: u64) -> bool {
        self.peers
            .get(&store_id)
            .is_some_and(|peer| peer.heard_at >= peer.deaf_since + self.support_time * 2)
    }

    pub(super) fn has_run_for(&self, now: Duration, length: Duration) -> bool {
        self.started.is_some_and(|at| now >= at + length)
    }

    /// Returns whether the pulses show that this store cannot reach another store.
    ///
    /// Always returns false while this store is cut off from the majority. A removed store depends
    /// on this exception. It receives no pulses and therefore appears to be cut off, but it must
    /// still call the other stores to find the scheduler.
    pub(super) fn is_unreachable(&self, store_id: u64) -> bool {
        let peer = self.peers.get(&store_id);
        self.connectivity().is_some_and(|known| !known.is_cut_off)
            && peer.is_some_and(|peer| !peer.is_supported)
    }

    /// Returns whether a store is considered the cause of a cut link.
    ///
    /// A cut link does not show which of its ends is at fault, so the store with more cut links is
    /// blamed. If store 1 reaches neither 2 nor 3, which reach all others, that is store 1. In a
    /// tie, both ends are blamed, unless one is the common end of earlier cuts (see
    /// [`RecentCuts`]).
    pub(super) fn is_poorly_connected(&self, store_id: u64) -> bool {
        let links = self
            .connectivity()
            .map_or(&[][..], |known| &known.cut_links);
        let far_ends = |id: u64| {
            let own = (links.iter()).filter(move |link| link.one == id || link.other == id);
            own.map(move |link| if link.one == id { link.other } else { link.one })
        };
        let blame = |id| (far_ends(id).count(), self.cuts.common_end == Some(id));
        far_ends(store_id).any(|far| blame(far) <= blame(store_id))
    }
}
