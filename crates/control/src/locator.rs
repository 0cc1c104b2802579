//! Finds the leader of region 1 and forwards calls to it.
//!
//! A store with a peer of region 1 learns the leader from that peer. Any other store tries the
//! other stores in turn, and remembers which one responded as the leader. A store that receives a
//! forwarded call but is not the leader refuses it, and names the leader that it knows.
//!
//! Invariant: the terms in which this store acts as the scheduler's leader only increase.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use event_listener::Event;
use futures::future::{Either, select};
use parking_lot::Mutex;
use slog::info;
use strata_proto::pdpb::GetStoreRequest;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_scheduler::Relapses;

use crate::calls::{Call, CallError, Origin, Reply, SystemCall};
use crate::context::Context;
use crate::health::Condition;
use crate::host::{wait_until, within};
use crate::leader::Leader;

/// Pause between two attempts to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Timeout for a store to confirm that it is the leader. A healthy leader responds immediately. The
/// timeout is short, so that time remains to try other stores if the leader hangs.
const CONFIRM_TIME: Duration = Duration::from_millis(500);
/// How often to ask the local peer of region 1 who the leader is.
const LEADER_POLL: Duration = Duration::from_millis(50);

/// Where the leader of region 1 runs.
pub enum LeaderAt {
    /// On this store.
    Here(Arc<Leader>),
    /// On the store with this ID.
    Store(u64),
}

/// Tracks the leader of region 1, which may be this store or another.
pub(crate) struct Locator {
    pub(crate) context: Arc<Context>,
    leading: Mutex<Option<Arc<Leader>>>,
    leading_changed: Event,
    is_stopped: AtomicBool,
    /// Set while a Raft shard is stuck. The other stores then elect a leader, which the local peer
    /// does not notice. `leading` is only hidden, because a term must not have two oracles.
    is_stuck: AtomicBool,
    /// The store that last responded as the leader of region 1. Used only if this store has no peer
    /// of region 1, or if its peer may be stale.
    last_responder: Mutex<Option<u64>>,
    doubts_own_peer: AtomicBool,
    turn: AtomicUsize,
}

