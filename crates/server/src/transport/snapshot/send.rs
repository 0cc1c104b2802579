//! Sends one snapshot to one store, opening new streams as needed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use slog::{info, warn};
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{
    SnapshotFrame, SnapshotRefusalKind, SnapshotReply, snapshot_frame::Frame, snapshot_reply::Reply,
};
use strata_raftstore::{SendError, SendRetry, SnapshotSender};
use strata_storage::snapshot::{FileStore, SnapshotRef, from_raft};
use tokio::sync::{Notify, SemaphorePermit, mpsc};
use tokio::time::{sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::super::handshake::{HANDSHAKE_BYTES_MAX, accept_reply, one_line};
use super::{Attached, InFlight, SnapshotLink};
use crate::connections::root_cause;
use crate::wall_clock::wall_clock_ms;

/// Number of frames buffered in the stream's channel.
const FRAMES_IN_STREAM: usize = 1;
/// Maximum number of chunks that are being read or are waiting to be sent. Reading one chunk at a
/// time would leave most of a disk's throughput unused.
const READS_AHEAD: usize = 4;
/// Delay before a failed transfer is reported to Raft. Raft retries immediately, and without the
/// delay the retry would likely be refused again.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// How often progress is reported to the region's leader. As long as reports arrive, the leader
/// retains the log entries that follow the snapshot.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between log lines about a snapshot's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The exclusive right to send a snapshot to one peer. A later snapshot for the same peer takes
/// over this right.
pub(super) struct Turn<F: FileStore> {
    link: Arc<SnapshotLink<F>>,
    /// The region ID and the peer ID.
    to: (u64, u64),
    /// Notified when a later snapshot replaces this one.
    end: Arc<Notify>,
}

impl<F: FileStore> Turn<F> {
    /// Takes the exclusive right to send to the message's peer, and cancels any earlier snapshot
    /// transfer to that peer.
    pub(super) fn take(link: Arc<SnapshotLink<F>>, message: &RaftMessage) -> Self {
        let to = (message.region_id, message.to_peer.map_or(0, |peer| peer.id));
        let end = Arc::new(Notify::new());
        let earlier = link.sends.lock().insert(to, end.clone());
        if let Some(earlier) = earlier {
            earlier.notify_one();
        }
        Turn { link, to, end }
    }
}

impl<F: FileStore> Drop for Turn<F> {
    fn drop(&mut self) {
        let mut sends = self.link.sends.lock();
        let mine = |end: &Arc<Notify>| Arc::ptr_eq(end, &self.end);
        if sends.get(&self.to).is_some_and(mine) {
            sends.remove(&self.to);
        }
    }
}

/// Sends a snapshot and reports the outcome. If `is_queued` is false, the queue was full and the
/// transfer fails.
pub(super) async fn run<F: FileStore>(
    turn: &Turn<F>,
    to_store_id: u64,
    message: RaftMessage,
    is_queued: bool,
) {
    let link = &*turn.link;
    let Some(attached) = link.attached().await else {
        return;
    };
    let (region_id, to_peer_id) = turn.to;
    let begun = link.now();
    let mut stopping = attached.stopping.clone();
    let sending = async {
        if !is_queued {
            return Err(SendError::Broken(
                "too many snapshots are queued".to_owned(),
            ));
        }
        send(link, &attached, to_store_id, &message).await
    };
    let sent = tokio::select! {
        sent = sending => sent,
        () = turn.end.notified() => {
            info!(link.logger, "a newer snapshot supersedes one in flight";
                "region" => region_id, "to_store" => to_store_id);
            return;
        }
        _ = stopping.wait_for(|stops| *stops) => {
            Err(SendError::Broken("the node is stopping".to_owned()))
        }
    };
    let seconds = format!("{:.1}", (link.now() - begun).as_secs_f64());
    match &sent {
        Ok(bytes) => {
            link.metrics.snapshots_sent.inc();
            info!(link.logger, "sent a snapshot"; "region" => region_id,
                "to_store" => to_store_id, "bytes" => bytes, "seconds" => seconds);
        }
        Err(error) => {
            link.metrics.snapshots_send_failed.inc();
            warn!(link.logger, "failed to send a snapshot"; "region" => region_id,
                "to_store" => to_store_id, "seconds" => seconds,
                "reason" => one_line(&error.to_string()));
            tokio::select! {
                () = sleep(FAILURE_PAUSE) => {}
                () = turn.end.notified() => return,
                _ = stopping.wait_for(|stops| *stops) => {}
            }
        }
    }
    attached
        .store
        .report_snapshot(region_id, to_peer_id, sent.is_ok());
}

/// An outgoing snapshot transfer.
struct Outgoing<'a, F: FileStore> {
    link: &'a SnapshotLink<F>,
    attached: &'a Attached,
    to_store_id: u64,
    message: &'a RaftMessage,
    snapshot: SnapshotRef<F>,
    term: u64,
    retry: SendRetry,
    in_flight: InFlight,
    /// When progress was last logged.
    logged: Duration,
    /// When progress was last reported to the region.
    reported: Duration,
}

