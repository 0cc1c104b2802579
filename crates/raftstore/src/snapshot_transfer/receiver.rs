//! The receiving side of one stream.
//!
//! 1. `Waiting`: the receiver waits for the offer. The offer must be a snapshot message from the
//!    sending store to this store. It must also have valid metadata and pass the caller's `check`.
//! 2. `Receiving`: each chunk is verified and appended. All files are synced periodically.
//! 3. `Over`: the snapshot is complete, or a frame was refused.
//!
//! Invariant: once a stream has ended, its received bytes are synced, and the next stream may use
//! the files.

use std::time::Duration;

use strata_proto::eraftpb::MessageType;
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{
    SnapshotDone, SnapshotFrame, SnapshotMeta, SnapshotReply, SnapshotTaken, snapshot_frame::Frame,
    snapshot_reply::Reply,
};
use strata_storage::snapshot::{
    FileStore, MetaError, Offered, Receiver, SnapshotError, SnapshotManager, from_raft,
};

use super::{TransferOptions, refusal};

/// The result of handling a frame.
#[derive(Debug)]
pub enum Received {
    /// Send the reply, and wait for more frames.
    Reply(SnapshotReply),
    /// The snapshot is complete and synced. Deliver the message to the region's shard, then send
    /// the reply and close the stream.
    Complete {
        /// The offer's Raft message, whose data is the snapshot's metadata.
        message: Box<RaftMessage>,
        /// Reply for the sender.
        reply: SnapshotReply,
    },
    /// The stream ends without a snapshot. Send the reply and close the stream. If the error is
    /// fatal, also stop the process. If this store no longer needs the snapshot, the reply is
    /// `Done` rather than a refusal.
    Refused {
        /// The reason for the refusal.
        error: SnapshotError,
        /// Reply for the sender.
        reply: SnapshotReply,
    },
}

enum Phase<F: FileStore> {
    Waiting,
    Receiving {
        receiver: Receiver<F>,
        message: Box<RaftMessage>,
    },
    Over,
}

/// Receives one snapshot over one stream.
pub struct SnapshotReceiver<F: FileStore> {
    manager: SnapshotManager<F>,
    from_store_id: u64,
    local_store_id: u64,
    stall_time: Duration,
    phase: Phase<F>,
    last_activity: Duration,
}

impl<F: FileStore> SnapshotReceiver<F> {
    /// Creates a receiver for a stream from another store, opened at `now`.
    #[must_use]
    pub fn new(
        manager: SnapshotManager<F>,
        from_store_id: u64,
        local_store_id: u64,
        options: &TransferOptions,
        now: Duration,
    ) -> Self {
        SnapshotReceiver {
            manager,
            from_store_id,
            local_store_id,
            stall_time: options.stall_time,
            phase: Phase::Waiting,
            last_activity: now,
        }
    }

    /// Handles one frame. `check` is called once, with the offer's metadata and message, and
    /// decides whether this store needs the snapshot.
    pub fn handle(
        &mut self,
        now: Duration,
        frame: SnapshotFrame,
        check: impl FnOnce(&SnapshotMeta, &RaftMessage) -> Result<(), SnapshotError>,
    ) -> Received {
        self.last_activity = self.last_activity.max(now);
        let done = match (frame.frame, &mut self.phase) {
            (Some(Frame::Offer(offer)), Phase::Waiting) => {
                self.on_offer(offer.message.unwrap_or_default(), check)
            }
            (Some(Frame::Chunk(chunk)), Phase::Receiving { receiver, .. }) => {
                receiver.accept(&chunk).map(|()| {
                    Received::Reply(reply(Reply::Taken(SnapshotTaken {
                        id: chunk.id,
                        held_bytes: receiver.held_bytes(),
                    })))
                })
            }
            (Some(Frame::End(end)), Phase::Receiving { .. }) => self.on_end(end.id),
            (frame, phase) => Err(SnapshotError::UnexpectedFrame {
                expected: phase.expects(),
                found: name_of(frame.as_ref()),
            }),
        };
        done.unwrap_or_else(|error| self.refuse(error))
    }

    /// Ends the stream if the sender has been silent for too long, and otherwise returns `None`.
    pub fn check_stall(&mut self, now: Duration) -> Option<Received> {
        let silent = now.saturating_sub(self.last_activity);
        if matches!(self.phase, Phase::Over) || silent < self.stall_time {
            return None;
        }
        let silent_ms = silent.as_millis() as u64;
        Some(self.refuse(SnapshotError::Stalled { silent_ms }))
    }

    /// Returns the time at which [`SnapshotReceiver::check_stall`] will end the stream, unless a
    /// frame arrives first.
    #[must_use]
    pub fn stalls_at(&self) -> Duration {
        self.last_activity + self.stall_time
    }

