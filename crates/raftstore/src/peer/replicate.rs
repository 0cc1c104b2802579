//! Replication: handles Raft messages and Readys, and passes entries to the log and the apply
//! shard.
//!
//! 1. An incoming message is checked against the region, store, peer and membership, and then
//!    stepped into the Raft core.
//! 2. From the Ready, messages that need no sync (a leader's appends and heartbeats) are sent with
//!    the current flush. Entries and the hard state are added to the shard's log batch. Committed
//!    entries go to the apply shard, along with the proposals that wait for them.
//! 3. The log writer syncs the batch and sends the votes and append responses in it. A leader now
//!    counts its own log towards the quorum, and the next Ready contains the entries that may be
//!    applied.
//! 4. Once entries are applied, the Raft core receives the applied index, and the reads that waited
//!    for it are served.
//!
//! Invariants:
//! * An entry is applied only if it is committed and locally synced (rule `apply-after-sync`).
//! * A write that only advances the commit index is safe to lose, so nothing waits for its sync.
//!   The exception is a commit index that covers a region change (rule `commit-before-change`,
//!   enforced by the Raft core).
//! * Committed entries stay in memory up to a size limit. Above the limit, only the applicable index
//!   advances, and the entries are read back from the log once apply has caught up.

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Entry, MessageType};
use strata_proto::raft_serverpb::RaftMessage;
use strata_raft::{EntryId, Ready, Role, Storage as _};
use strata_storage::{Engine, FetchedLog};

use crate::message::apply::{Applied, ApplyTask, EntriesTask, Proposal, RegionChange, Waiting};
use crate::peer::context::StepContext;
use crate::peer::sleep::is_wake_up;
use crate::peer::state::ready::UnsyncedReady;
use crate::peer::{MAX_COMMITTED_BYTES_PER_READY, Peer};
use crate::request::timeline::Stage;

/// Returns one replica's share of the store's entry cache, in bytes.
fn cache_share(context: &StepContext<'_>) -> u64 {
    let shares = context.options.raft_shards * context.peers.max(1);
    context.options.entry_cache_bytes / shares as u64
}

impl<E: Engine> Peer<E> {
    /// Handles a Raft message from another store.
    pub(crate) fn on_raft_message(
        &mut self,
        context: &mut StepContext<'_>,
        mut envelope: RaftMessage,
    ) {
        if is_wake_up(&envelope) && envelope.from_peer.is_some_and(|from| from.id == 0) {
            return self.on_wake_up(context, true);
        }
        if !self.is_for_this_peer(context, &envelope) {
            return;
        }
        if is_wake_up(&envelope) {
            return self.on_wake_up(context, false);
        }
        // An envelope without a Raft message is a query: the sender asks whether it is still a
        // member. A removed sender was already handled above, and a current member needs no
        // response.
        let Some(message) = envelope.message.take() else {
            return;
        };
        let from_sender = envelope
            .from_peer
            .is_some_and(|from| from.id == message.from);
        // A peer cannot become leader while it is installing a snapshot.
        let transfer = message.msg_type() == MessageType::MsgTimeoutNow && self.is_installing()
            || self.avoids_leading(message.msg_type(), false);
        // Refuse an append at index 0, which would give this peer entries before its first
        // snapshot. Such an append is never valid, because every log starts after the bootstrap
        // index or after a snapshot.
        let from_nothing = !self.is_initialized()
            && message.msg_type() == MessageType::MsgAppend
            && message.index == 0;
        if !from_sender || message.to != self.peer.id || transfer || from_nothing {
            context.metrics.messages_dropped_refused.increment();
            return;
        }
        if let Some(from) = envelope.from_peer
            && self.region.peer(from.id).is_none()
        {
            self.addresses.note(from);
        }
        let now = context.now.monotonic;
        let sender = (message.from, message.msg_type());
        self.note_log_capacity(context, sender, &envelope.extra_ctx);
        self.note_confirmation(message.from, &envelope.extra_ctx);
        self.note_leader_contact(now, &message);
        if self.drops_for_space(context, &message) {
            context.metrics.messages_dropped_refused.increment();
            return;
        }
        if self.withholds_vote(context, &message) {
            context.metrics.votes_withheld.increment();
            return;
        }
        if message.msg_type() == MessageType::MsgSnapshot {
            self.sleep.follower.process = None;
            envelope.message = Some(message);
            self.on_snapshot_message(context, envelope);
            return;
        }
        assert!(
            self.fresh.is_empty(),
            "region {}: {} proposals have no Ready yet",
            self.region.id,
            self.fresh.len()
        );
        // Note whether the message carries a write. The empty entry that a new leader appends does
        // not count.
        let is_write = (message.entries.last()).is_some_and(|entry| !entry.data.is_empty());
        if let Err(error) = self.raft.step(context.now.monotonic, message) {
            context.metrics.messages_dropped_refused.increment();
            if let Some(reverted) = &context.options.reverted
                && error.shows_lost_entries()
                && !planted!(RevertNotDetected)
            {
                let id = self.region.id;
                reverted.mark(format!(
                    "its replica of region {id} lacks acknowledged entries"
                ));
            }
        }
        let store_id = envelope.from_peer.map_or(0, |from| from.store_id);
        self.watch_sender(
            now,
            sender,
            is_write,
            (store_id, envelope.strata_leader_boot),
        );
        self.note_counts(context.metrics);
    }