/// Sends the snapshot, and returns its size once the receiver has all of it.
async fn send<F: FileStore>(
    link: &SnapshotLink<F>,
    attached: &Attached,
    to_store_id: u64,
    message: &RaftMessage,
) -> Result<u64, SendError> {
    let raft = message.message.clone().unwrap_or_default();
    let meta = from_raft(&raft.snapshot.unwrap_or_default(), F::FORM)?;
    let snapshot = link.manager.find_generated(&meta).ok_or(SendError::Gone)?;
    let total_bytes = snapshot.total_bytes();
    let now = link.now();
    let counts = &link.counts;
    let mut outgoing = Outgoing {
        link,
        attached,
        to_store_id,
        message,
        snapshot,
        term: raft.term,
        retry: SendRetry::new(&link.options, now),
        in_flight: counts.begin(message.region_id, true, to_store_id, total_bytes),
        logged: now,
        reported: now,
    };
    loop {
        outgoing.check_leads()?;
        let waits_since = link.now();
        let permit = outgoing.wait_for_turn().await;
        outgoing.retry.on_waited(link.now() - waits_since);
        let streamed = outgoing.stream().await;
        // Let other transfers continue while this one backs off.
        drop(permit);
        let Err(error) = streamed else {
            outgoing.in_flight.on_complete();
            return Ok(total_bytes);
        };
        let error = outgoing.diagnose(error).await;
        let Some(pause) = outgoing.retry.on_error(link.now(), &error) else {
            return Err(error);
        };
        link.metrics.snapshot_streams_broken.inc();
        info!(link.logger, "snapshot stream interrupted, retrying";
            "region" => message.region_id, "to_store" => to_store_id,
            "reason" => one_line(&error.to_string()), "pause_ms" => pause.as_millis() as u64);
        sleep(pause).await;
    }
}

