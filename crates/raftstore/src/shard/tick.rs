//! Ticks the peers of a shard that are awake, and limits how many sleeping peers wake up at once
//! (`peer::sleep`).
//!
//! Any event wakes a peer, and the peer falls asleep again as soon as it needs no more ticks. When
//! a store fails or returns, thousands of idle regions need an election or a heartbeat at once.
//! Their peers wait in a queue for a *turn*, a limited period in which they are ticked. Only a
//! limited number of peers have a turn at the same time, so that no message queue overflows. A
//! region that a client is waiting for gets its turn immediately.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use strata_proto::metapb::{self, Region};
use strata_storage::Engine;

use crate::liveness::Liveness;
use crate::peer::Peer;
use crate::peer::sleep::{Need, wake_up};
use crate::shard::Shard;
use crate::shard::waits::Waits;
use crate::time::Now;

/// Maximum number of peers on a store that have a turn at the same time. A turn is a limited period
/// in which a woken peer is ticked.
const TURNS_MAX: usize = 512;
/// A stricter limit on concurrent turns, which applies to peers that cannot reach a majority. Such
/// a peer is woken only if fewer than this many peers on the store have a turn.
const STRANDED_TURNS_MAX: usize = 128;

/// The peers that need ticks, by region ID. An ID may remain listed after its peer was destroyed.
#[derive(Debug, Default)]
pub(crate) struct Ticks {
    pub awake: BTreeSet<u64>,
    /// The peers that are waiting to be woken and given a turn. The queue has no duplicates.
    queue: VecDeque<u64>,
    /// Peers that wait for a turn, but cannot reach a majority and so are unlikely to find a
    /// leader. They go back to `queue` when a store fails or returns.
    stranded: VecDeque<u64>,
    /// The region that the periodic sweep over all peers visited last.
    swept: u64,
    /// A counter that spreads the periodic sweep over all peers evenly across ticks. Each tick adds
    /// the number of peers. Visiting one peer subtracts the number of ticks in a `sweep_interval`.
    sweep_credit: u128,
    waits: Waits,
}

impl<E: Engine> Shard<E> {
    pub(super) fn on_tick(&mut self, now: Now) {
        self.stop_if_reverted(now);
        self.sweep(now);
        let turns = self.put_to_sleep(now);
        self.start_turns(now, turns);
        let admitted = self.admitted;
        for region_id in Vec::from_iter(self.ticks.awake.iter().copied()) {
            if let Some((peer, mut context)) = self.peer_of(now, region_id)
                && peer.on_tick(&mut context, admitted)
                && !std::mem::replace(&mut peer.touched, true)
            {
                self.dirty.push(region_id);
            }
        }
        let metrics = &self.metrics;
        let awake = self.ticks.awake.iter().copied();
        let measured = self
            .ticks
            .waits
            .measure(now.monotonic, &self.peers, awake, &mut self.apply);
        metrics
            .progress
            .on_tick(self.index, now.monotonic, measured);
        metrics.peer_ticks.add(self.ticks.awake.len() as u64);
        // A changed commit index does not trigger a log write of its own. Instead, each tick writes
        // the pending commit indexes, unless another log write is in flight.
        self.out.log_sync |= !self.out.log.is_empty() && self.log.in_flight.is_empty();
    }

    /// Stops ticking the peers that need no ticks, and those that must wait in the queue for a
    /// turn. Returns the number of peers that still have a turn.
    fn put_to_sleep(&mut self, now: Now) -> usize {
        let mut turns = 0;
        let mut awake = std::mem::take(&mut self.ticks.awake);
        awake.retain(|&region_id| {
            let Some((peer, mut context)) = self.peer_of(now, region_id) else {
                return false;
            };
            let has_turn = (peer.sleep.turn_until).is_some_and(|until| now.monotonic < until);
            let need = peer.need(&context);
            match need {
                // `Shard::flush` has not run since the peer's last event, so that event may still
                // cause work. Keep the peer awake.
                _ if peer.touched => turns += usize::from(has_turn),
                Need::Turn if has_turn => turns += 1,
                Need::Ticks if peer.leader == 0 => turns += usize::from(has_turn),
                Need::Ticks => peer.sleep.turn_until = None,
                Need::Turn | Need::Nothing => {
                    peer.fall_asleep(&mut context);
                    match need {
                        Need::Turn => self.enqueue(region_id),
                        _ => self.metrics.peer_sleeps_total.increment(),
                    }
                    return false;
                }
            }
            true
        });
        self.ticks.awake = awake;
        turns
    }

