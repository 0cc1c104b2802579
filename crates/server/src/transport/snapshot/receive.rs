//! Receives one snapshot stream.

use std::sync::Arc;
use std::time::Duration;

use slog::{info, warn};
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{SnapshotFrame, SnapshotMeta, SnapshotReply};
use strata_raftstore::{Received, SnapshotGrant, SnapshotReceiver};
use strata_storage::snapshot::{FileStore, SnapshotError, total_bytes};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout};
use tokio_stream::StreamExt;

use super::{Attached, InFlight, ReplySender, SnapshotFrames, SnapshotLink};

/// A stream's receive slot, which is released on drop.
struct Slot<F: FileStore> {
    link: Arc<SnapshotLink<F>>,
    number: u64,
}

impl<F: FileStore> Drop for Slot<F> {
    fn drop(&mut self) {
        let mut slots = self.link.slots.lock();
        slots.slots.leave(self.number);
        slots.ends.remove(&self.number);
    }
}

/// An incoming snapshot stream and its `SnapshotReceiver`.
struct Incoming<F: FileStore> {
    link: Arc<SnapshotLink<F>>,
    attached: Attached,
    from_store_id: u64,
    /// Notified when a later stream replaces this one.
    end: Arc<Notify>,
    receiver: SnapshotReceiver<F>,
    /// Set once the offer has been accepted.
    accepted: Option<Accepted<F>>,
}

/// The state of a transfer whose offer was accepted.
struct Accepted<F: FileStore> {
    _slot: Slot<F>,
    grant: SnapshotGrant,
    in_flight: InFlight,
    region_id: u64,
    at: Duration,
    total_bytes: u64,
}

/// Runs until the stream ends. Dropping `replies` then closes the response stream.
pub(super) async fn run<F: FileStore>(
    link: &Arc<SnapshotLink<F>>,
    from_store_id: u64,
    mut frames: SnapshotFrames,
    replies: ReplySender,
) {
    let Some(attached) = link.attached().await else {
        return;
    };
    let mut stopping = attached.stopping.clone();
    let end = Arc::new(Notify::new());
    let mut incoming = Incoming {
        receiver: SnapshotReceiver::new(
            link.manager.clone(),
            from_store_id,
            link.connections.cluster.store_id,
            &link.options,
            link.now(),
        ),
        link: link.clone(),
        attached,
        from_store_id,
        end: end.clone(),
        accepted: None,
    };
    let ends = loop {
        let stalls_at = link.instant(incoming.receiver.stalls_at());
        let frame = tokio::select! {
            frame = frames.next() => match frame {
                Some(Ok(frame)) => Some(frame),
                Some(Err(status)) => break status.message().to_owned(),
                None => break "the sender closed the stream".to_owned(),
            },
            () = sleep_until(stalls_at) => None,
            () = replies.closed() => break "the sender disconnected".to_owned(),
            () = end.notified() => break "superseded by a newer stream".to_owned(),
            _ = stopping.wait_for(|stops| *stops) => break "the node is stopping".to_owned(),
        };
        let (back, received) = link.blocking(move || incoming.step(frame)).await;
        incoming = back;
        let Some(received) = received else {
            continue;
        };
        match incoming.settle(received) {
            Settled::Continue(reply) => {
                if !send_reply(link, &replies, reply).await {
                    break "the sender is not reading responses".to_owned();
                }
            }
            Settled::Finished(reply) => {
                send_reply(link, &replies, reply).await;
                return;
            }
        }
    };
    incoming.close(&ends).await;
}

/// Sends a reply. Returns false if the sender disconnected or did not read it in time.
async fn send_reply<F: FileStore>(
    link: &SnapshotLink<F>,
    replies: &ReplySender,
    reply: SnapshotReply,
) -> bool {
    let sent = timeout(link.options.stall_time, replies.send(Ok(reply))).await;
    matches!(sent, Ok(Ok(())))
}

enum Settled {
    Continue(SnapshotReply),
    Finished(SnapshotReply),
}

