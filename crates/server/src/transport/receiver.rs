//! The receiving side of streams of raft messages between stores.
//!
//! Greet     The preface and a greeting, which is checked and answered, or refused with one line.
//! Deliver   Frame by frame, messages between the two stores go to the inboxes of their regions'
//!           shards, which drop what they have no room for: the stream never waits for them.
//! Pong      One for each ping, and one for each half of the sender's keepalive in which bytes came:
//!           a large frame on its way must not pass for a dead receiver.
//! End       With the connection, the node, a malformed frame, five keepalives without a byte, or a
//!           decision of region 1 against the sender.
//!
//! Elsewhere: how the port tells such a stream apart (`listener`), the check of a greeting
//! (`greet`), what follows it in the stream of a snapshot (`snapshot`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use slog::{Logger, debug, info};
use strata_proto::stratapb::{StoreHello, StoreReply};
use strata_raftstore::StoreHandle;
use strata_socket::{ReadHalf, Socket, WriteHalf};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tonic::Status;

use super::frames::{EMPTY_FRAME, FrameError, FrameReader, Ping, messages_between, put_frame};
use super::greet::{GREETING_BYTES_MAX, Greeter, one_line};
use crate::cluster::wall_clocks::WallClocks;
use crate::metrics::ServerMetrics;
use crate::security::Access;

/// What `transport.keepalive` may be.
const KEEPALIVE_MIN: Duration = Duration::from_millis(100);
const KEEPALIVE_MAX: Duration = Duration::from_secs(600);
/// A sender that has missed so many pings is gone. It sends one each `transport.keepalive`.
const SILENT_PINGS_MAX: u32 = 5;

/// Takes streams of raft messages.
#[derive(Clone)]
pub(crate) struct ExchangeServer {
    pub(crate) greeter: Greeter,
    pub(crate) store: StoreHandle,
    pub(crate) wall_clocks: Arc<WallClocks>,
    pub(crate) metrics: Arc<ServerMetrics>,
    pub(crate) logger: Logger,
    pub(crate) handshake_time: Duration,
    /// Largest frame, in bytes.
    pub(crate) frame_bytes_max: usize,
    pub(crate) stopping: watch::Receiver<bool>,
}

/// A greeting that was accepted.
struct Greeted {
    store_id: u64,
    /// The highest level that the sender's program knows.
    level: u64,
    /// The sender's pause between two pings.
    keepalive: Duration,
    frames: FrameReader<ReadHalf>,
    socket: WriteHalf,
}

impl ExchangeServer {
    /// Takes a connection that begins with the preface: checks its greeting, answers it, and
    /// delivers what follows until the stream or the node ends. One that may not do all is refused.
    pub(crate) async fn serve(self, socket: Socket, access: Access) {
        let mut stopping = self.stopping.clone();
        let ended = tokio::select! {
            ended = self.take(socket, access) => ended,
            _ = stopping.changed() => return,
        };
        match ended {
            Ok(()) => {}
            Err(FrameError::Closed) => {
                debug!(self.logger, "inbound store stream closed");
            }
            Err(error) => {
                self.metrics.connections_failed.inc();
                debug!(self.logger, "inbound store stream failed"; "reason" => %error);
            }
        }
    }

    async fn take(&self, socket: Socket, access: Access) -> Result<(), FrameError> {
        let patience = self.handshake_time;
        let greeted = timeout(patience, self.greet(socket, access))
            .await
            .map_err(|_| FrameError::Silent(patience))??;
        let Some(greeted) = greeted else {
            return Ok(());
        };
        info!(self.logger, "inbound store stream established"; "peer_store" => greeted.store_id);
        self.receive(greeted).await
    }

    /// `None`: the sender was refused.
    async fn greet(&self, socket: Socket, access: Access) -> Result<Option<Greeted>, FrameError> {
        let (from, mut socket) = socket.into_split();
        let mut frames = FrameReader::new(from);
        frames.preface().await?;
        let hello = StoreHello::decode(frames.next(GREETING_BYTES_MAX).await?)?;
        let accepted = match access.limit() {
            None => self.greeter.accept(&hello).await,
            Some(limit) => Err(Status::unauthenticated(limit)),
        };
        let (reply, accepted) = match accepted {
            Ok(reply) => (reply, true),
            Err(status) => {
                let refusal = one_line(status.message());
                let reply = StoreReply {
                    refusal,
                    decisions: (access.limit().is_none())
                        .then(|| self.greeter.removal_of(&hello))
                        .flatten(),
                    ..StoreReply::default()
                };
                (reply, false)
            }
        };
        if accepted && hello.wall_ms > 0 {
            self.wall_clocks.hear(hello.store_id, hello.wall_ms);
        }
        let mut response = Vec::new();
        put_frame(&mut response, &reply);
        socket.write_all(&response).await?;
        socket.flush().await?;
        Ok(accepted.then_some(Greeted {
            store_id: hello.store_id,
            level: hello.level,
            keepalive: Duration::from_millis(hello.keepalive_ms)
                .clamp(KEEPALIVE_MIN, KEEPALIVE_MAX),
            frames,
            socket,
        }))
    }

    /// Delivers messages, and sends pongs.
    async fn receive(&self, mut greeted: Greeted) -> Result<(), FrameError> {
        let to_store_id = self.greeter.cluster.store_id;
        let pause = greeted.keepalive / 2;
        let mut pongs = interval_at(Instant::now() + pause, pause);
        pongs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut reads, mut silent) = (0, 0);
        loop {
            let frame = tokio::select! {
                biased;
                _ = pongs.tick() => {
                    let cluster = &self.greeter.cluster;
                    if let Some(refusal) = cluster.refusal(greeted.store_id, greeted.level) {
                        return Err(FrameError::Refused(refusal));
                    }
                    if reads != greeted.frames.reads() {
                        (reads, silent) = (greeted.frames.reads(), 0);
                        send_pong(&greeted.socket)?;
                        continue;
                    }
                    silent += 1;
                    if silent >= 2 * SILENT_PINGS_MAX {
                        let patience = greeted.keepalive * SILENT_PINGS_MAX;
                        return Err(FrameError::Silent(patience));
                    }
                    continue;
                }
                frame = greeted.frames.next(self.frame_bytes_max) => frame?,
            };
            if let Some(ping) = Ping::of_frame(&frame) {
                if let Some(wall_ms) = ping.wall_ms {
                    self.wall_clocks.hear(greeted.store_id, wall_ms);
                }
                send_pong(&greeted.socket)?;
                continue;
            }
            // Under TLS reading may go on for as long as there is something.
            tokio::task::coop::consume_budget().await;
            let (fitting, refused) = messages_between(frame, greeted.store_id, to_store_id)?;
            self.metrics.transport_refused.inc_by(refused);
            if !fitting.is_empty() {
                self.store.deliver(fitting);
            }
        }
    }
}

/// Sends a pong. Where the socket is full the sender has unread ones, and needs no other.
fn send_pong(socket: &WriteHalf) -> Result<(), FrameError> {
    match socket.try_write(&EMPTY_FRAME) {
        Ok(written) if written == EMPTY_FRAME.len() => Ok(()),
        // A part of a pong: the sender could not read what follows.
        Ok(_) => Err(FrameError::Closed),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        Err(error) => Err(error.into()),
    }
}
