//! Lets an idle region sleep: its peers get no ticks and send no messages.
//!
//! * A leader's appends and heartbeats are *quiet*: they carry the boot number of the leader's
//!   store, which identifies its current process. A follower that receives a quiet message stops
//!   its election timer for as long as that process sends pulses ([`Liveness`]).
//! * A leader that sends quiet messages ticks its Raft core only while replication is stalled, for
//!   example because a response has been outstanding for a whole tick. So even a busy region has no
//!   periodic heartbeats. The leader sends a round of heartbeats only when it must announce the
//!   last commit index, when it must renew a lease that reads are using, or when asked to.
//! * A follower *doubts* its leader after a vote request, a client's request or a gap in the
//!   pulses. It then requests a heartbeat, and runs its election timer until the heartbeat arrives.
//! * A peer may lack a leader or a majority while it has no pending work. Such a peer ticks only
//!   during a limited period, its *turn*. The shard limits how many peers have a turn at once
//!   (`shard::tick`).
//!
//! From Raft's point of view, sleep only delays ticks, so it does not affect safety. Leases come
//! from a region's own heartbeats, never from pulses, and a leader sleeps only after its lease has
//! ended.
//!
//! Invariant: a peer stays awake as long as it has any timer or request that [`Peer::on_tick`] must
//! handle.
//!
//! [`Liveness`]: crate::Liveness

use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};
use strata_proto::metapb;
use strata_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use strata_raft::{CAMPAIGN_TRANSFER, Progress, Role};
use strata_storage::Engine;
use strata_storage::bootstrap::BOOTSTRAP_INDEX;

use crate::liveness::Liveness;
use crate::local_regions::SYSTEM_REGION_ID;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// Length of a turn (the period in which a peer without pending work is ticked), as a multiple of
/// the maximum election timeout. A turn is long enough for a second election after a split vote.
const TURN_TIMEOUTS: u32 = 2;
/// Number of ticks that the first candidate (see `is_first_candidate`) waits before it campaigns,
/// so that the other voters have time to notice the leader's failure too.
const FIRST_CANDIDATE_TICKS: usize = 2;
/// A region counts as in use for this long after a write.
const IN_USE_TIME: Duration = Duration::from_secs(10);
/// A follower suspects that its leader has failed after this many sweep intervals without a message
/// from the leader.
const MISSED_SWEEPS_MAX: u32 = 2;

/// Whether a peer needs ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The peer has pending work.
    Ticks,
    /// The peer has no pending work, but lacks a leader, a majority or a heartbeat response. It can
    /// wait for its turn, the limited period in which the shard ticks such a peer.
    Turn,
    Nothing,
}

/// Returns a wake-up message. A leader that receives a wake-up sends a heartbeat. A follower that
/// receives a wake-up starts to suspect that its leader has failed. A sender ID of 0 means that a
/// client is waiting for the region.
pub(crate) fn wake_up(region_id: u64, from: metapb::Peer, to: metapb::Peer) -> RaftMessage {
    RaftMessage {
        region_id,
        from_peer: Some(from),
        to_peer: Some(to),
        extra_msg: Some(ExtraMessage {
            r#type: ExtraMessageType::MsgRegionWakeUp.into(),
        }),
        ..RaftMessage::default()
    }
}

