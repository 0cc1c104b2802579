//! Confirms with a majority that this store still leads the regions that clients want to read.
//!
//! A leader that was paused or cut off may have been replaced without knowing it, and its data may
//! be stale. No clock reveals that, because a paused virtual machine's clocks stop too. But a
//! successor needs the votes of a majority. So if a majority is still in the leader's term after a
//! read has arrived, there was no successor when it arrived.
//!
//! 1. A read waits with a *ticket*: the number of the last round that this store has started.
//! 2. A *round* is one message to one store. It lists every region that waits for that store.
//!    Reads that arrive while it is under way share the next round.
//! 3. The other store compares the terms with its peers' views ([`respond`]). No peer is stepped
//!    on either side, so sleeping regions stay asleep.
//! 4. A read is confirmed once a majority has responded to rounds with numbers above its ticket.
//!
//! A round goes only to the quickest stores that form a majority. Once per tick, all voters are
//! asked about all waiting reads. That repeats lost rounds, passes a store that has stopped, and
//! measures the others again. If a voter is in a later term, or no majority responds in time, the region's
//! shard takes the read, and Raft finds out who leads.
//!
//! Invariants:
//! * Time decides only who is asked and when, and never whether a read is confirmed.
//! * A peer's view has a new term before the peer votes in it (`shard`).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::{Peer, Region};
use strata_proto::raft_serverpb::{RaftMessage, ReadRound, VoterTerm};

use crate::local_regions::{LocalRegion, LocalRegions, voter_sets};
use crate::options::StoreOptions;
use crate::request::pending::PendingRequest;

/// While a store has not responded, it gets another round only after this time. A near store thus
/// gets few, large rounds.
const ROUND_GAP: Duration = Duration::from_millis(4);
/// A distant store gets up to this many rounds without a gap, so that a read that closely follows
/// another does not wait for two round trips.
const EARLY_ROUNDS_MAX: u128 = 4;
/// The term with which a store responds if its voter is in a later one.
const LATER_TERM: u64 = u64::MAX;

/// The reads that wait for a majority, and the rounds that ask for it.
pub(super) struct Rounds {
    store_id: u64,
    tick_interval: Duration,
    /// How long a read waits before its shard takes it. Any usable link responds sooner.
    wait_max: Duration,
    reads_max: usize,
    reads: usize,
    last_number: u64,
    /// When all voters are asked next.
    ask_all_at: Duration,
    regions: BTreeMap<u64, Waiting>,
    links: BTreeMap<u64, Link>,
}

/// The waiting reads of one region, of which there is at least one.
struct Waiting {
    entry: Arc<LocalRegion>,
    term: u64,
    /// Each read with its ticket, oldest first.
    reads: VecDeque<(u64, PendingRequest)>,
    /// For each store, the highest round in which it has confirmed the term.
    confirmed: BTreeMap<u64, u64>,
}

/// The rounds to one other store.
#[derive(Default)]
struct Link {
    /// The regions of the next round.
    next: BTreeSet<u64>,
    last_number: u64,
    last_sent_at: Duration,
    /// Since when a response has been outstanding.
    silent_since: Option<Duration>,
    /// The number of rounds since then.
    unanswered: u128,
    round_trip: Duration,
}

/// What the gate does next. A released read has a `confirmed_term` only if a majority confirmed it.
#[derive(Default)]
pub(super) struct Output {
    pub messages: Vec<RaftMessage>,
    pub released: Vec<(Arc<LocalRegion>, PendingRequest)>,
}

impl Rounds {
    pub(super) fn new(store_id: u64, options: &StoreOptions) -> Self {
        Rounds {
            store_id,
            tick_interval: options.tick_interval,
            wait_max: options.election_timeout(),
            reads_max: options.inbox_capacity,
            reads: 0,
            last_number: 0,
            ask_all_at: Duration::ZERO,
            regions: BTreeMap::new(),
            links: BTreeMap::new(),
        }
    }

