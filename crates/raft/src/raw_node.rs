//! The handle through which a driver steps one replica.
//!
//! ```text
//! tick, step, propose, ...   inputs, any number of them
//! ready                      takes all effects since the previous Ready
//! advance*                   the driver has written them
//! on_persist_ready           ... and synced them
//! advance_apply_to           ... and applied the committed entries
//! ```
//!
//! `advance` combines the last three steps, and `advance_append` combines writing and syncing.
//! Between `ready` and `advance*`, only inputs and read-only calls are allowed. A second `ready`
//! panics.

use std::time::Duration;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::eraftpb::{ConfChangeV2, ConfState, Entry, HardState, Message, MessageType};

use crate::config::Config;
use crate::error::Error;
use crate::progress::Progress;
use crate::ready::{LightReady, Ready};
use crate::replica::Replica;
use crate::status::{Counts, Status};
use crate::storage::Storage;
use crate::types::{Index, NO_PEER, PeerId, SnapshotStatus, SoftState};

/// Maximum capacity that a message queue keeps between Readys. It is small because a message takes
/// about 300 bytes, and a store has many groups.
const KEPT_MESSAGES: usize = 8;

/// One replica of one group.
pub struct RawNode<S> {
    replica: Replica<S>,
    /// Number of the latest Ready; 0 before the first.
    number: u64,
    /// Whether the latest Ready has yet to be advanced.
    taken: bool,
    soft_state: SoftState,
    hard_state: HardState,
}

impl<S: Storage> RawNode<S> {
    /// Starts a replica from the contents of `storage`. A previously installed snapshot is not
    /// reported again.
    ///
    /// # Errors
    /// `InvalidConfig` for invalid settings, `CorruptState` or `ConfChange` if the stored state is
    /// inconsistent, and `Storage` if it cannot be read.
    pub fn new(config: &Config, storage: S, now: Duration) -> Result<Self, Error> {
        let saved = storage.initial_state()?.hard_state;
        let replica = Replica::new(config, storage, now)?;
        Ok(Self {
            soft_state: replica.soft_state(),
            // Initialize this field with the saved hard state, so that the first Ready reports any
            // change made during startup. For example, startup may raise the commit index to the
            // truncation point.
            hard_state: saved,
            replica,
            number: 0,
            taken: false,
        })
    }

    /// Advances the election and heartbeat timers by one tick, and returns whether there is a
    /// Ready. The driver must drop missed ticks instead of replaying them in a burst.
    pub fn tick(&mut self, now: Duration) -> bool {
        self.replica.set_now(now);
        self.replica.tick();
        self.has_ready()
    }

    /// Returns how many of the next ticks would do nothing but advance the timers, provided that no
    /// other input arrives.
    pub fn idle_ticks(&self) -> usize {
        self.replica.idle_ticks()
    }

    /// Advances the timers by `ticks` ticks, with the same effect as that many calls of `tick`.
    ///
    /// # Panics
    /// If `ticks` exceeds [`RawNode::idle_ticks`].
    pub fn skip_ticks(&mut self, ticks: usize) {
        let idle = self.replica.idle_ticks();
        assert!(
            ticks <= idle,
            "{ticks} ticks were skipped, but only {idle} are idle"
        );
        self.replica.skip_ticks(ticks);
    }

    /// Becomes a follower without a leader. This call is for drivers that take a replica out of
    /// service, and pass it no more ticks or messages.
    pub fn step_down(&mut self) {
        self.replica.step_down();
    }

    /// Sends a round of heartbeats now. This call is for drivers that stop ticking idle leaders.
    /// Returns the round's number (see [`Progress::acked_round`]), or 0 if this replica is not the
    /// leader.
    pub fn send_heartbeats(&mut self, now: Duration) -> u64 {
        self.replica.set_now(now);
        self.replica.send_heartbeats()
    }

    /// Frees the spare memory of all queues, for a replica that will be idle for a while.
    pub fn shrink_to_fit(&mut self) {
        self.replica.messages.shrink_to_fit();
        self.replica.messages_after_sync.shrink_to_fit();
        self.replica.read_states.shrink_to_fit();
        self.replica.log.shrink_to_fit();
    }

