//! Sends and restores snapshots. A follower needs a snapshot when the leader has compacted the
//! entries that the follower lacks (section 7).
//!
//! * Send: the leader requests a snapshot from its storage. If it is still being generated, the
//!   leader retries after the follower's next heartbeat response. While a snapshot is in flight,
//!   that follower gets no appends.
//! * Report: the driver reports the outcome of the transfer, and the leader probes again.
//! * Restore: the follower replaces its log and membership with the snapshot's. It skips this step
//!   if it has already committed the snapshot's index, or if its log contains the snapshot's last
//!   entry.

use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::conf_change::Membership;
use crate::error::Error;
use crate::log::snapshot_id;
use crate::progress::ProgressState;
use crate::storage::Storage;
use crate::types::{PeerId, SnapshotStatus};

impl<S: Storage> Replica<S> {
    /// Sends a snapshot to a follower whose next entry is compacted.
    pub(super) fn send_snapshot(&mut self, to: PeerId) {
        let active = self.tracker.progress(to).is_some_and(|p| p.recent_active);
        // Request a snapshot that covers all compacted entries. If the snapshot were older, the
        // follower would still lack some compacted entries, and would need a second snapshot.
        let useful = self.log.first_index() - 1;
        let snapshot = match active {
            true => self.log.storage().snapshot(useful, to).ok(),
            false => None,
        };
        let id = snapshot.as_ref().map(snapshot_id).unwrap_or_default();
        let (Some(snapshot), true) = (snapshot, id.index >= useful.max(1)) else {
            return self.retry_after_heartbeat(to);
        };
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.become_snapshot(id.index);
        }
        let mut message = self.message(to, MessageType::MsgSnapshot);
        message.snapshot = Some(Box::new(snapshot));
        self.send(message);
    }

    /// Handles the driver's report on the outcome of a snapshot transfer.
    pub fn report_snapshot(&mut self, id: PeerId, status: SnapshotStatus) {
        let Some(progress) = self.tracker.progress_mut(id) else {
            return;
        };
        if progress.state != ProgressState::Snapshot {
            return;
        }
        if status == SnapshotStatus::Failure {
            progress.snapshot_failed();
        }
        progress.become_probe();
        // Pause until the follower responds to the snapshot or to the next heartbeat.
        progress.paused = true;
    }

    /// Handles the driver's report of an undelivered message. Pipelined appends are assumed lost.
    pub fn report_unreachable(&mut self, id: PeerId) {
        if let Some(progress) = self.tracker.progress_mut(id)
            && progress.state == ProgressState::Replicate
            && id != self.id
        {
            progress.become_probe();
        }
    }

    /// Handles a snapshot from the leader.
    pub(super) fn on_snapshot(&mut self, message: &mut Message) -> Result<(), Error> {
        self.follow(message);
        let mut response = self.message(message.from, MessageType::MsgAppendResponse);
        self.restore(message)?;
        response.index = self.log.committed();
        self.send_after_sync(response);
        Ok(())
    }

    fn restore(&mut self, message: &mut Message) -> Result<(), Error> {
        let from = message.from;
        let reason = "snapshot without a valid membership";
        let Some(snapshot) = message.snapshot.take() else {
            return Err(Error::Malformed { from, reason });
        };
        let id = snapshot_id(&snapshot);
        let stale = id.index <= self.log.committed();
        // Committed entries are never replaced. The planted fault restores a stale snapshot anyway.
        if stale && !planted!(StaleSnapshotApplied) {
            return Ok(());
        }
        if !stale && self.log.matches(id) {
            // The log already has all entries that the snapshot covers, so keep the whole log,
            // including any later entries, and only advance the commit index.
            self.log.commit_to(id.index);
            return Ok(());
        }
        let meta = snapshot.metadata.clone().unwrap_or_default();
        let membership = Membership::from_conf_state(&meta.conf_state.unwrap_or_default());
        // Do not require the snapshot's membership to include this replica, because the snapshot
        // may have been taken before this replica was added. In that case, the replica cannot
        // campaign until it has applied the later entry that adds it.
        let known = |membership: &Membership| !membership.voters.incoming.is_empty();
        let Some(membership) = membership.ok().filter(known) else {
            return Err(Error::Malformed { from, reason });
        };
        self.log.restore(*snapshot);
        // The planted fault keeps the old membership instead of adopting the snapshot's.
        if !planted!(ConfStateIgnored) {
            self.tracker.set_membership(membership, None);
        }
        Ok(())
    }
}