    /// Lets a read wait for the confirmation of `term`. Returns the read if too many wait, or if
    /// earlier ones wait with another term or membership.
    pub(super) fn add(
        &mut self,
        now: Duration,
        (entry, term): (&Arc<LocalRegion>, u64),
        pending: PendingRequest,
    ) -> Option<PendingRequest> {
        if self.reads >= self.reads_max {
            return Some(pending);
        }
        let waiting = self
            .regions
            .entry(entry.region.id)
            .or_insert_with(|| Waiting {
                entry: entry.clone(),
                term,
                reads: VecDeque::new(),
                confirmed: BTreeMap::new(),
            });
        if waiting.term != term || !Arc::ptr_eq(&waiting.entry, entry) {
            return Some(pending);
        }
        let ticket = self.last_number;
        let is_listed = waiting
            .reads
            .back()
            .is_some_and(|(last, _)| *last == ticket);
        waiting.reads.push_back((ticket, pending));
        self.reads += 1;
        if !is_listed {
            self.ask_quickest(now, &entry.region);
        }
        None
    }

    /// Adds a region to the next rounds of the quickest stores that form a majority with this one.
    fn ask_quickest(&mut self, now: Duration, region: &Region) {
        let mut stores = Vec::from_iter(other_voters(region, self.store_id));
        stores.sort_by_key(|store| self.links.get(store).map(|link| link.delay(now)));
        for (asked, store) in stores.iter().enumerate() {
            if has_majority(region, |id| {
                id == self.store_id || stores[..asked].contains(&id)
            }) {
                return;
            }
            self.links.entry(*store).or_default().next.insert(region.id);
        }
    }

    /// Handles another store's response.
    pub(super) fn on_response(
        &mut self,
        now: Duration,
        from: u64,
        round: &ReadRound,
        out: &mut Output,
    ) {
        let link = self.links.get_mut(&from);
        let Some(link) = link.filter(|link| round.number <= link.last_number) else {
            return;
        };
        link.round_trip = now.saturating_sub(Duration::from_micros(round.sent_us));
        link.silent_since = (round.number < link.last_number).then_some(now);
        link.unanswered = link.silent_since.is_some().into();
        for voter in &round.voters {
            let Some(waiting) = self.regions.get_mut(&voter.region_id) else {
                continue;
            };
            if voter.term == LATER_TERM {
                self.release(voter.region_id, false, out, |_, _, _| true);
                continue;
            }
            if voter.term != waiting.term {
                // The store lags, for example behind a split. Ask the others once, and prefer them.
                if waiting.confirmed.insert(from, 0).is_none() {
                    ask_all(&mut self.links, self.store_id, &waiting.entry.region);
                }
                let link = self.links.entry(from).or_default();
                link.next.remove(&voter.region_id);
                link.round_trip = self.wait_max;
                continue;
            }
            let highest = waiting.confirmed.entry(from).or_default();
            *highest = round.number.max(*highest);
            let own = self.store_id;
            self.release(voter.region_id, true, out, |waiting, ticket, _| {
                // Planted fault: a round also confirms the reads that arrived after it was sent.
                let is_later = |number: &u64| *number > ticket || planted!(ReadJoinsEarlierRound);
                has_majority(&waiting.entry.region, |id| {
                    id == own || waiting.confirmed.get(&id).is_some_and(is_later)
                })
            });
        }
    }

    /// Starts the rounds that are due, and releases the reads that have waited too long.
    pub(super) fn flush(&mut self, now: Duration, out: &mut Output) {
        let asks_all = self.reads > 0 && self.ask_all_at <= now;
        if asks_all {
            self.ask_all_at = now + self.tick_interval;
            let wait_max = self.wait_max;
            for region_id in Vec::from_iter(self.regions.keys().copied()) {
                self.release(region_id, false, out, |_, _, read| {
                    read.arrived + wait_max <= now
                });
            }
            for waiting in self.regions.values() {
                ask_all(&mut self.links, self.store_id, &waiting.entry.region);
            }
        }
        for (store, link) in &mut self.links {
            if link.is_busy(now) && !asks_all {
                continue;
            }
            let voter = |region_id| {
                let waiting = self.regions.get(&region_id)?;
                Some(VoterTerm {
                    region_id,
                    peer_id: waiting.entry.region.peer_on(*store)?.id,
                    term: waiting.term,
                })
            };
            let regions = std::mem::take(&mut link.next);
            let voters = Vec::from_iter(regions.into_iter().filter_map(voter));
            if voters.is_empty() {
                continue;
            }
            self.last_number += 1;
            (link.last_number, link.last_sent_at) = (self.last_number, now);
            link.silent_since.get_or_insert(now);
            link.unanswered += 1;
            let round = ReadRound {
                number: self.last_number,
                sent_us: now.as_micros() as u64,
                is_response: false,
                voters,
            };
            out.messages.push(envelope(self.store_id, *store, round));
        }
    }

