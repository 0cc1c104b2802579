//! Linearizable reads that bypass the log (ReadIndex; thesis, 6.4).
//!
//! * Request: the leader records its commit index. A follower forwards the request.
//! * Confirm: the leader sends a heartbeat round and waits for a quorum to acknowledge it. This
//!   proves that no newer leader had committed anything when the request arrived. One round serves
//!   all requests since the last Ready.
//! * Respond: the index is returned as a local read state, or sent to the follower that asked.
//!
//! A leader that has committed nothing in its term does not know the commit index yet, and refuses
//! reads (section 8). A leader that steps down drops its pending reads.

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::eraftpb::{Message, MessageType};

use super::Replica;
use crate::error::Error;
use crate::storage::Storage;
use crate::types::{Index, PeerId};

impl<S: Storage> Replica<S> {
    /// Requests a read index for a local read.
    pub fn read_index(&mut self, context: Bytes) -> Result<(), Error> {
        if self.is_leader() {
            return self.enqueue_read(None, context);
        }
        let Some(leader) = self.leader else {
            return Err(Error::NotLeader { leader: None });
        };
        assert_ne!(
            leader, self.id,
            "a {:?} forwards a read to itself",
            self.role
        );
        let mut message = self.message(leader, MessageType::MsgReadIndex);
        message.context = context;
        self.send(message);
        Ok(())
    }

    fn enqueue_read(&mut self, from: Option<PeerId>, context: Bytes) -> Result<(), Error> {
        let index = self.log.committed();
        // The commit index may be stale until an entry of this term commits. The planted fault
        // accepts the read anyway.
        if index < self.term_start && !planted!(ReadIndexBeforeOwnTerm) {
            return Err(Error::ReadNotReady { term: self.term });
        }
        if !self.reads.push(from, context, index) {
            return Err(Error::TooManyReads);
        }
        Ok(())
    }

    /// Returns whether reads are waiting for a new heartbeat round.
    pub fn needs_round(&self) -> bool {
        self.is_leader() && self.reads.needs_round()
    }

    /// Sends a heartbeat round if pending reads need one.
    pub fn send_read_round(&mut self) {
        if self.needs_round() {
            self.send_round();
        }
    }

    /// Handles a read that a follower forwarded. If the read cannot be served, no response is sent.
    /// The caller that requested the read on the follower must then retry.
    pub(super) fn on_read_request(&mut self, message: &mut Message) {
        if self.is_leader() {
            let _ = self.enqueue_read(Some(message.from), std::mem::take(&mut message.context));
        }
    }

    /// Handles the leader's response to a forwarded read.
    pub(super) fn on_read_response(&mut self, message: &mut Message) {
        if !self.is_leader() && self.leader == Some(message.from) {
            self.complete_local_read(message.index, std::mem::take(&mut message.context));
        }
    }

    /// Completes a confirmed read, either locally or by responding to the follower that forwarded
    /// it.
    pub(super) fn complete_read(&mut self, from: Option<PeerId>, context: Bytes, index: Index) {
        assert!(
            self.is_leader() && index <= self.log.committed(),
            "a {:?} with commit index {} confirms a read at {index}",
            self.role,
            self.log.committed()
        );
        assert!(
            index >= self.term_start || planted!(ReadIndexBeforeOwnTerm),
            "a read at {index} is confirmed in a term that starts at {}",
            self.term_start
        );
        let Some(to) = from else {
            return self.complete_local_read(index, context);
        };
        let mut message = self.message(to, MessageType::MsgReadIndexResp);
        message.index = index;
        message.context = context;
        self.send(message);
        // If the follower has not been sent a commit index that covers the read index, send it the
        // commit index promptly. The follower cannot serve the read until it knows that the read
        // index is committed.
        if let Some(progress) = self.tracker.progress_mut(to) {
            progress.needs_commit = progress.sent_commit < index;
        }
    }
}