    /// Returns the progress of the other members, as tracked by a leader. Unlike
    /// [`RawNode::status`], it copies nothing.
    pub fn followers(&self) -> impl Iterator<Item = (PeerId, &Progress)> {
        let members = self.replica.tracker.all_progress();
        members.filter(|(id, _)| *id != self.replica.id)
    }

    /// Returns the target of the leader transfer in progress.
    pub fn transferee(&self) -> Option<PeerId> {
        self.replica.transferee()
    }

    /// Returns whether a leader's log may contain a change that is not applied yet.
    pub fn has_pending_change(&self) -> bool {
        self.replica.has_pending_change()
    }

    /// Starts an election now. No effect on a leader.
    ///
    /// # Errors
    /// `CampaignTooEarly` while a leader's lease may still be valid, or `NotPromotable`.
    pub fn campaign(&mut self, now: Duration) -> Result<(), Error> {
        self.replica.set_now(now);
        self.replica.campaign()
    }

    /// Appends a command to the leader's log and returns its index. The entry is sent with the next
    /// Ready. It may later be committed or overwritten, so the caller must track it by term and
    /// index. A non-empty `context` marks the command as a change: see [`RawNode::propose_change`].
    ///
    /// # Errors
    /// `NotLeader`, `ProposalDropped`.
    pub fn propose(&mut self, context: Bytes, data: Bytes) -> Result<Index, Error> {
        self.replica.propose(Entry {
            data,
            context,
            ..Entry::default()
        })
    }

    /// Appends a command that changes which data the group holds, such as a region split. `context`
    /// marks the entry as a change.
    ///
    /// The command is treated like a membership change. Only one change may be pending, and
    /// followers are told immediately when it commits.
    /// [`Config::sync_changes`](crate::Config::sync_changes) also applies to it.
    ///
    /// # Errors
    /// `NotLeader`, `ProposalDropped`, `ConfChangePending`.
    ///
    /// # Panics
    /// If `context` is empty, because replicas could not recognize the entry as a change.
    pub fn propose_change(&mut self, context: Bytes, data: Bytes) -> Result<Index, Error> {
        assert!(!context.is_empty(), "a change needs a context");
        self.replica.propose_change(Entry {
            data,
            context,
            ..Entry::default()
        })
    }

    /// Appends a membership change to the leader's log and returns its index. An empty change makes
    /// the group exit its joint membership.
    ///
    /// # Errors
    /// `NotLeader`, `ProposalDropped`, `ConfChangePending`, `ConfChange`.
    pub fn propose_conf_change(
        &mut self,
        context: Bytes,
        change: ConfChangeV2,
    ) -> Result<Index, Error> {
        self.replica.propose_conf_change(context, &change)
    }

    /// Applies a committed membership change and returns the new membership, which the driver must
    /// save. Call it when applying the entry, before `advance_apply_to` reaches its index. Do not
    /// call it for an entry that the driver refuses.
    ///
    /// # Errors
    /// `ConfChange` if the change is invalid for the current membership, which is then unchanged.
    /// Every replica gets the same error.
    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> Result<ConfState, Error> {
        self.replica.apply_conf_change(change)
    }

    /// Processes a message from a peer. This never panics, whatever the message contains.
    ///
    /// # Errors
    /// `LocalMessage`, `UnknownPeer`, `Malformed`: the message was dropped.
    pub fn step(&mut self, now: Duration, mut message: Message) -> Result<(), Error> {
        self.replica.set_now(now);
        self.replica.step(&mut message)
    }

    /// Returns whether `ready` would return any work. Always false between `ready` and `advance*`.
    pub fn has_ready(&self) -> bool {
        !self.taken && (self.has_messages() || self.has_other_work())
    }

    /// Returns whether the next Ready would contain more than the messages that are queued.
    fn has_other_work(&self) -> bool {
        let replica = &self.replica;
        !replica.read_states.is_empty()
            || replica.log.has_write()
            || replica.log.has_committed()
            || replica.log.needs_commit_sync()
            || replica.needs_round()
            || replica.has_appends()
            || replica.soft_state() != self.soft_state
            || replica.hard_state() != self.hard_state
    }