impl<'a, F: FileStore> Outgoing<'a, F> {
    /// Waits for a send permit. While waiting, periodically reports to the region that the transfer
    /// is queued.
    async fn wait_for_turn(&mut self) -> Option<SemaphorePermit<'a>> {
        let mut turn = pin!(self.link.permits.acquire());
        loop {
            tokio::select! {
                permit = &mut turn => return permit.ok(),
                () = sleep(REPORT_INTERVAL) => self.report(None),
            }
        }
    }

    /// Reports the snapshot's progress to its region.
    fn report(&mut self, held_bytes: Option<u64>) {
        self.reported = self.link.now();
        let to_peer_id = self.message.to_peer.map_or(0, |peer| peer.id);
        self.attached.store.report_snapshot_progress(
            self.message.region_id,
            to_peer_id,
            held_bytes,
        );
    }

    fn check_leads(&self) -> Result<(), SendError> {
        if self.attached.store.leads(self.message.region_id, self.term) {
            return Ok(());
        }
        Err(SendError::Outdated { term: self.term })
    }

    /// If the receiver reported a corrupt file, checks whether this store's own copy is corrupt.
    async fn diagnose(&self, error: SendError) -> SendError {
        let kind = match &error {
            SendError::Refused { kind, .. } => *kind,
            _ => return error,
        };
        if kind != SnapshotRefusalKind::DamagedFile {
            return error;
        }
        let snapshot = self.snapshot.clone();
        let checked = self.link.blocking(move || {
            let files = 0..snapshot.meta().files.len() as u32;
            files
                .into_iter()
                .try_for_each(|file| snapshot.verify_file(file))
        });
        match checked.await {
            Ok(()) => error,
            Err(damage) => {
                self.link.manager.mark_damaged(self.snapshot.key());
                SendError::Files(damage)
            }
        }
    }

    /// Opens one stream and sends frames until the receiver has the complete snapshot.
    async fn stream(&mut self) -> Result<(), SendError> {
        let (frames, mut replies) = self.open().await?;
        let link = self.link;
        let message = self.message.clone();
        let (snapshot, options) = (self.snapshot.clone(), &link.options);
        let mut sender = SnapshotSender::new(snapshot, message, options, link.now());
        info!(link.logger, "sending a snapshot"; "region" => self.message.region_id,
            "to_store" => self.to_store_id, "bytes" => self.snapshot.total_bytes(),
            "index" => self.snapshot.meta().index);
        let mut reading = FuturesOrdered::new();
        let mut ready = None;
        while !sender.is_done() {
            while reading.len() < READS_AHEAD
                && let Some(next) = sender.next_to_send()
            {
                reading.push_back(link.blocking(move || next.into_frame()));
            }
            tokio::select! {
                // Check responses first, because a refusal is more informative than a closed
                // stream.
                biased;
                reply = replies.message() => {
                    sender.handle(link.now(), response(reply)?)?;
                    self.note(&sender);
                    self.check_leads()?;
                }
                permit = frames.reserve(), if ready.is_some() => {
                    let Ok(permit) = permit else {
                        return Err(self.close_reason(sender, replies).await);
                    };
                    if let Some(frame) = ready.take() {
                        self.wait_for_rate(&frame, &mut sender).await;
                        self.count(&frame);
                        permit.send(frame);
                    }
                }
                Some(frame) = reading.next(), if ready.is_none() => {
                    ready = Some(frame?);
                    // Reset the stall timer, so that time spent reading the local disk is not
                    // mistaken for a stalled receiver.
                    sender.reset_stall_timer(link.now());
                }
                () = sleep_until(link.instant(sender.stalls_at())) => {
                    sender.check_stall(link.now())?;
                }
            }
        }
        Ok(())
    }

    /// Reads the remaining replies to find out why the receiver closed the stream.
    async fn close_reason(
        &self,
        mut sender: SnapshotSender<F>,
        mut replies: Streaming<SnapshotReply>,
    ) -> SendError {
        let listen = async {
            loop {
                let result = response(replies.message().await);
                if let Err(error) = result.and_then(|reply| sender.handle(self.link.now(), reply)) {
                    return error;
                }
            }
        };
        let silent = |_| SendError::Broken("the stream was closed".to_owned());
        let config = &self.link.connections.connector.config;
        let result = timeout(config.handshake_time, listen).await;
        result.unwrap_or_else(silent)
    }

    async fn wait_for_rate(&self, frame: &SnapshotFrame, sender: &mut SnapshotSender<F>) {
        let Some(Frame::Chunk(chunk)) = &frame.frame else {
            return;
        };
        let bytes = chunk.data.len() as u64;
        let wait = self.link.rate.lock().take(self.link.now(), bytes);
        if !wait.is_zero() {
            sleep(wait).await;
            sender.reset_stall_timer(self.link.now());
        }
    }

    fn count(&self, frame: &SnapshotFrame) {
        if matches!(frame.frame, Some(Frame::Chunk(_))) {
            self.in_flight.on_chunk_sent();
            self.link.metrics.snapshot_chunks_sent.inc();
        }
    }

    /// Records the progress, and periodically reports and logs it.
    fn note(&mut self, sender: &SnapshotSender<F>) {
        let (now, held) = (self.link.now(), sender.held_bytes());
        self.retry.on_held(now, held);
        self.in_flight.set_held(held);
        if now - self.reported >= REPORT_INTERVAL {
            self.report(Some(held));
        }
        if now - self.logged >= PROGRESS_INTERVAL {
            self.logged = now;
            let total = self.snapshot.total_bytes();
            info!(self.link.logger, "snapshot transfer in progress";
                "region" => self.message.region_id, "to_store" => self.to_store_id,
                "percent" => held * 100 / total.max(1), "bytes" => total);
        }
    }

    /// Connects and performs the handshake.
    async fn open(
        &self,
    ) -> Result<(mpsc::Sender<SnapshotFrame>, Streaming<SnapshotReply>), SendError> {
        let (link, store_id) = (self.link, self.to_store_id);
        let broken = |reason: &str| SendError::Broken(reason.to_owned());
        let config = &link.connections.connector.config;
        let address = link.connections.cluster.address(store_id);
        let channel = address.and_then(|address| link.connections.connector.channel(&address));
        let channel = channel.ok_or_else(|| broken("the store has no valid address"))?;
        let (frames, stream) = mpsc::channel(FRAMES_IN_STREAM);
        let handshake = Frame::Hello(link.connections.cluster.hello(store_id, wall_clock_ms()));
        let first = SnapshotFrame {
            frame: Some(handshake),
        };
        let _ = frames.send(first).await;
        let mut client =
            StoreTransportClient::new(channel).max_decoding_message_size(HANDSHAKE_BYTES_MAX);
        let exchange = async {
            let stream = ReceiverStream::new(stream);
            let mut replies = client.send_snapshot(stream).await?.into_inner();
            let reply = replies.message().await?;
            Ok::<_, Status>((replies, reply))
        };
        // Connecting and the handshake may each take this long.
        let (replies, reply) = timeout(config.handshake_time * 2, exchange)
            .await
            .map_err(|_| broken("no handshake response"))?
            .map_err(|status| broken(&one_line(&root_cause(&status))))?;
        let Some(Reply::Hello(reply)) = reply.and_then(|reply| reply.reply) else {
            return Err(broken("no handshake response"));
        };
        let cluster = link.connections.cluster.clone();
        accept_reply(move || cluster.check_reply(store_id, &reply, &[]))
            .await
            .map_err(|lost| broken(lost.reason()))?;
        Ok((frames, replies))
    }
}

fn response(reply: Result<Option<SnapshotReply>, Status>) -> Result<SnapshotReply, SendError> {
    match reply {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => Err(SendError::Broken("the store closed the stream".to_owned())),
        Err(status) => Err(SendError::Broken(one_line(status.message()))),
    }
}