    /// Closes a broken or abandoned stream. Syncs the received bytes, so that the next stream
    /// resumes after them, and releases the files.
    ///
    /// # Errors
    /// `SyncFailed` is fatal. After any other error, the next stream resumes at an earlier offset.
    pub fn close(&mut self) -> Result<(), SnapshotError> {
        match std::mem::replace(&mut self.phase, Phase::Over) {
            Phase::Receiving { mut receiver, .. } => receiver.sync(),
            Phase::Waiting | Phase::Over => Ok(()),
        }
    }

    /// Returns the snapshot's received bytes and total bytes, or `None` if no snapshot is being
    /// received.
    #[must_use]
    pub fn progress(&self) -> Option<(u64, u64)> {
        match &self.phase {
            Phase::Receiving { receiver, .. } => Some((
                receiver.held_bytes(),
                strata_storage::snapshot::total_bytes(receiver.meta()),
            )),
            Phase::Waiting | Phase::Over => None,
        }
    }

    fn on_offer(
        &mut self,
        message: RaftMessage,
        check: impl FnOnce(&SnapshotMeta, &RaftMessage) -> Result<(), SnapshotError>,
    ) -> Result<Received, SnapshotError> {
        let meta = self.validate_offer(&message)?;
        match check(&meta, &message) {
            Err(error @ SnapshotError::Stale { .. }) => return Ok(self.not_needed(error, meta.id)),
            checked => checked?,
        }
        let message = Box::new(message);
        match self.manager.receive(&meta)? {
            Offered::Complete(_) => Ok(self.complete(message, meta.id)),
            Offered::Receive(receiver) => {
                let progress = receiver.progress();
                self.phase = Phase::Receiving { receiver, message };
                Ok(Received::Reply(reply(Reply::Progress(progress))))
            }
        }
    }

    /// Validates an offer and returns its metadata.
    fn validate_offer(&self, message: &RaftMessage) -> Result<SnapshotMeta, SnapshotError> {
        let on = |peer: &Option<Peer>, store| peer.is_some_and(|peer| peer.store_id == store);
        let elsewhere = SnapshotError::Misaddressed {
            region_id: message.region_id,
            from: self.from_store_id,
            to: self.local_store_id,
        };
        let raft = message
            .message
            .as_ref()
            .filter(|raft| raft.msg_type() == MessageType::MsgSnapshot);
        let snapshot = raft.and_then(|raft| raft.snapshot.as_ref());
        let fits =
            on(&message.from_peer, self.from_store_id) && on(&message.to_peer, self.local_store_id);
        let Some(snapshot) = snapshot.filter(|_| fits) else {
            return Err(elsewhere);
        };
        let meta = from_raft(snapshot, F::FORM)?;
        let described = meta.region.as_ref().map(|region| region.id);
        if described != Some(message.region_id) {
            return Err(MetaError::Message.into());
        }
        Ok(meta)
    }

    fn on_end(&mut self, id: u64) -> Result<Received, SnapshotError> {
        match std::mem::replace(&mut self.phase, Phase::Over) {
            Phase::Receiving { receiver, message } if receiver.meta().id == id => {
                receiver.finish()?;
                Ok(self.complete(message, id))
            }
            Phase::Receiving { receiver, message } => {
                let expected = receiver.meta().id;
                self.phase = Phase::Receiving { receiver, message };
                Err(SnapshotError::ForeignId {
                    expected,
                    found: id,
                })
            }
            Phase::Waiting | Phase::Over => {
                unreachable!("an end is handled only while receiving")
            }
        }
    }

    fn complete(&mut self, message: Box<RaftMessage>, id: u64) -> Received {
        self.phase = Phase::Over;
        Received::Complete {
            message,
            reply: reply(Reply::Done(SnapshotDone { id })),
        }
    }

    /// Ends the stream for a snapshot whose entries this store has already applied. The reply is
    /// `Done`, which makes the leader probe for the next entry. If the reply were a refusal, the
    /// leader would not know that this store has caught up, and would repeat the offer forever.
    fn not_needed(&mut self, error: SnapshotError, id: u64) -> Received {
        self.phase = Phase::Over;
        Received::Refused {
            error,
            reply: reply(Reply::Done(SnapshotDone { id })),
        }
    }

    fn refuse(&mut self, error: SnapshotError) -> Received {
        // A failed sync is fatal, so it takes precedence over the original error.
        let error = match self.close() {
            Err(failed) if failed.is_fatal() => failed,
            Ok(()) | Err(_) => error,
        };
        Received::Refused {
            reply: refusal(&error),
            error,
        }
    }
}

impl<F: FileStore> Phase<F> {
    fn expects(&self) -> &'static str {
        match self {
            Phase::Waiting => "an offer",
            Phase::Receiving { .. } => "a chunk or an end",
            Phase::Over => "nothing",
        }
    }
}

fn reply(reply: Reply) -> SnapshotReply {
    SnapshotReply { reply: Some(reply) }
}

fn name_of(frame: Option<&Frame>) -> &'static str {
    match frame {
        None => "an empty frame",
        Some(Frame::Hello(_)) => "a hello",
        Some(Frame::Offer(_)) => "an offer",
        Some(Frame::Chunk(_)) => "a chunk",
        Some(Frame::End(_)) => "an end",
    }
}