    /// Returns whether any messages are queued for the next Ready.
    pub fn has_messages(&self) -> bool {
        let replica = &self.replica;
        !replica.messages.is_empty() || !replica.messages_after_sync.is_empty()
    }

    /// Takes the queued messages without building a Ready. Most heartbeats and heartbeat responses
    /// are sent this way. Returns `None` if a Ready would contain other work, or if a message has
    /// to wait for a sync. Do not call `advance*` afterwards.
    pub fn take_unsynced_messages(&mut self) -> Option<Vec<Message>> {
        let replica = &self.replica;
        let only_messages = !self.taken
            && !replica.messages.is_empty()
            && replica.messages_after_sync.is_empty()
            && !replica.log.has_unsynced_term_or_vote()
            && !self.has_other_work();
        only_messages.then(|| take_if_nonempty(&mut self.replica.messages))
    }

    /// Takes the effects of all inputs since the previous Ready. This call also builds the append
    /// messages, and the heartbeat round that pending reads need.
    ///
    /// # Panics
    /// If the last Ready was not advanced.
    pub fn ready(&mut self, now: Duration) -> Ready {
        assert!(!self.taken, "ready {} is not advanced", self.number);
        self.replica.set_now(now);
        self.replica.send_read_round();
        self.replica.send_appends();
        self.taken = true;
        self.number += 1;
        let soft_state = self.replica.soft_state();
        let known = std::mem::replace(&mut self.soft_state, soft_state);
        let hard_state = self.replica.hard_state();
        let saved = std::mem::replace(&mut self.hard_state, hard_state);
        check_hard_state(&saved, &hard_state);
        let new_term_or_vote = (hard_state.term, hard_state.vote) != (saved.term, saved.vote);
        let committed_entries = self.take_committed();
        let entries = self.replica.log.take_write(self.number, new_term_or_vote);
        let commit_waits = self.replica.log.needs_commit_sync();
        let must_sync =
            new_term_or_vote || !entries.is_empty() || self.has_snapshot() || commit_waits;
        if must_sync {
            self.replica.log.on_commit_written(self.number);
        }
        let (messages, persisted_messages) = self.take_messages();
        // `Ready` is large, so build it last and in one expression to avoid moving it.
        Ready {
            number: self.number,
            soft_state: (soft_state != known).then_some(soft_state),
            hard_state: (hard_state != saved || commit_waits).then_some(hard_state),
            read_states: std::mem::take(&mut self.replica.read_states),
            must_sync,
            entries,
            snapshot: self.replica.log.snapshot().cloned(),
            committed_entries,
            messages,
            persisted_messages,
        }
    }

    fn take_committed(&mut self) -> Vec<Entry> {
        let limit = self.replica.config.max_committed_bytes_per_ready;
        let entries = self.replica.log.take_committed(limit);
        self.replica.release_uncommitted(&entries);
        entries
    }

    /// Splits the messages into those that can be sent now and those that must wait for the sync.
    fn take_messages(&mut self) -> (Vec<Message>, Vec<Message>) {
        if self.replica.log.has_unsynced() {
            let mut persisted = take_if_nonempty(&mut self.replica.messages_after_sync);
            let messages = self.take_sendable_messages(&mut persisted);
            return (messages, persisted);
        }
        // All writes are synced, so no message has to wait.
        let mut persisted = Vec::new();
        let mut messages = self.take_sendable_messages(&mut persisted);
        messages.append(&mut self.replica.messages_after_sync);
        (messages, persisted)
    }

    /// Takes the messages that can be sent now. While the term or vote is unsynced, the messages
    /// that depend on them are moved to `held`. Holding them back is necessary for two reasons:
    /// * A sole voter could otherwise send entries, lose its term in a crash, and then lead the
    ///   same term again with different entries.
    /// * A heartbeat response extends the leader's lease. A follower that restarts must protect
    ///   that lease by withholding its vote. It does so only if it synced the term before the
    ///   restart ([`Config::quiet_after_start`]).
    fn take_sendable_messages(&mut self, held: &mut Vec<Message>) -> Vec<Message> {
        let messages = take_if_nonempty(&mut self.replica.messages);
        if !self.replica.log.has_unsynced_term_or_vote() {
            return messages;
        }
        let (waiting, free): (Vec<_>, Vec<_>) = messages.into_iter().partition(needs_term);
        held.extend(waiting);
        free
    }