/// Returns whether a message is a [`wake_up`].
pub(crate) fn is_wake_up(message: &RaftMessage) -> bool {
    (message.extra_msg).is_some_and(|extra| extra.r#type() == ExtraMessageType::MsgRegionWakeUp)
}

impl<E: Engine> Peer<E> {
    /// Returns whether the shard has stopped ticking this peer.
    pub fn is_asleep(&self) -> bool {
        !self.sleep.is_awake
    }

    /// Returns whether this peer still needs ticks. Called before each tick.
    pub(crate) fn need(&self, context: &StepContext<'_>) -> Need {
        let need = match self.leads() {
            true => self.leader_need(context),
            false => self.follower_need(context),
        };
        match need != Need::Ticks && self.is_idle(context.options) {
            true => need,
            false => Need::Ticks,
        }
    }

    /// Returns whether no request, proposal or timer is pending.
    fn is_idle(&self, options: &StoreOptions) -> bool {
        let waits = !self.proposals.is_empty()
            || !self.writes.is_empty()
            || !self.parked.is_empty()
            || !self.reads.is_empty()
            || self.transfer.is_some()
            || self.lost_leadership_at.is_some()
            || self.is_installing()
            || self.is_halted()
            || self.is_merging()
            || self.admin.is_due()
            || !self.sleep.removed.is_empty()
            || self.snapshots.has_timers()
            || self.log_gc.waits_since.is_some()
            || self.awaits_measure(options)
            || self.raft.storage().has_snapshot_request()
            || self.raft.has_ready();
        !waits
    }

    /// Puts this peer to sleep, and frees the buffers that only an active peer needs. Any changes
    /// are reported to the scheduler first, because a sleeping peer gets no tick on which to report
    /// them.
    pub(crate) fn fall_asleep(&mut self, context: &mut StepContext<'_>) {
        assert!(
            self.writes.is_empty() && self.fresh.is_empty(),
            "region {}: sleeps with {} queued and {} proposed writes",
            self.region.id,
            self.writes.len(),
            self.fresh.len()
        );
        assert!(
            !self.leads() || self.sleep.leader.is_on && self.region.id != SYSTEM_REGION_ID,
            "region {}: its leader sleeps while followers expect heartbeats: {:?}",
            self.region.id,
            self.sleep
        );
        self.sleep.is_awake = false;
        self.sleep.turn_until = None;
        self.report_changes(context);
        self.raft.storage_mut().shrink_to_fit();
        self.raft.shrink_to_fit();
        self.unsynced.shrink_to_fit();
        self.proposals.shrink_to_fit();
        self.parked.shrink_to_fit();
        self.fresh.shrink_to_fit();
        self.reads.shrink();
        self.writes.shrink();
    }

    /// Starts this peer's turn, the limited period in which the shard ticks a peer that has no
    /// pending work.
    pub(crate) fn begin_turn(&mut self, context: &mut StepContext<'_>) {
        let (now, options) = (context.now.monotonic, context.options);
        let length = options.tick_interval * options.election_ticks_max as u32 * TURN_TIMEOUTS;
        self.sleep.turn_until = Some(now + length);
        if std::mem::take(&mut self.sleep.needs_check) {
            self.check_contact(context);
        }
        // If the leader has not responded to the heartbeat request, send the request again. A voter
        // would eventually campaign, but a learner cannot.
        let is_overdue = |since| since + length <= now;
        if self.sleep.follower.doubted_at.is_some_and(is_overdue)
            && let Some(leader) = self.known_leader().filter(|_| self.has_quiet_leader())
        {
            self.send_wake_up(context, leader);
        }
        // The election timer did not run while the peer was waiting for its turn, so advance the
        // timer to make up for that time.
        let has_waited = self.sleep.follower.timer_at + options.election_timeout() / 2 <= now;
        if has_waited && !self.leads() && !self.sees_leader(context.liveness) {
            let idle = self.raft.idle_ticks();
            self.raft
                .skip_ticks(match self.is_first_candidate(context.liveness) {
                    true => idle.saturating_sub(FIRST_CANDIDATE_TICKS),
                    false => idle.min(options.election_ticks / 2),
                });
            self.sleep.follower.timer_at = now;
        }
    }

    /// Returns whether this peer is the voter that campaigns first. Giving one voter a head start
    /// avoids split votes.
    pub(crate) fn is_first_candidate(&self, liveness: &Liveness) -> bool {
        let running = self.region.settled_voters().filter(|peer| {
            peer.id == self.peer.id || peer.id != self.leader && liveness.is_on_time(peer.store_id)
        });
        // Hash the region ID, so that the first candidates of different regions are spread evenly
        // over the voters, whatever the pattern of the IDs.
        let hash = (self.region.id.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize;
        let position = hash.checked_rem(running.clone().count());
        let first = position.and_then(|position| running.clone().nth(position));
        first.is_some_and(|first| first.id == self.peer.id)
    }

    /// Makes a leader send a heartbeat, or a follower ask for one.
    fn check_contact(&mut self, context: &mut StepContext<'_>) {
        match self.leads() {
            true => self.sleep.leader.is_on = false,
            false => self.doubt_leader(context),
        }
    }

    /// Handles a [`wake_up`].
    pub(crate) fn on_wake_up(&mut self, context: &mut StepContext<'_>, is_for_client: bool) {
        self.check_contact(context);
        if is_for_client {
            self.last_report.invalidate();
            self.begin_turn(context);
        }
    }

    /// Called by the periodic sweep over all peers. Returns whether the shard must tick this peer
    /// for a while (give it a turn). The sweep ensures that a peer does not sleep forever if its
    /// wake-up message was lost.
    pub(crate) fn on_sweep(&mut self, context: &StepContext<'_>) -> bool {
        if self.leads() {
            self.size.expire();
            self.last_report.invalidate();
            return true;
        }
        let silence = context.options.sweep_interval * MISSED_SWEEPS_MAX;
        self.stale.has_waited(context.now.monotonic, silence)
    }

    /// Returns whether a change in store liveness, from `before` to `after`, affects this peer. An
    /// affected peer must check that it is still in contact with its leader or followers.
    pub(crate) fn depends_on_change(
        &self,
        now: Duration,
        before: &Liveness,
        after: &Liveness,
    ) -> bool {
        if self.leads() {
            let is_new = |peer: &metapb::Peer| {
                let boot = after.boots.get(&peer.store_id);
                boot.is_some() && boot != before.boots.get(&peer.store_id)
            };
            return before.boots != after.boots && self.region.peers.iter().any(is_new);
        }
        self.leader_is_alive(before) && !self.leader_is_alive(after)
            || self.is_in_use(now) && self.sees_leader(before) && !self.sees_leader(after)
    }

    /// Sends a wake-up to each removed peer whose next wake-up is due.
    pub(crate) fn wake_removed(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        let mut removed = std::mem::take(&mut self.sleep.removed);
        for one in removed.iter_mut().filter(|one| one.due_at <= now) {
            self.send_wake_up(context, one.peer);
            one.due_at = now + context.options.election_timeout();
            one.wake_ups -= 1;
        }
        removed.retain(|one| one.wake_ups > 0);
        self.sleep.removed = removed;
    }

    /// Ticks the Raft core if necessary.
    pub(crate) fn tick_raft(&mut self, context: &StepContext<'_>) {
        if self.leads() {
            self.tick_leader(context);
        } else if !self.trusts_leader(context.liveness) {
            self.sleep.follower.timer_at = context.now.monotonic;
            self.raft.tick(context.now.monotonic);
        }
    }
}

// The leader's side of region sleep.
impl<E: Engine> Peer<E> {
    fn leader_need(&self, context: &StepContext<'_>) -> Need {
        let (quiet, now) = (&self.sleep.leader, context.now.monotonic);
        if !quiet.is_on || !self.is_settled(context) {
            return Need::Ticks;
        }
        let mut followers = self.reachable_followers(context.liveness);
        if !self.reaches_majority(context.liveness)
            || followers.any(|(_, progress)| progress.acked_round < quiet.round)
        {
            return Need::Turn;
        }
        // A follower still counts as responsive for a short time after its store fails. Stay awake
        // during that time, because the leader must report the follower to the scheduler as pending
        // before it sleeps.
        let is_failing = |peer: &metapb::Peer| {
            !context.liveness.is_alive(peer.store_id)
                && self.log_gc.is_live(peer.id, now, context.options)
        };
        let is_active = quiet.announced < self.raft.storage().last().index
            || self.raft.lease_until().is_some_and(|until| now < until)
            || self.region.peers.iter().any(is_failing)
            || self.awaits_compaction(context);
        match is_active {
            true => Need::Ticks,
            false => Need::Nothing,
        }
    }

    /// Returns whether this leader may stop its periodic heartbeats.
    ///
    /// Heartbeats must continue during a membership change, because the leader might leave the
    /// region without its followers noticing. They also continue during a merge. Region 1 never
    /// stops them, because every transaction depends on it.
    fn is_settled(&self, context: &StepContext<'_>) -> bool {
        context.liveness.own_boot != 0
            && self.region.id != SYSTEM_REGION_ID
            && self.apply_state.applied_term == self.term
            && !self.raft.has_pending_change()
            && !self.region.is_joint()
            && !self.is_merging()
    }

    fn tick_leader(&mut self, context: &StepContext<'_>) {
        let (now, timeout) = (context.now.monotonic, context.options.election_timeout());
        if !self.is_settled(context) {
            self.sleep.leader.is_on = false;
            self.raft.tick(now);
            return;
        }
        self.refresh_contacts(context);
        let is_stalled = self.is_stalled(context);
        let last = self.raft.storage().last().index;
        let quiet = &mut self.sleep.leader;
        if std::mem::replace(&mut quiet.last_index, last) != last {
            quiet.changed_at = now;
        }
        let has_paused = quiet.announced < last && quiet.changed_at + timeout <= now;
        if !quiet.is_on || has_paused && !is_stalled {
            self.request_round(context);
        } else if !is_stalled && self.must_renew_lease(now, timeout) {
            self.raft.send_heartbeats(now);
        }
        if is_stalled {
            self.raft.tick(now);
        }
    }

    /// Returns whether replication is stalled. In that case, a message may have been lost, or this
    /// leader may have to step down.
    fn is_stalled(&self, context: &StepContext<'_>) -> bool {
        let quiet = &self.sleep.leader;
        let asked_before = (context.now.monotonic).saturating_sub(context.options.tick_interval);
        let mut followers = self.reachable_followers(context.liveness);
        followers.any(|(_, one)| one.matched < quiet.last_index || one.acked_round < quiet.round)
            || self.committed < quiet.last_index
            || (self.reads.rounds.front()).is_some_and(|round| round.asked_at <= asked_before)
            || self.raft.transferee().is_some()
            || !self.reaches_majority(context.liveness)
    }

    /// Returns whether the lease must be renewed. Renewal is due once half of the lease has
    /// elapsed, provided that a read has used the lease.
    fn must_renew_lease(&self, now: Duration, timeout: Duration) -> bool {
        let lease = self.raft.lease_until();
        lease.is_some_and(|until| until < now + timeout / 2) && self.view.take_lease_use()
    }

    /// Sends a round of quiet heartbeats, which stop the followers' election timers and give them
    /// the commit index.
    fn request_round(&mut self, context: &StepContext<'_>) {
        let now = context.now.monotonic;
        let is_complete = (self.reachable_followers(context.liveness))
            .all(|(_, progress)| progress.matched >= self.committed);
        let quiet = &mut self.sleep.leader;
        quiet.is_on = true;
        quiet.announced = if is_complete { self.committed } else { 0 };
        quiet.round = self.raft.send_heartbeats(now);
        // Check the log now, so that this leader need not stay awake until the next regular check.
        self.log_gc.next_at = Some(now);
    }

    /// Updates the last contact time of each idle follower, as if it had just responded. This
    /// applies only if the follower's store is alive and the leader expects no response from the
    /// follower.
    pub(crate) fn refresh_contacts(&mut self, context: &StepContext<'_>) {
        let quiet = &self.sleep.leader;
        if !quiet.is_on {
            return;
        }
        let last = self.raft.storage().last().index;
        for (id, progress) in self.raft.followers() {
            let peer = self.region.peer(id);
            if progress.matched == last
                && progress.acked_round >= quiet.round
                && peer.is_some_and(|peer| context.liveness.is_alive(peer.store_id))
            {
                self.log_gc.note_contact(id, context.now.monotonic, None);
            }
        }
    }

    fn reachable_followers(&self, liveness: &Liveness) -> impl Iterator<Item = (u64, &Progress)> {
        self.raft.followers().filter(|(id, _)| {
            self.region
                .peer(*id)
                .is_some_and(|peer| liveness.is_alive(peer.store_id))
        })
    }

    /// Returns whether a majority of the voters is on this store or on stores that are alive.
    pub(crate) fn reaches_majority(&self, liveness: &Liveness) -> bool {
        let voters = self.region.settled_voters();
        let is_reached =
            |peer: &&metapb::Peer| peer.id == self.peer.id || liveness.is_alive(peer.store_id);
        voters.clone().filter(is_reached).count() * 2 > voters.count()
    }

    /// Returns the boot number to put into an outgoing message. A nonzero number marks the message
    /// as quiet, which tells the follower to stop its election timer. Returns 0 if the message is
    /// not quiet.
    pub(crate) fn quiet_boot(&mut self, context: &StepContext<'_>, kind: MessageType) -> u64 {
        if !self.sleep.leader.is_on || !is_from_leader(kind) {
            return 0;
        }
        self.sleep.leader.is_on = self.is_settled(context);
        match self.sleep.leader.is_on {
            true => context.liveness.own_boot,
            false => 0,
        }
    }
}

// The follower's side of region sleep.
impl<E: Engine> Peer<E> {
    fn follower_need(&self, context: &StepContext<'_>) -> Need {
        let watch = &self.sleep.follower;
        if self.trusts_leader(context.liveness) {
            // Stay awake for an election timeout after the leader's last message, so that a busy
            // region does not free its buffers between writes.
            return match context.now.monotonic < watch.timer_at + context.options.election_timeout()
            {
                true => Need::Ticks,
                false => Need::Nothing,
            };
        }
        match self.leader != 0 && watch.process.is_none() {
            true => Need::Ticks,
            false
                if planted!(LeaderlessPeerSleeps)
                    && self.leader == 0
                    && self.applying.replay_to() > BOOTSTRAP_INDEX =>
            {
                Need::Nothing
            }
            false => Need::Turn,
        }
    }

    /// Returns whether this follower's leader is quiet (sends no periodic heartbeats) and still
    /// running. The leader counts as running if the process that sent its last message is alive.
    fn leader_is_alive(&self, liveness: &Liveness) -> bool {
        let is_running = |(store_id, boot)| {
            let current = liveness.boots.get(&store_id);
            current.is_some_and(|current| *current == boot || planted!(BootNumberIgnored))
        };
        self.sleep.follower.process.is_some_and(is_running) && self.has_quiet_leader()
    }

    /// Like `leader_is_alive`, but also requires that the pulses from the leader's store are not
    /// late.
    fn sees_leader(&self, liveness: &Liveness) -> bool {
        let is_late = |(store_id, _)| liveness.late.contains(&store_id);
        self.leader_is_alive(liveness) && !self.sleep.follower.process.is_some_and(is_late)
    }

    /// Returns whether this follower's region is in use. That is the case if the region was written
    /// recently, or if the follower suspects that its leader has failed. Such a suspicion suggests
    /// that a client or a candidate is waiting for the region.
    pub(crate) fn is_in_use(&self, now: Duration) -> bool {
        let watch = &self.sleep.follower;
        watch.doubted_at.is_some() || watch.written_at.is_some_and(|at| now < at + IN_USE_TIME)
    }

    /// Returns whether this peer follows a quiet leader, which sends no periodic heartbeats.
    pub(crate) fn has_quiet_leader(&self) -> bool {
        let state = self.raft.soft_state();
        self.sleep.follower.process.is_some()
            && state.role == Role::Follower
            && state.leader.is_some()
    }

    /// Returns whether this follower's election timer is stopped.
    pub(crate) fn trusts_leader(&self, liveness: &Liveness) -> bool {
        self.leader_is_alive(liveness) && self.sleep.follower.doubted_at.is_none()
    }

    fn doubt_leader(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        if !self.has_quiet_leader() || self.sleep.follower.doubted_at.is_some() {
            return;
        }
        self.sleep.follower.doubted_at = Some(now);
        self.stale.restart(now);
        if self.sees_leader(context.liveness) {
            self.sleep.follower.timer_at = now;
        }
        if let Some(leader) = self.known_leader()
            && self.leader_is_alive(context.liveness)
        {
            self.send_wake_up(context, leader);
        }
    }

    /// Sends a [`wake_up`], once this store knows its boot number.
    pub(crate) fn send_wake_up(&self, context: &mut StepContext<'_>, to: metapb::Peer) {
        let mut message = wake_up(self.region.id, self.peer, to);
        message.region_epoch = self.region.region_epoch;
        let is_known = context.liveness.own_boot != 0;
        context
            .out
            .send_to(to.store_id, is_known.then_some(message));
    }

    /// Handles a client's request on a peer that is not the leader. The client may have turned to
    /// this peer because it could not reach the leader. So if the leader has been silent, the
    /// follower starts to suspect that the leader has failed.
    ///
    /// Returns false if the follower has that suspicion and the leader's process seems to have
    /// stopped.
    pub(crate) fn vouches_for_leader(&mut self, context: &mut StepContext<'_>) -> bool {
        let (now, timeout) = (context.now.monotonic, context.options.election_timeout());
        let is_silent = self.has_quiet_leader()
            && (self.sleep.needs_check || self.sleep.follower.timer_at + timeout <= now);
        if is_silent {
            self.doubt_leader(context);
        }
        if is_silent || self.leader == 0 && self.sleep.turn_until.is_none() {
            self.begin_turn(context);
        }
        let is_doubted = self.has_quiet_leader() && self.sleep.follower.doubted_at.is_some();
        !is_doubted || self.sees_leader(context.liveness)
    }

    /// Wakes the region when a vote request arrives. Returns whether this follower must ignore the
    /// request while it waits for a heartbeat from its leader. If followers voted immediately,
    /// every restart of a store would depose the leaders on the other stores.
    pub(crate) fn withholds_vote(&mut self, context: &mut StepContext<'_>, vote: &Message) -> bool {
        let is_request = matches!(
            vote.msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        if !is_request || vote.context == CAMPAIGN_TRANSFER {
            return false;
        }
        let faults = [
            planted!(VoteRequestDoesNotWake),
            planted!(BootNumberIgnored),
            planted!(EchoIgnored),
        ];
        if !faults.contains(&true) {
            self.check_contact(context);
        }
        let waits = |since| context.now.monotonic < since + context.options.election_timeout();
        self.sees_leader(context.liveness)
            && vote.from != self.leader
            && self.sleep.follower.doubted_at.is_none_or(waits)
    }

    /// Updates what this follower knows about its leader (`Watch`), after the Raft core has handled
    /// a message. `process` is the sender's store ID and the boot number in the message.
    pub(crate) fn watch_sender(
        &mut self,
        now: Duration,
        (from, kind): (u64, MessageType),
        is_write: bool,
        process: (u64, u64),
    ) {
        let is_quiet = process.1 != 0 && self.is_initialized();
        let watch = &mut self.sleep.follower;
        if is_from_leader(kind) && self.raft.soft_state().leader == Some(from) {
            watch.process = is_quiet.then_some(process);
            (watch.doubted_at, watch.timer_at) = (None, now);
            watch.written_at = is_write.then_some(now).or(watch.written_at);
            self.sleep.needs_check = false;
        } else if kind == MessageType::MsgRequestVote {
            watch.timer_at = now;
        }
    }
}

fn is_from_leader(kind: MessageType) -> bool {
    matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat)
}