    /// Releases a region's oldest reads for as long as `is_due` accepts their tickets.
    fn release(
        &mut self,
        region_id: u64,
        is_confirmed: bool,
        out: &mut Output,
        is_due: impl Fn(&Waiting, u64, &PendingRequest) -> bool,
    ) {
        let Some(waiting) = self.regions.get_mut(&region_id) else {
            return;
        };
        let due = waiting.reads.iter();
        let due = due
            .take_while(|(ticket, read)| is_due(waiting, *ticket, read))
            .count();
        for (_, mut read) in waiting.reads.drain(..due) {
            read.confirmed_term = is_confirmed.then_some(waiting.term);
            out.released.push((waiting.entry.clone(), read));
        }
        self.reads -= due;
        if waiting.reads.is_empty() {
            self.regions.remove(&region_id);
        }
    }

    /// Releases all reads unconfirmed.
    pub(super) fn release_all(&mut self, out: &mut Output) {
        while let Some(&region_id) = self.regions.keys().next() {
            self.release(region_id, false, out, |_, _, _| true);
        }
    }
}

impl Link {
    fn is_busy(&self, now: Duration) -> bool {
        let gaps = self.round_trip.as_nanos() / ROUND_GAP.as_nanos();
        self.unanswered >= gaps.clamp(1, EARLY_ROUNDS_MAX) && now < self.last_sent_at + ROUND_GAP
    }

    /// Returns how long a response will probably take.
    fn delay(&self, now: Duration) -> Duration {
        let silence = now.saturating_sub(self.silent_since.unwrap_or(now));
        self.round_trip.max(silence)
    }
}

fn ask_all(links: &mut BTreeMap<u64, Link>, own: u64, region: &Region) {
    for store in other_voters(region, own) {
        links.entry(store).or_default().next.insert(region.id);
    }
}

/// Returns the response to a round. It confirms only the terms that were asked for. Otherwise, a late
/// response could confirm a round of the sender's next process, which numbers its rounds from the start.
pub(super) fn respond(
    regions: &LocalRegions,
    (own, from): (u64, u64),
    mut round: ReadRound,
) -> RaftMessage {
    // Planted fault: confirms every term.
    if !planted!(RoundIgnoresTerm) {
        for voter in &mut round.voters {
            let entry = regions.get(voter.region_id);
            let entry = entry.filter(|entry| entry.peer.id == voter.peer_id);
            voter.term = match entry.map_or(0, |entry| entry.view.term()).cmp(&voter.term) {
                Ordering::Less => 0,
                Ordering::Equal => voter.term,
                Ordering::Greater => LATER_TERM,
            };
        }
    }
    round.is_response = true;
    envelope(own, from, round)
}

/// Returns whether the stores that `counts` accepts have a majority of the old and the new voters.
pub(super) fn has_majority(region: &Region, counts: impl Fn(u64) -> bool) -> bool {
    let mut sets = voter_sets(region).into_iter();
    sets.all(|voters| 2 * voters.clone().filter(|id| counts(*id)).count() > voters.count())
}

fn other_voters(region: &Region, own: u64) -> impl Iterator<Item = u64> {
    region.voter_stores().filter(move |id| *id != own)
}

fn envelope(from: u64, to: u64, round: ReadRound) -> RaftMessage {
    let store = |store_id| Peer {
        store_id,
        ..Peer::default()
    };
    RaftMessage {
        from_peer: Some(store(from)),
        to_peer: Some(store(to)),
        strata_read_round: Some(Box::new(round)),
        ..RaftMessage::default()
    }
}