    /// Reports that `ready` and all earlier Readys are written, synced and applied. Returns the
    /// messages that can now be sent and the entries that can now be applied. Call `advance_apply`
    /// after applying the returned entries.
    pub fn advance(&mut self, ready: Ready) -> LightReady {
        let applied = self.replica.log.applying();
        let light = self.advance_append(ready);
        self.replica.applied_to(applied);
        light
    }

    /// Reports that `ready` and all earlier Readys are written and synced.
    pub fn advance_append(&mut self, mut ready: Ready) -> LightReady {
        self.advance_written(&mut ready);
        self.on_persist_ready(ready.number);
        let mut light = LightReady {
            committed_entries: self.take_committed(),
            ..LightReady::default()
        };
        let now = self.replica.hard_state();
        if (now.term, now.vote) == (self.hard_state.term, self.hard_state.vote) {
            // Return messages only if the term and vote have not changed since `ready`. Otherwise
            // the messages must wait for the next Ready, which saves the new term or vote.
            self.replica.send_appends();
            light.messages = take_if_nonempty(&mut self.replica.messages);
        }
        if now.commit != self.hard_state.commit {
            self.hard_state.commit = now.commit;
            light.commit_index = Some(now.commit);
        }
        light
    }

    /// Reports that `ready` is written and readable from the storage, but not synced. The next
    /// Ready reuses the allocations of the vectors in `ready`, which need not be empty.
    ///
    /// # Panics
    /// If `ready` is not the latest one, or was advanced before.
    pub fn advance_append_async(&mut self, mut ready: Ready) {
        self.advance_written(&mut ready);
    }

    fn advance_written(&mut self, ready: &mut Ready) {
        assert!(
            self.taken && ready.number == self.number,
            "ready {} is advanced, ready {} was taken",
            ready.number,
            self.number
        );
        self.taken = false;
        self.replica.log.stable(ready.number);
        self.replica.log.recycle(&mut ready.entries);
        recycle(&mut self.replica.messages, &mut ready.messages);
        recycle(
            &mut self.replica.messages_after_sync,
            &mut ready.persisted_messages,
        );
    }

    /// Reports that the writes of Ready `number` and all earlier Readys are synced.
    ///
    /// # Panics
    /// If that Ready was not advanced.
    pub fn on_persist_ready(&mut self, number: u64) {
        let advanced = self.number - u64::from(self.taken);
        assert!(
            number <= advanced,
            "ready {number} is synced, ready {advanced} was advanced"
        );
        if self.replica.log.on_persist(number) {
            self.replica.on_persisted();
        }
    }

    /// Reports that all committed entries returned so far are applied.
    pub fn advance_apply(&mut self) {
        self.replica.applied_to(self.replica.log.applying());
    }

    /// Reports that all entries up to `applied` are applied.
    ///
    /// # Panics
    /// If no Ready has returned the entry at `applied` as committed, or if an earlier call reported
    /// a higher index.
    pub fn advance_apply_to(&mut self, applied: Index) {
        self.replica.applied_to(applied);
    }

    /// Requests a linearizable read index, which a later Ready returns together with `context`. If
    /// the leader changes or a message is lost, there is no result, and the caller must retry.
    ///
    /// # Errors
    /// `NotLeader` if no leader is known, `ReadNotReady`, `TooManyReads`.
    pub fn read_index(&mut self, context: Bytes) -> Result<(), Error> {
        self.replica.read_index(context)
    }

    /// Returns the time on the driver's clock until which this leader may serve reads locally.
    ///
    /// Returns `None` in any of these cases:
    /// * This replica is not the leader.
    /// * `check_quorum` or `leases` is off.
    /// * The leader has not applied an entry of its term yet.
    /// * No heartbeat round has been acknowledged by a quorum yet.
    /// * The leader has told a transferee to campaign in this term.
    pub fn lease_until(&self) -> Option<Duration> {
        self.replica.lease_until()
    }