    fn start_turns(&mut self, now: Now, mut turns: usize) {
        let shards = self.options.raft_shards;
        while turns < TURNS_MAX.div_ceil(shards) {
            let region_id = match self.ticks.queue.pop_front() {
                Some(region_id) if self.is_stranded(region_id) => {
                    self.ticks.stranded.push_back(region_id);
                    continue;
                }
                None if turns >= STRANDED_TURNS_MAX.div_ceil(shards) => None,
                next => next.or_else(|| self.ticks.stranded.pop_front()),
            };
            let Some(region_id) = region_id else {
                return;
            };
            let Some((peer, mut context)) = self.peer_of(now, region_id) else {
                continue;
            };
            peer.sleep.is_queued = false;
            if peer.sleep.needs_check || peer.need(&context) == Need::Turn {
                peer.begin_turn(&mut context);
                turns += 1;
            }
        }
    }

    fn enqueue(&mut self, region_id: u64) {
        if let Some(peer) = self.peers.get_mut(&region_id)
            && !std::mem::replace(&mut peer.sleep.is_queued, true)
        {
            self.ticks.queue.push_back(region_id);
        }
    }

    fn is_stranded(&self, region_id: u64) -> bool {
        let lacks_majority =
            |peer: &Peer<E>| !peer.leads() && !peer.reaches_majority(&self.liveness);
        self.liveness.own_boot != 0
            && self
                .peers
                .get(&region_id)
                .is_some_and(|peer| lacks_majority(peer))
    }

    /// Checks a few peers on each tick, to find sleeping peers that should have been woken. Every
    /// peer is visited once per `sweep_interval`.
    fn sweep(&mut self, now: Now) {
        if self.liveness.own_boot == 0 {
            return;
        }
        let ticks = self.options.sweep_interval.as_nanos() / self.options.tick_interval.as_nanos();
        self.ticks.sweep_credit += self.peers.len() as u128;
        while let Some(credit) = self.ticks.sweep_credit.checked_sub(ticks.max(1)) {
            self.ticks.sweep_credit = credit;
            let later = (Bound::Excluded(self.ticks.swept), Bound::Unbounded);
            let Some((&region_id, _)) = self.peers.range(later).chain(&self.peers).next() else {
                return;
            };
            self.ticks.swept = region_id;
            if let Some((peer, context)) = self.peer_of(now, region_id)
                && peer.on_sweep(&context)
            {
                peer.sleep.needs_check = true;
                self.enqueue(region_id);
            }
        }
    }

    /// Handles the failure, restart or return of a store. Each affected peer is either woken now or
    /// queued to be woken later.
    pub(super) fn on_liveness(&mut self, now: Now, mut liveness: Liveness) {
        if !self.options.sleep {
            liveness.own_boot = 0;
        }
        let before = std::mem::replace(&mut self.liveness, liveness);
        let is_lost = |peer: &metapb::Peer| {
            before.is_alive(peer.store_id) && !self.liveness.is_alive(peer.store_id)
        };
        let (mut checks, mut reports) = (Vec::new(), Vec::new());
        for (&region_id, peer) in &mut self.peers {
            if peer.depends_on_change(now.monotonic, &before, &self.liveness) {
                peer.sleep.needs_check = true;
                let is_idle = !peer.is_in_use(now.monotonic);
                let is_second = !peer.is_first_candidate(&self.liveness);
                checks.push((peer.leads(), is_idle, is_second, region_id));
            }
            if peer.leads() && peer.region.peers.iter().any(is_lost) {
                reports.push(region_id);
            }
        }
        // Queue followers before leaders, so that elections happen first. Within each group, queue
        // active regions before idle regions.
        checks.sort_unstable();
        for (.., region_id) in checks {
            self.enqueue(region_id);
        }
        if before.boots != self.liveness.boots {
            self.ticks.queue.append(&mut self.ticks.stranded);
        }
        for region_id in reports {
            self.peer_of(now, region_id);
        }
    }

    /// Wakes all peers of `region`, because a client is waiting for that region.
    pub(super) fn on_wake(&mut self, now: Now, region: &Region) {
        if self.liveness.own_boot == 0 {
            return;
        }
        let from = metapb::Peer {
            store_id: self.store_id,
            ..metapb::Peer::default()
        };
        for &to in &region.peers {
            let message = wake_up(region.id, from, to);
            match to.store_id == self.store_id {
                true => self.on_message(now, message),
                false => self.out.send_to(to.store_id, Some(message)),
            }
        }
    }
}