    /// Returns whether a message is for this peer and comes from a sender that has not been removed
    /// from the region.
    ///
    /// Also schedules this peer's destruction if the message is addressed to a newer peer on this
    /// store, reports that this peer was removed, or reports that the region was merged away.
    fn is_for_this_peer(&mut self, context: &mut StepContext<'_>, envelope: &RaftMessage) -> bool {
        let Some(to) = envelope
            .to_peer
            .filter(|to| to.store_id == context.store_id)
        else {
            context.metrics.messages_dropped_unknown.increment();
            return false;
        };
        let conf_ver = envelope.region_epoch.unwrap_or_default().conf_ver;
        let newer = to.id > self.peer.id;
        if (envelope.is_tombstone && to.id == self.peer.id) || newer {
            if self.is_replaying() {
                // This peer is still replaying its log, so its membership may be outdated. Drop the
                // message, which the sender will resend.
                context.metrics.messages_dropped_refused.increment();
                return false;
            }
            match envelope.merge_target.is_some() && !newer {
                true => self.on_merged_away(context),
                false => self.on_tombstone(context, conf_ver),
            }
            return false;
        }
        if self.refuse_removed_sender(context, envelope) {
            return false;
        }
        if to.id != self.peer.id || envelope.is_tombstone {
            context.metrics.messages_dropped_unknown.increment();
            return false;
        }
        true
    }

    /// Processes one Ready.
    pub(crate) fn on_ready(&mut self, context: &mut StepContext<'_>) {
        let mut ready = self.raft.ready(context.now.monotonic);
        self.assign_proposal_terms(context, &ready);
        for message in std::mem::take(&mut ready.messages) {
            self.send(context, message);
        }
        let committed = std::mem::take(&mut ready.committed_entries);
        let read_states = std::mem::take(&mut ready.read_states);
        let led_before = self.leads();
        let leader_changed = self.note_state(&ready);
        if ready.snapshot.is_some() {
            self.begin_snapshot(context, ready);
        } else {
            self.add_to_log_batch(context, &mut ready);
            self.raft.advance_append_async(ready);
        }
        // If neither this Ready nor an earlier Ready is waiting for a sync, treat this Ready as
        // persisted immediately.
        self.on_persisted(context, 0);
        self.take_committed(context, committed);
        for state in read_states {
            self.on_read_state(context, &state);
        }
        if leader_changed {
            self.on_leader_change(context, led_before);
        }
    }

    /// Updates the term, commit index and leader from a Ready. Returns whether the leader changed.
    fn note_state(&mut self, ready: &Ready) -> bool {
        let (old_leader, old_term) = (self.leader, self.term);
        if let Some(hard_state) = &ready.hard_state {
            assert!(
                hard_state.term >= self.term,
                "region {}: term went from {} to {}",
                self.region.id,
                self.term,
                hard_state.term
            );
            self.term = hard_state.term;
            self.committed = self.committed.max(hard_state.commit);
        }
        if let Some(soft_state) = &ready.soft_state {
            self.leader = soft_state.leader.unwrap_or(0);
        }
        old_leader != self.leader || (old_term != self.term && self.leader != 0)
    }

