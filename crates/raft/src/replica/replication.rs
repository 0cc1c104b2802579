//! Log replication: the leader's appends, the followers' responses, and advancing the commit index.
//!
//! * Propose: the entry is appended to the leader's log (`Replica::propose`). Nothing is sent yet.
//! * Ready: `send_appends` sends each follower the entries from its next index, in messages of
//!   limited size that also carry the commit index. If there are no entries to send, the leader
//!   sends a new commit index in an empty append. With `lazy_commit`, it waits for the next append
//!   or heartbeat instead.
//! * Response: an acknowledgement advances `matched`, and may advance the commit index. The new
//!   commit index must be at an entry of the leader's term (section 5.4.2, figure 8). A rejection
//!   gives the index and term at which the logs may match, so that one round trip skips a whole
//!   term.

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::error::Error;
use crate::log::AppendRefusal;
use crate::progress::{Progress, ProgressState};
use crate::storage::{Storage, StorageError};
use crate::types::{EntryId, Index, PeerId, entry_bytes};

impl<S: Storage> Replica<S> {
    /// Returns whether any follower needs an append.
    pub fn has_appends(&self) -> bool {
        self.is_leader()
            && self
                .tracker
                .all_progress()
                .any(|(id, progress)| id != self.id && self.is_due(progress))
    }

    fn is_due(&self, progress: &Progress) -> bool {
        let pending = progress.next <= self.log.last_index()
            || progress.resend
            || (progress.state == ProgressState::Replicate
                && progress.sent_commit < self.log.commit_to_send()
                && self.commit_is_due(progress));
        let may_ask = progress.resend && progress.state != ProgressState::Snapshot;
        pending && (!progress.is_paused() || may_ask) && !progress.fetching
    }

    /// Returns whether a new commit index must be sent to this follower now, instead of with the
    /// next append or heartbeat.
    fn commit_is_due(&self, progress: &Progress) -> bool {
        !self.config.lazy_commit
            || progress.needs_commit
            || self.transferee.is_some()
            || self.has_pending_change()
    }

    /// Builds appends for all followers that need them.
    pub fn send_appends(&mut self) {
        if !self.is_leader() {
            return;
        }
        let mut at = None;
        while let Some(to) = self.tracker.next_tracked(at) {
            at = Some(to);
            while to != self.id && self.send_append(to) {}
        }
    }