impl Locator {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Locator {
            context,
            leading: Mutex::default(),
            leading_changed: Event::new(),
            is_stopped: AtomicBool::default(),
            is_stuck: AtomicBool::default(),
            last_responder: Mutex::default(),
            doubts_own_peer: AtomicBool::default(),
            turn: AtomicUsize::default(),
        }
    }

    /// Returns the scheduler's leader, if this store leads region 1 and has loaded its state.
    pub(crate) fn leading(&self) -> Option<Arc<Leader>> {
        self.leading
            .lock()
            .clone()
            .filter(|_| !self.is_stuck.load(Ordering::Relaxed))
    }

    /// Stops acting as the scheduler's leader, both in the current term and in all later terms.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.set_leading(None);
    }

    fn set_leading(&self, leader: Option<Arc<Leader>>) {
        let mut leading = self.leading.lock();
        *leading = leader.filter(|_| !self.is_stopped.load(Ordering::SeqCst));
        drop(leading);
        self.leading_changed.notify(usize::MAX);
    }

    /// Waits until this store's term as the leader of region 1 differs from `term`. A term of
    /// `None` means that the store is not the leader.
    pub(crate) async fn wait_for_other_term(&self, term: Option<u64>) {
        let has_changed = || self.leading().map(|leader| leader.term) != term;
        wait_until(&self.leading_changed, has_changed).await;
    }

    /// Returns the store that leads region 1, as far as this store knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        match self.trusts_own_peer() {
            true => self.leader_by_own_peer(),
            false => (*self.last_responder.lock()).filter(|id| !self.is_unreachable(*id)),
        }
    }

    fn is_unreachable(&self, store_id: u64) -> bool {
        self.context.health.is_unreachable(store_id)
    }

    /// Waits until another store is known to lead region 1, or until `leader` is unreachable and no
    /// leader is known.
    pub(crate) async fn wait_until_replaced(&self, leader: u64) {
        loop {
            self.context.host.sleep(LEADER_POLL).await;
            let known = self.leader();
            if known.map_or_else(|| self.is_unreachable(leader), |known| known != leader) {
                return;
            }
        }
    }

    fn leader_by_own_peer(&self) -> Option<u64> {
        let system = self.context.local_region(SYSTEM_REGION_ID)?;
        system.leader().map(|peer| peer.store_id)
    }

    /// Returns whether to rely on the local peer of region 1 to name the leader. A peer on a slow
    /// disk learns of a new leader late, because it must persist the term first.
    fn trusts_own_peer(&self) -> bool {
        !self.doubts_own_peer.load(Ordering::Relaxed)
            && !self.is_stuck.load(Ordering::Relaxed)
            && !self.context.health.own().disk_slow
            && self.context.local_region(SYSTEM_REGION_ID).is_some()
    }

    /// Stops asking the local peer of region 1 who the leader is. Called when no leader has been
    /// reached for a while. The local peer may then be stale, because region 1 may have moved to
    /// other stores without notifying this peer.
    pub(crate) fn doubt_own_peer(&self) {
        self.doubts_own_peer.store(true, Ordering::Relaxed);
    }

    /// Returns the store to try next: the known leader, or else each reachable store in turn.
    fn candidate(&self) -> Option<u64> {
        self.leader().or_else(|| {
            let mut others = (!self.trusts_own_peer()).then(|| self.context.cluster.others())?;
            others.retain(|id| !self.is_unreachable(*id));
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            others.get(turn.checked_rem(others.len())?).copied()
        })
    }

    /// Sends one of this store's own calls to the leader.
    pub(crate) async fn call<C: SystemCall>(
        &self,
        call: C,
        deadline: Duration,
    ) -> Result<C::Response, CallError> {
        let served = self.forward(call.into(), Origin::Direct, deadline, Duration::MAX);
        Ok(C::response(served.await?.1))
    }

    /// Returns the scheduler's leader if it runs on this store, or else the ID of another store
    /// that has just responded as the leader.
    pub(crate) async fn find_leader(
        &self,
        origin: Origin,
        deadline: Duration,
    ) -> Result<LeaderAt, CallError> {
        if let Some(leader) = self.leading() {
            return Ok(LeaderAt::Here(leader));
        }
        // Find the leader by forwarding a cheap call. The kind of call does not matter, because
        // only the leader serves a forwarded call.
        let call = Call::GetStore(GetStoreRequest::default());
        let (store_id, _) = self.forward(call, origin, deadline, CONFIRM_TIME).await?;
        match store_id == self.context.cluster.store_id {
            true => (self.leading().map(LeaderAt::Here)).ok_or(CallError::NotLeader(None)),
            false => Ok(LeaderAt::Store(store_id)),
        }
    }

    /// Returns the store that leads region 1. That store has proved its leadership during this
    /// call. Waits for an election if necessary.
    pub(crate) async fn confirmed_leader(&self, deadline: Duration) -> Option<u64> {
        let Context { host, cluster, .. } = &*self.context;
        loop {
            match self.find_leader(Origin::Direct, deadline).await {
                Ok(LeaderAt::Store(store_id)) => return Some(store_id),
                // Confirm the leadership with a read. During a partition, this store may still
                // believe that it is the leader, but the read then fails.
                Ok(LeaderAt::Here(leader)) => {
                    let until = deadline.min(host.now() + CONFIRM_TIME);
                    if leader.read(until).await.is_ok() {
                        return Some(cluster.store_id);
                    }
                }
                Err(_) => {}
            }
            if host.now() >= deadline {
                return None;
            }
            host.sleep(RETRY_PAUSE).await;
        }
    }

    /// Serves a call if this store leads region 1, and otherwise sends it to the leader. Returns
    /// the store that served the call, and its reply.
    ///
    /// Each attempt takes at most `attempt_max`. Attempts are repeated until there is a response or
    /// the deadline passes, so the call may be executed twice.
    pub(crate) async fn forward(
        &self,
        call: Call,
        origin: Origin,
        deadline: Duration,
        attempt_max: Duration,
    ) -> Result<(u64, Reply), CallError> {
        let Context { host, cluster, .. } = &*self.context;
        let is_forwarded = origin == Origin::Forwarded;
        // The last store that responded with `Unavailable`, and that error.
        let mut failure = None;
        loop {
            if let Some(leader) = self.leading() {
                return Ok((cluster.store_id, leader.serve(call, deadline).await?));
            }
            if is_forwarded && !self.trusts_own_peer() {
                return Err(CallError::NotLeader(self.leader()));
            }
            if let Some(store_id) = self.candidate().filter(|id| *id != cluster.store_id) {
                if is_forwarded {
                    return Err(CallError::NotLeader(Some(store_id)));
                }
                let time = attempt_max.min(host.time_until(deadline));
                match self.call_store(store_id, &call, time).await {
                    Some(Ok(reply)) => return Ok((store_id, reply)),
                    Some(Err(reason @ CallError::Unavailable(_))) => {
                        failure = Some((store_id, reason))
                    }
                    // The called store is a follower, and `hint` may name its leader. Keep the
                    // saved `Unavailable` error only if that error came from the named leader.
                    Some(Err(CallError::NotLeader(hint))) => {
                        failure = failure.filter(|(id, _)| hint == Some(*id))
                    }
                    Some(Err(CallError::Unreachable(_))) | None => {}
                    Some(Err(refusal)) => return Err(refusal),
                }
            }
            if host.now() >= deadline {
                return Err(failure.map_or(CallError::NotLeader(None), |(_, reason)| reason));
            }
            let until = deadline.min(host.now() + RETRY_PAUSE);
            within(&**host, until, self.wait_for_other_term(None)).await;
        }
    }

    /// Sends a call to one store, and uses the result to update the last known leader. Returns
    /// `None` if the call times out, or if another store is found to be the leader during the call.
    /// Also returns `None` if another process may be listening at the store's address.
    async fn call_store(
        &self,
        store_id: u64,
        call: &Call,
        timeout: Duration,
    ) -> Option<Result<Reply, CallError>> {
        let Context { host, cluster, .. } = &*self.context;
        if !cluster.may_call(store_id) {
            *self.last_responder.lock() = None;
            return None;
        }
        let sent = host.call(store_id, call.clone(), timeout);
        let sent = pin!(within(&**host, host.now() + timeout, sent));
        // Stop waiting once another store is the leader, because the former leader may never
        // respond.
        let replaced = pin!(self.wait_until_replaced(store_id));
        let Either::Left((result, _)) = select(sent, replaced).await else {
            return None;
        };
        let responder = match &result {
            Some(Ok(_)) => Some(store_id),
            // Ignore a leader hint that names an unknown store or this store. If such a hint were
            // saved, every later attempt would choose the same wrong store.
            Some(Err(CallError::NotLeader(hint))) => {
                hint.filter(|id| cluster.others().contains(id))
            }
            Some(Err(CallError::Unreachable(_) | CallError::Unavailable(_))) | None => None,
            // Followers can refuse a request too, so a refusal does not identify the leader.
            Some(Err(_)) => return result,
        };
        *self.last_responder.lock() = responder;
        result
    }

    /// Acts as the scheduler's leader whenever the local peer leads region 1. `system_changed` is
    /// notified when that peer may have won or lost its leadership.
    pub(crate) async fn run(&self, system_changed: &Event) {
        let host = &*self.context.host;
        let (mut last_leader, mut last_term, mut last_tick) = (None, 0, Duration::ZERO);
        let mut relapses = Relapses::default();
        loop {
            let changed = system_changed.listen();
            let by_own_peer = self.leader_by_own_peer();
            // A stale peer never learns of a new leader. If the local peer names a different leader
            // than before, it is therefore up to date, so trust it again. Also trust the peer if it
            // names the store that last responded as the leader.
            let has_changed = std::mem::replace(&mut last_leader, by_own_peer) != by_own_peer;
            if by_own_peer.is_some() && (has_changed || by_own_peer == *self.last_responder.lock())
                || self.leading().is_some()
            {
                self.doubts_own_peer.store(false, Ordering::Relaxed);
            }
            let is_stuck =
                self.context.impairment() == Condition::ShardStuck && self.reaches_a_successor();
            if self.is_stuck.swap(is_stuck, Ordering::Relaxed) != is_stuck {
                self.leading_changed.notify(usize::MAX);
            }
            self.follow_own_peer(&mut relapses).await;
            if let Some(leader) = self.leading() {
                let term = leader.term;
                assert!(term >= last_term, "term {term} follows term {last_term}");
                let now = host.now();
                if term == last_term && now > last_tick + self.context.options.store_down_time / 2 {
                    leader.on_resume();
                }
                (last_term, last_tick) = (term, now);
                leader.tick();
            }
            within(host, host.now() + LEADER_POLL, changed).await;
        }
    }

    /// Returns whether this store reaches another voter of region 1.
    fn reaches_a_successor(&self) -> bool {
        let Some(system) = self.context.local_region(SYSTEM_REGION_ID) else {
            return false;
        };
        let reachable = self.context.health.reachable();
        system
            .region
            .voter_stores()
            .any(|id| reachable.contains_key(&id))
    }

    /// Loads the scheduler's state when this store becomes leader, and drops it when the term ends.
    /// `relapses` holds the part of that state that outlasts a term.
    async fn follow_own_peer(&self, relapses: &mut Relapses) {
        let system = self.context.local_region(SYSTEM_REGION_ID);
        let term = system.and_then(|system| {
            let numbers = system.view.numbers();
            (numbers.leader == system.peer.id).then_some(numbers.term)
        });
        let held = self.leading.lock().clone();
        if term == held.as_ref().map(|leader| leader.term) {
            return;
        }
        if let Some(leader) = held {
            info!(self.context.logger, "no longer the scheduler's leader"; "term" => leader.term);
            // A store with bad links may have blamed others for them, so it forgets what it has seen.
            let own = self.context.impairment();
            if !matches!(own, Condition::SlowLink | Condition::CutLink) {
                leader.swap_relapses(relapses);
            }
            self.set_leading(None);
        }
        if let Some(term) = term
            && let Some(leader) = Leader::load(self.context.clone(), term).await
        {
            info!(self.context.logger, "the scheduler's leader"; "term" => term);
            leader.swap_relapses(relapses);
            self.set_leading(Some(Arc::new(leader)));
        }
    }
}