impl<F: FileStore> Incoming<F> {
    /// Handles a frame, or checks for a stall if `frame` is `None`. Blocks while files are written.
    fn step(mut self, frame: Option<SnapshotFrame>) -> (Self, Option<Received>) {
        let now = self.link.now();
        let Some(frame) = frame else {
            let received = self.receiver.check_stall(now);
            return (self, received);
        };
        let mut accepted = None;
        let received = {
            let (link, attached) = (&self.link, &self.attached);
            let (from_store_id, end) = (self.from_store_id, &self.end);
            let check = |meta: &SnapshotMeta, message: &RaftMessage| {
                let to_peer = message.to_peer.unwrap_or_default();
                let grant = attached.store.check_snapshot(meta, &to_peer)?;
                let slot = enter(link, from_store_id, end, message)?;
                let (region_id, total_bytes) = (message.region_id, total_bytes(meta));
                accepted = Some(Accepted {
                    in_flight: link
                        .counts
                        .begin(region_id, false, from_store_id, total_bytes),
                    _slot: slot,
                    grant,
                    region_id,
                    at: now,
                    total_bytes,
                });
                info!(link.logger, "received a snapshot offer"; "region" => region_id,
                    "from_store" => from_store_id, "bytes" => total_bytes,
                    "index" => meta.index);
                Ok(())
            };
            self.receiver.handle(now, frame, check)
        };
        if accepted.is_some() {
            self.accepted = accepted;
        }
        if let (Some((held, _)), Some(accepted)) = (self.receiver.progress(), &self.accepted) {
            accepted.in_flight.set_held(held);
        }
        (self, Some(received))
    }

    /// Acts on the result of handling a frame.
    fn settle(&mut self, received: Received) -> Settled {
        let link = &self.link;
        match received {
            Received::Reply(reply) => Settled::Continue(reply),
            Received::Complete { message, reply } => {
                if let Some(accepted) = self.accepted.take() {
                    accepted.in_flight.on_complete();
                    accepted.grant.complete();
                    let seconds = (link.now() - accepted.at).as_secs_f64();
                    info!(link.logger, "received a snapshot"; "region" => accepted.region_id,
                        "from_store" => self.from_store_id, "bytes" => accepted.total_bytes,
                        "seconds" => format!("{seconds:.1}"));
                }
                link.metrics.snapshots_received.inc();
                self.attached.store.deliver_snapshot(*message);
                Settled::Finished(reply)
            }
            Received::Refused { error, reply } => {
                link.check_fatal(&error);
                link.metrics.snapshots_refused.inc();
                warn!(link.logger, "rejected a snapshot"; "from_store" => self.from_store_id,
                    "region" => self.accepted.as_ref().map(|accepted| accepted.region_id),
                    "reason" => %error);
                // Release the slot before the sender learns that it may retry.
                self.accepted = None;
                Settled::Finished(reply)
            }
        }
    }

    /// Syncs the data received so far, after the stream has ended early.
    async fn close(mut self, why: &str) {
        let link = self.link.clone();
        if let Some(accepted) = &self.accepted {
            info!(link.logger, "snapshot stream ended"; "region" => accepted.region_id,
                "from_store" => self.from_store_id, "reason" => why);
        }
        let closed = link.blocking(move || self.receiver.close()).await;
        if let Err(error) = closed {
            link.check_fatal(&error);
        }
    }
}

/// Acquires a receive slot for an offered snapshot. If the offer supersedes another stream, signals
/// that stream to close.
fn enter<F: FileStore>(
    link: &Arc<SnapshotLink<F>>,
    from_store_id: u64,
    end: &Arc<Notify>,
    message: &RaftMessage,
) -> Result<Slot<F>, SnapshotError> {
    let term = message.message.as_ref().map_or(0, |raft| raft.term);
    let mut slots = link.slots.lock();
    match slots.slots.enter(message.region_id, from_store_id, term) {
        Ok(number) => {
            slots.ends.insert(number, end.clone());
            drop(slots);
            Ok(Slot {
                link: link.clone(),
                number,
            })
        }
        Err(refused) => {
            let gives_way = refused.end.and_then(|number| slots.ends.get(&number));
            if let Some(end) = gives_way {
                end.notify_one();
            }
            Err(refused.error)
        }
    }
}