    /// Adds the Ready's entries and hard state to the shard's log batch. Also queues the messages
    /// that may be sent only after the batch is synced.
    fn add_to_log_batch(&mut self, context: &mut StepContext<'_>, ready: &mut Ready) {
        let mut messages = std::mem::take(&mut ready.persisted_messages);
        if ready.has_write() {
            let bytes: usize = ready.entries.iter().map(|entry| entry.data.len()).sum();
            context.metrics.log_bytes.add(bytes as u64);
            self.raft.storage_mut().append(
                ready.number,
                &ready.entries,
                ready.hard_state.as_ref(),
                &mut context.out.log,
            );
        }
        let number = ready.number;
        if ready.must_sync {
            context.out.log_sync = true;
            context.out.logged.push((self.region.id, number));
            // Hand the messages to the log writer, which sends them after the sync. This peer keeps
            // only the messages that the log writer cannot send.
            messages = messages
                .into_iter()
                .filter_map(|message| self.send_after_sync(context, message))
                .collect();
        }
        self.await_sync(UnsyncedReady {
            number,
            must_sync: ready.must_sync,
            messages,
        });
    }

    /// Adds a Ready to the queue of unsynced Readys.
    pub(crate) fn await_sync(&mut self, ready: UnsyncedReady) {
        let last = self.unsynced.back().map_or(0, |last| last.number);
        assert!(
            ready.number > last,
            "region {}: ready {} waits for its sync after ready {last}",
            self.region.id,
            ready.number
        );
        self.unsynced.push_back(ready);
    }

    /// Called when all Readys up to `number` have been synced. If the next Readys in the queue need
    /// no sync of their own, they count as synced too.
    pub(crate) fn on_persisted(&mut self, context: &mut StepContext<'_>, number: u64) {
        let mut last_synced = None;
        while let Some(ready) = self
            .unsynced
            .pop_front_if(|ready| ready.number <= number || !ready.must_sync)
        {
            last_synced = Some(ready.number);
            for message in ready.messages {
                self.send(context, message);
            }
        }
        assert!(
            number == 0 || last_synced >= Some(number),
            "region {}: ready {number} is synced, but the last pending ready is {last_synced:?}",
            self.region.id
        );
        if let Some(number) = last_synced {
            let backlog_max = context.options.max_apply_backlog_bytes as u64;
            let pending_max = cache_share(context).min(backlog_max);
            self.raft.storage_mut().on_persisted(number, pending_max);
            self.raft.on_persist_ready(number);
            self.on_install_persisted(context, number);
        }
    }

    /// Returns whether this peer has work to do once its log is synced. A follower has no such work
    /// if two conditions hold: the log writer sends all of the follower's responses, and no
    /// committed entries are waiting to be applied.
    pub(crate) fn waits_for_sync(&self) -> bool {
        let follows = self.raft.soft_state().role == Role::Follower;
        let has_no_messages = self.unsynced.iter().all(|ready| ready.messages.is_empty());
        !follows
            || !has_no_messages
            || self.is_installing()
            || self.raft.has_snapshot()
            || self.raft.hard_state().commit > self.applying.applicable()
    }