    /// Sends one append, or a snapshot if the entries are compacted. Returns whether it sent an
    /// append.
    fn send_append(&mut self, to: PeerId) -> bool {
        let Some(progress) = self.tracker.progress(to) else {
            return false;
        };
        if !self.is_due(progress) {
            return false;
        }
        // The unacknowledged appends may merely be slow, because heartbeats can overtake them. An
        // empty append finds out whether they were lost, without adding to the backlog.
        let (next, is_paused) = (progress.next, progress.is_paused());
        let window = match progress.state {
            ProgressState::Replicate => progress.inflights.available(),
            ProgressState::Probe | ProgressState::Snapshot => 1,
        };
        if !is_paused && !self.log.prefetch(to, next, window) {
            self.set_fetching(to, true);
            return false;
        }
        let end = if is_paused {
            next
        } else {
            self.log.last_index() + 1
        };
        let limit = self.config.max_bytes_per_message;
        let entries = self.log.entries(next, end.max(next), limit);
        let (term, entries) = match (self.log.term(next - 1), entries) {
            (Ok(term), Ok(entries)) => (term, entries),
            (Err(StorageError::Compacted), _) | (_, Err(StorageError::Compacted)) => {
                self.send_snapshot(to);
                return false;
            }
            _ => {
                self.retry_after_heartbeat(to);
                return false;
            }
        };
        let mut message = self.message(to, MessageType::MsgAppend);
        message.index = next - 1;
        message.log_term = term;
        message.commit = self.log.commit_to_send();
        let last = entries.last().map(|entry| entry.index);
        let is_old = last.is_some_and(|last| last <= self.log.committed());
        let window = match is_old {
            true => self.catch_up_window(entries.iter().map(entry_bytes).sum()),
            false => self.config.max_inflight_messages,
        };
        message.entries = entries;
        let commit = message.commit;
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.paused = false;
            progress.on_sent(last, commit);
            if last.is_some() {
                progress.inflights.set_limit(window);
            }
        }
        self.send(message);
        true
    }

    /// Returns how many appends may be in flight to a lagging follower. `bytes` is the size of the
    /// committed entries in the last append to that follower.
    ///
    /// Appends to a lagging follower may be large, and a full window of them could overflow the
    /// driver's queues. The window is therefore limited to about `max_uncommitted_bytes`. This
    /// limit does not make the follower fall further behind, because the same limit applies to the
    /// entries in flight to the up-to-date followers.
    fn catch_up_window(&self, bytes: u64) -> usize {
        let appends = self.config.max_uncommitted_bytes / bytes.max(1);
        appends.clamp(1, self.config.max_inflight_messages as u64) as usize
    }

    /// Suspends the appends to a follower while the entries that it needs are read from disk, or
    /// resumes the appends afterwards.
    pub fn set_fetching(&mut self, to: PeerId, fetching: bool) {
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.fetching = fetching;
        }
    }

    /// Pauses replication to a follower until its next heartbeat response. Called when the leader
    /// cannot currently read the entries or the snapshot that the follower needs.
    pub(super) fn retry_after_heartbeat(&mut self, to: PeerId) {
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.become_probe();
            progress.paused = true;
        }
    }

    /// Handles an append from the leader.
    pub(super) fn on_append(&mut self, message: &mut Message) -> Result<(), Error> {
        self.follow(message);
        let prev = EntryId {
            term: message.log_term,
            index: message.index,
        };
        let mut response = self.message(message.from, MessageType::MsgAppendResponse);
        if prev.index < self.log.committed() {
            // The append is stale. Respond that the logs already match up to the commit index.
            response.index = self.log.committed();
            self.send_after_sync(response);
            return Ok(());
        }
        let (from, commit) = (message.from, message.commit);
        match self
            .log
            .append_from_leader(prev, std::mem::take(&mut message.entries))
        {
            Ok(last_new) => {
                let last = self.log.last_index();
                assert!(
                    last_new <= last,
                    "acknowledging entry {last_new}, but the log ends at {last}"
                );
                self.log.commit_to(commit.min(last_new));
                response.index = last_new;
            }
            Err(AppendRefusal::PrevMismatch) => {
                let from = prev.index.min(self.log.last_index());
                let (hint, term) = self.log.find_conflict_by_term(from, prev.term);
                response.index = prev.index;
                response.reject = true;
                response.reject_hint = hint;
                response.log_term = term.unwrap_or(0);
            }
            Err(AppendRefusal::ConflictWithCommitted) => {
                let reason = "entries that conflict with committed ones";
                return Err(Error::Malformed { from, reason });
            }
        }
        self.send_after_sync(response);
        Ok(())
    }

    /// Handles a follower's response to an append or a snapshot.
    pub(super) fn on_append_response(&mut self, message: &Message) -> Result<(), Error> {
        if !self.is_leader() {
            return Ok(());
        }
        if !message.reject && message.index > self.log.last_index() {
            return Err(self.malformed(message, "entries that the leader does not have"));
        }
        if message.reject {
            self.on_append_rejected(message);
        } else {
            self.on_append_accepted(message);
        }
        Ok(())
    }

    fn on_append_rejected(&mut self, message: &Message) {
        let hint = if message.log_term > 0 {
            // The rejection hint and `log_term` are the index and term of an entry in the
            // follower's log. Skip the leader's entries whose term is above `log_term`, because
            // they cannot match the follower's log.
            self.log
                .find_conflict_by_term(message.reject_hint, message.log_term)
                .0
        } else {
            message.reject_hint
        };
        let Some(progress) = self.tracker.progress_mut(message.from) else {
            return;
        };
        progress.recent_active = true;
        if progress.maybe_decrease(message.index, hint)
            && progress.state == ProgressState::Replicate
        {
            progress.become_probe();
        }
    }

    fn on_append_accepted(&mut self, message: &Message) {
        let (first_index, last) = (self.log.first_index(), self.log.last_index());
        let Some(progress) = self.tracker.progress_mut(message.from) else {
            return;
        };
        progress.recent_active = true;
        let advanced = progress.maybe_update(message.index);
        assert!(
            progress.matched <= last,
            "a follower matches up to {}, but the leader's log ends at {last}",
            progress.matched
        );
        match progress.state {
            ProgressState::Probe if advanced || progress.matched == message.index => {
                progress.become_replicate();
            }
            ProgressState::Probe => {}
            ProgressState::Replicate => progress.inflights.free_to(message.index),
            ProgressState::Snapshot => {
                // Resume replication if the follower's log has reached the index of the pending
                // snapshot. Also resume if the leader still has all entries that the follower
                // lacks, for example because the follower has installed an earlier snapshot.
                let reached = progress.matched >= progress.pending_snapshot;
                if advanced && (reached || progress.matched + 1 >= first_index) {
                    progress.become_replicate();
                }
            }
        }
        if advanced {
            self.maybe_commit();
            self.maybe_finish_transfer(message.from);
        }
    }

    /// Advances the commit index to the last entry that a quorum has replicated, provided that this
    /// entry is from the current term.
    pub(super) fn maybe_commit(&mut self) {
        if planted!(OwnLogCountedBeforeSync) {
            // The planted fault counts the leader's own entries before they are synced.
            let last = self.log.last_index();
            if let Some(own) = self.tracker.progress_mut(self.id) {
                own.maybe_update(last);
            }
        }
        let index: Index = self.tracker.committed_index().min(self.log.last_index());
        // Only entries of the current term are committed by counting replicas (5.4.2). The planted
        // fault skips that check.
        let before = self.log.committed();
        let moved = index > before
            && (self.log.term(index) == Ok(self.term) || planted!(OldTermCommittedByCounting))
            && self.log.commit_to(index);
        assert!(
            !moved
                || (self.is_leader() && index >= self.term_start)
                || planted!(OldTermCommittedByCounting),
            "a {:?} whose term starts at {} committed entry {index} by counting",
            self.role,
            self.term_start
        );
        // Scan the newly committed entries only if they may contain a membership change or an entry
        // from `propose_change`. In a leader's log, all such entries are at or before
        // `pending_conf_index`.
        if moved && self.pending_conf_index > before {
            self.log.withhold_changes(before);
        }
    }
}
