//! The receiving side of Raft message streams.
//!
//! 1. The receiver reads the preface and the handshake. It either accepts the handshake, or refuses
//!    it with a reason.
//! 2. It delivers each frame's messages to the inboxes of their regions' shards. A full inbox drops
//!    messages, so the stream never waits.
//! 3. It sends a pong for each ping. While bytes are arriving, it also sends a pong twice per
//!    keepalive interval, so that it does not appear dead during the transfer of a large frame.
//! 4. The stream ends when the connection closes, the node stops, or a frame is malformed. It also
//!    ends if no byte arrives for five keepalive intervals, or if a cluster-wide decision in region
//!    1 excludes the sending store, or another process of that store has been accepted.
//!
//! See `listener` for how the port recognises such a stream, `handshake` for the checks, and
//! `snapshot` for snapshot streams.

use std::io;
use std::time::Duration;

use prost::Message as _;
use slog::{debug, info};
use strata_control::membership::boot_of;
use strata_net::{ReadHalf, Socket, WriteHalf};
use strata_proto::stratapb::StoreHello;
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::frames::{
    Assembly, EMPTY_FRAME, FrameError, FrameReader, Ping, messages_between, pulse_of_frame,
    put_frame,
};
use super::handshake::{HANDSHAKE_BYTES_MAX, refusal};
use super::{RaftTransport, Running};

/// The allowed range of `transport.keepalive`.
const KEEPALIVE_MIN: Duration = Duration::from_millis(100);
const KEEPALIVE_MAX: Duration = Duration::from_secs(600);
/// Number of missed pings after which a sender counts as dead. The sender pings every
/// `transport.keepalive`.
const SILENT_PINGS_MAX: u32 = 5;

/// A stream whose handshake was accepted.
struct AcceptedStream {
    store_id: u64,
    /// The highest cluster level that the sender supports.
    level: u64,
    /// Identifies the sender's process.
    boot: u64,
    /// The sender's ping interval.
    keepalive: Duration,
    frames: FrameReader<ReadHalf>,
    socket: WriteHalf,
}

impl RaftTransport {
    fn running(&self) -> &Running {
        self.running
            .get()
            .expect("the transport starts before the port")
    }

    /// Serves a connection that starts with the preface: completes the handshake, then delivers
    /// messages until the stream ends or the node stops. If `denied` is set, the handshake is
    /// refused with that reason.
    pub(crate) async fn serve(&self, socket: Socket, denied: Option<String>) {
        let mut stopping = self.running().stopping.clone();
        let ended = tokio::select! {
            ended = self.take(socket, denied) => ended,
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

    async fn take(&self, socket: Socket, denied: Option<String>) -> Result<(), FrameError> {
        let time_limit = self.config.handshake_time;
        let stream = timeout(time_limit, self.handshake(socket, denied))
            .await
            .map_err(|_| FrameError::Silent(time_limit))??;
        let Some(stream) = stream else {
            return Ok(());
        };
        info!(self.logger, "inbound store stream established"; "peer_store" => stream.store_id);
        self.receive(stream).await
    }

    /// Performs the handshake. Returns `None` if the sender was refused.
    async fn handshake(
        &self,
        socket: Socket,
        denied: Option<String>,
    ) -> Result<Option<AcceptedStream>, FrameError> {
        let (from, mut socket) = socket.into_split();
        let mut frames = FrameReader::new(from);
        frames.preface().await?;
        let hello = StoreHello::decode(frames.next(HANDSHAKE_BYTES_MAX).await?)?;
        let reply = match denied {
            None => self.accept(&hello).await,
            Some(reason) => refusal(&reason),
        };
        let accepted = reply.refusal.is_empty();
        if accepted && hello.wall_ms > 0 {
            self.running()
                .control
                .on_wall_clock(hello.store_id, hello.wall_ms);
        }
        let mut response = Vec::new();
        put_frame(&mut response, &reply);
        socket.write_all(&response).await?;
        socket.flush().await?;
        Ok(accepted.then_some(AcceptedStream {
            store_id: hello.store_id,
            level: hello.level,
            boot: boot_of(&hello.testimony),
            keepalive: Duration::from_millis(hello.keepalive_ms)
                .clamp(KEEPALIVE_MIN, KEEPALIVE_MAX),
            frames,
            socket,
        }))
    }

    /// Delivers messages, and sends pongs.
    async fn receive(&self, mut stream: AcceptedStream) -> Result<(), FrameError> {
        let Running { store, control, .. } = self.running();
        let to_store_id = self.cluster.store_id;
        let frame_bytes_max = self.message_bytes_max;
        let pause = stream.keepalive / 2;
        let mut pongs = interval_at(Instant::now() + pause, pause);
        pongs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut reads, mut silent) = (0, 0);
        let mut assembly = Assembly::default();
        loop {
            let frame = tokio::select! {
                biased;
                _ = pongs.tick() => {
                    let cluster = &self.cluster;
                    let refusal = cluster.stream_refusal(stream.store_id, stream.level, stream.boot);
                    if let Some(refusal) = refusal {
                        return Err(FrameError::Refused(refusal.reason));
                    }
                    if reads != stream.frames.reads() {
                        (reads, silent) = (stream.frames.reads(), 0);
                        send_pong(&stream.socket)?;
                        continue;
                    }
                    silent += 1;
                    if silent >= 2 * SILENT_PINGS_MAX {
                        let time_limit = stream.keepalive * SILENT_PINGS_MAX;
                        return Err(FrameError::Silent(time_limit));
                    }
                    continue;
                }
                frame = stream.frames.next(frame_bytes_max) => frame?,
            };
            if let Some(ping) = Ping::of_frame(&frame) {
                if let Some(wall_ms) = ping.wall_ms {
                    control.on_wall_clock(stream.store_id, wall_ms);
                }
                send_pong(&stream.socket)?;
                continue;
            }
            // Let other tasks run, because a TLS read may never yield while data is available.
            tokio::task::coop::consume_budget().await;
            if let Some(pulse) = pulse_of_frame(&frame)? {
                control.on_pulse(stream.store_id, pulse);
                continue;
            }
            let Some(frame) = assembly.add(frame, frame_bytes_max)? else {
                continue;
            };
            let (fitting, refused) = messages_between(frame, stream.store_id, to_store_id)?;
            self.metrics.transport_refused.inc_by(refused);
            if !fitting.is_empty() {
                store.deliver(fitting);
            }
        }
    }
}

/// Sends a pong. If the socket is full, the pong is skipped, because the sender still has earlier
/// pongs to read.
fn send_pong(socket: &WriteHalf) -> Result<(), FrameError> {
    match socket.try_write(&[io::IoSlice::new(&EMPTY_FRAME)]) {
        Ok(written) if written == EMPTY_FRAME.len() => Ok(()),
        // Only part of the pong was written. Close the stream, because the remote store could not
        // parse any later frame.
        Ok(_) => Err(FrameError::Closed),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
        Err(error) => Err(error.into()),
    }
}