    /// Transfers leadership to `to`. A follower forwards the request to the leader. Has no effect
    /// if `to` is not a voter. The soft state changes when the transfer completes.
    pub fn transfer_leader(&mut self, to: PeerId) {
        self.replica.transfer_leader(to);
    }

    /// Reports that a background fetch of entries has finished or failed. [`Storage::prefetch`]
    /// started the fetch on behalf of the peer `reader`.
    pub fn on_entries_fetched(&mut self, reader: PeerId) {
        self.replica.set_fetching(reader, false);
    }

    /// Reports that a message to `id` could not be delivered.
    pub fn report_unreachable(&mut self, id: PeerId) {
        self.replica.report_unreachable(id);
    }

    /// Reports the outcome of sending a snapshot to `id`. It must be called for every
    /// `MsgSnapshot`, because appends to that follower are paused until then.
    pub fn report_snapshot(&mut self, id: PeerId, status: SnapshotStatus) {
        self.replica.report_snapshot(id, status);
    }

    /// Returns a copy of the replica's state, for operators and tests.
    pub fn status(&self) -> Status {
        let replica = &self.replica;
        Status {
            id: replica.id,
            hard_state: replica.hard_state(),
            soft_state: replica.soft_state(),
            applied: replica.log.applied(),
            persisted: replica.log.persisted(),
            first_index: replica.log.first_index(),
            last_index: replica.log.last_index(),
            conf_state: replica.tracker.membership().to_conf_state(),
            progress: replica
                .tracker
                .all_progress()
                .map(|(id, progress)| (id, progress.clone()))
                .collect(),
            transferee: replica.transferee(),
        }
    }

    /// Returns the replica's event counters. This is cheap.
    pub fn counts(&self) -> Counts {
        self.replica.counts()
    }

    /// Returns the in-memory term, vote and commit index, which may be unsaved. Cheaper than
    /// `status`.
    pub fn hard_state(&self) -> HardState {
        self.replica.hard_state()
    }

    /// Returns the role and the leader. Cheaper than `status`.
    pub fn soft_state(&self) -> SoftState {
        self.replica.soft_state()
    }

    /// Returns whether a snapshot from the leader is waiting to be written.
    pub fn has_snapshot(&self) -> bool {
        self.replica.log.has_snapshot()
    }

    /// Returns the storage that the replica reads from.
    pub fn storage(&self) -> &S {
        self.replica.log.storage()
    }

    /// Returns the storage, so that the driver can write a Ready or compact the log.
    pub fn storage_mut(&mut self) -> &mut S {
        self.replica.log.storage_mut()
    }
}

/// Panics if the term or commit index decreases, or the vote changes within a term (section 5.2).
fn check_hard_state(saved: &HardState, new: &HardState) {
    assert!(
        new.term >= saved.term && new.commit >= saved.commit,
        "hard state regression: {saved:?} -> {new:?}"
    );
    let keeps_vote = new.term > saved.term || saved.vote == NO_PEER || new.vote == saved.vote;
    assert!(
        keeps_vote || planted!(VoteTwiceAfterRestart),
        "term {}: vote for {} after one for {}",
        new.term,
        new.vote,
        saved.vote
    );
}

/// Takes the messages from `queue`. An empty queue is left unchanged, so that it keeps its buffer.
fn take_if_nonempty(queue: &mut Vec<Message>) -> Vec<Message> {
    if queue.is_empty() {
        return Vec::new();
    }
    std::mem::take(queue)
}

/// Lets `queue` reuse the buffer of `used`. Does nothing if `queue` already has a buffer, or if the
/// capacity of `used` exceeds `KEPT_MESSAGES`.
fn recycle(queue: &mut Vec<Message>, used: &mut Vec<Message>) {
    if queue.capacity() == 0 && used.capacity() <= KEPT_MESSAGES {
        used.clear();
        std::mem::swap(queue, used);
    }
}

/// Returns whether the current term must be on disk before this message is sent. This applies to
/// messages that only a leader sends, and to heartbeat responses.
fn needs_term(message: &Message) -> bool {
    matches!(
        MessageType::try_from(message.msg_type),
        Ok(MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
            | MessageType::MsgReadIndexResp)
    )
}