    /// Passes committed entries to the apply shard. If the backlog is full, they are dropped from
    /// memory and read back from the log later.
    fn take_committed(&mut self, context: &mut StepContext<'_>, entries: Vec<Entry>) {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return;
        };
        let synced = self.raft.storage().persisted_index();
        assert!(
            last <= synced || planted!(AppliedBeforeOwnSync),
            "region {}: entry {last} is to be applied, synced is {synced}",
            self.region.id
        );
        self.committed = self.committed.max(last);
        self.lag_marks.on_committed(&entries, context.now.monotonic);
        let can_submit = self.applies_at_once(context) && !self.is_installing();
        self.applying
            .on_committed(self.region.id, entries[0].index, last);
        if can_submit {
            self.hand_to_apply(context, entries);
        }
    }

    /// Returns whether the apply backlog has room, and no earlier entry is waiting for it.
    pub(crate) fn applies_at_once(&self, context: &StepContext<'_>) -> bool {
        let spare_bytes = self
            .applying
            .spare_bytes(context.options.max_apply_backlog_bytes);
        spare_bytes.is_some() && !self.applying.has_deferred()
    }

    /// Passes entries to the apply shard, with the proposals that wait for them.
    fn hand_to_apply(&mut self, context: &mut StepContext<'_>, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        self.applying.submit(self.region.id, &entries);
        let ready = self
            .proposals
            .partition_point(|proposal| proposal.id.index <= self.applying.submitted());
        let proposals: Vec<Proposal> = self.proposals.drain(..ready).collect();
        for waiting in proposals.iter().flat_map(|proposal| &proposal.waiting) {
            if let Waiting::Write {
                reply: Some(reply), ..
            } = waiting
            {
                reply
                    .timeline
                    .enter(Stage::ApplyQueue, context.now.monotonic);
            }
        }
        context.out.apply.push(ApplyTask::Entries(EntriesTask {
            region_id: self.region.id,
            entries,
            proposals,
            committed: context.now.monotonic,
        }));
    }

    /// Resumes applying the entries that [`Peer::take_committed`] deferred. Reads as many of them
    /// back from the log as fit in the apply backlog.
    pub(crate) fn resume_apply(&mut self, context: &mut StepContext<'_>) {
        while self.applying.has_deferred()
            && !self.is_installing()
            && !self.is_halted()
            && let Some(available) = self
                .applying
                .spare_bytes(context.options.max_apply_backlog_bytes)
        {
            let range = (
                self.applying.submitted() + 1,
                self.applying.applicable() + 1,
            );
            let storage = self.raft.storage();
            // Fetch only as many bytes as fit in the backlog. Any excess entries would be dropped
            // and would have to be read again.
            if !storage.request_fetch(self.peer.id, range.0, available as u64) {
                return;
            }
            let entries = storage
                .entries(range.0, range.1, MAX_COMMITTED_BYTES_PER_READY)
                .unwrap_or_else(|error| {
                    panic!("region {}: cannot read {range:?}: {error}", self.region.id)
                });
            self.hand_to_apply(context, entries);
        }
    }

    /// Handles entries that were read from the log, either to be sent to a follower or to be
    /// applied by [`Peer::resume_apply`].
    pub(crate) fn on_log_fetched(&mut self, context: &mut StepContext<'_>, log: FetchedLog) {
        let fetch = log.fetch;
        if fetch.peer_id != self.peer.id {
            // The peer that requested these entries has since been destroyed.
            return;
        }
        context.metrics.log_fetches_total.increment();
        if let Err(error) = self.raft.storage_mut().on_fetched(log) {
            panic!("region {}: cannot read {fetch:?}: {error}", self.region.id);
        }
        self.raft.on_entries_fetched(fetch.reader);
        self.resume_apply(context);
    }

    /// Handles entries that have been applied and written to the data engine.
    pub(crate) fn on_applied(&mut self, context: &mut StepContext<'_>, applied: Applied) {
        assert!(
            applied.state.applied_index >= self.apply_state.applied_index,
            "region {}: applied went from {} to {}",
            self.region.id,
            self.apply_state.applied_index,
            applied.state.applied_index
        );
        self.applying.on_applied(
            self.region.id,
            applied.state.applied_index,
            applied.entry_bytes,
        );
        self.size
            .on_written(applied.entry_bytes, applied.has_deleted);
        let now = context.now.monotonic;
        self.writes.on_applied(applied.state.applied_index, now);
        let begun = applied.changes.contains(&RegionChange::InstallBegun);
        self.admin.release_writes(Some(applied.state.applied_index));
        for change in applied.changes {
            self.on_region_change(context, change);
        }
        if self.is_halted() {
            self.applying.on_halted(applied.state.applied_index);
        }
        if self.is_installing() {
            // Keep publishing the old state until the install finishes. The Raft core does not need
            // to know about entries before the snapshot.
            if !begun {
                self.apply_state = applied.state;
            }
            return;
        }
        self.apply_state = applied.state;
        let storage = self.raft.storage_mut();
        storage.set_apply_state(self.apply_state);
        storage.evict_applied(cache_share(context));
        self.raft.advance_apply_to(self.apply_state.applied_index);
        self.ask_log_gc(context);
        self.resume_apply(context);
        self.serve_reads_up_to_applied(context);
    }

    /// Records the term of each proposal that was made since the last Ready. The term is read from
    /// the proposal's entry in `ready`, because `self.term` has not been updated from this Ready
    /// yet.
    fn assign_proposal_terms(&mut self, context: &mut StepContext<'_>, ready: &Ready) {
        for fresh in std::mem::take(&mut self.fresh) {
            let entry = ready
                .entries
                .first()
                .and_then(|first| fresh.index.checked_sub(first.index))
                .and_then(|at| ready.entries.get(at as usize))
                .unwrap_or_else(|| {
                    panic!(
                        "region {}: proposal {} is not in its Ready",
                        self.region.id, fresh.index
                    )
                });
            let id = EntryId::of(entry);
            self.drop_overwritten(context, id);
            self.proposals.push_back(Proposal {
                id,
                waiting: fresh.waiting,
            });
        }
    }
}
