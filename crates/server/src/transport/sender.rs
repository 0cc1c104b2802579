//! The sender task, which maintains the stream to one other store.
//!
//! 1. It connects, sends the preface and the handshake, and checks the response.
//! 2. Threads that push messages write them directly. The task writes large messages, and whatever
//!    the socket did not accept immediately (`queue`).
//! 3. It sends a ping every `transport.keepalive`. A pong must arrive before the next ping is due.
//! 4. When the stream breaks, it drops the queued messages, notifies Raft, and reconnects with
//!    exponential backoff. A refusal is logged once, not on each attempt.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use slog::{info, warn};
use strata_control::Link;
use strata_control::membership::boot_of;
use strata_net::{ReadHalf, WriteHalf, dial};
use strata_proto::stratapb::StoreReply;
use strata_raftstore::Notice;
use tokio::io::AsyncWriteExt;
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

use super::frames::{FrameError, FrameReader, PREFACE, Ping, put_frame};
use super::handshake::{HANDSHAKE_BYTES_MAX, Lost, accept_reply, one_line};
use super::queue::{MessageQueue, Written};
use super::{RaftTransport, Running};
use crate::wall_clock::wall_clock_ms;

/// Number of a store's addresses for which the last logged failure is remembered.
const LOGGED_ADDRESSES_MAX: usize = 8;

/// Runs until the node stops, or the remote store is removed from the cluster.
pub(super) async fn run(transport: Arc<RaftTransport>, store_id: u64, queue: Arc<MessageQueue>) {
    let Some(running) = transport.running.get() else {
        return;
    };
    let config = &transport.config;
    let mut stopping = running.stopping.clone();
    let mut pause = config.reconnect_min;
    let mut logged = BTreeMap::new();
    while !*stopping.borrow() && transport.cluster.is_member(store_id) {
        let Some(address) = transport.cluster.next_address(store_id) else {
            // This process is a clone, and knows the store only in its original's cluster.
            wait(&queue, config.reconnect_max, &mut stopping).await;
            continue;
        };
        let mut was_connected = false;
        let lost = tokio::select! {
            lost = stream(&transport, running, (store_id, &address), &queue, &mut was_connected) => lost,
            _ = stopping.changed() => return,
        };
        transport.cluster.close_link(store_id);
        if was_connected {
            pause = config.reconnect_min;
        }
        if was_connected || logged.len() > LOGGED_ADDRESSES_MAX {
            logged.clear();
        }
        let last = logged.insert(address.clone(), lost.reason().to_owned());
        if last.as_deref() != Some(lost.reason()) {
            log_lost(&transport, store_id, &lost);
        }
        // A failure at an alternative address says nothing about the store.
        if transport.cluster.address(store_id) == Some(address) {
            let link = match lost {
                Lost::Refused(error) => Link::Refused(error),
                Lost::Rejected(error) | Lost::Unwanted(error) => Link::Rejected(error),
                Lost::Broken(error) => Link::Broken(error),
            };
            running.control.on_link(store_id, link);
        }
        let dropped = queue.clear();
        transport.metrics.transport_dropped_lost.inc_by(dropped);
        running.store.notify(Notice::Unreachable { store_id });
        wait(&queue, pause, &mut stopping).await;
        pause = (pause * 2).min(config.reconnect_max);
    }
}

async fn wait(
    queue: &MessageQueue,
    pause: Duration,
    stopping: &mut tokio::sync::watch::Receiver<bool>,
) {
    tokio::select! {
        () = sleep(pause) => {}
        () = queue.poked() => {}
        _ = stopping.changed() => {}
    }
}

fn log_lost(transport: &RaftTransport, store_id: u64, lost: &Lost) {
    let logger = &transport.logger;
    match lost {
        Lost::Rejected(reason) => {
            warn!(logger, "rejected by a remote store"; "peer_store" => store_id, "reason" => %reason);
        }
        Lost::Unwanted(reason) => {
            warn!(logger, "refusing to connect to a remote store"; "peer_store" => store_id, "reason" => %reason);
        }
        Lost::Refused(reason) | Lost::Broken(reason) => {
            info!(logger, "no connection to a store"; "peer_store" => store_id, "reason" => reason);
        }
    }
}

/// Opens a stream and maintains it until it breaks.
async fn stream(
    transport: &RaftTransport,
    running: &Running,
    (store_id, address): (u64, &str),
    queue: &MessageQueue,
    was_connected: &mut bool,
) -> Lost {
    let Opened {
        mut replies,
        socket,
        takes_wall_clock,
        level,
        boot,
    } = match open(transport, running, store_id, address).await {
        Ok(opened) => opened,
        Err(lost) => return lost,
    };
    *was_connected = true;
    info!(transport.logger, "connected to a store"; "peer_store" => store_id);
    running.control.on_link(store_id, Link::Open);
    let _attached = Attachment::new(queue, socket.clone());
    let pause = transport.config.keepalive;
    let mut pings = interval_at(Instant::now() + pause, pause);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut silent = false;
    loop {
        let written = match queue.write_pending() {
            Written::Failed(error) => return Lost::Broken(one_line(&error.to_string())),
            written => written,
        };
        let writable = async {
            match written {
                Written::Blocked => socket.writable().await?,
                Written::More => yield_now().await,
                Written::All | Written::Failed(_) => queue.ready().await,
            }
            Ok::<_, io::Error>(())
        };
        tokio::select! {
            // Poll for a pong before polling the ping timer. If this task runs late, a pong that
            // has already arrived must not be reported as missing.
            biased;
            pong = replies.next(0) => match pong {
                Ok(_) => silent = false,
                Err(FrameError::Closed) => {
                    return Lost::Broken("the store closed the stream".to_owned());
                }
                Err(error) => return Lost::Broken(one_line(&error.to_string())),
            },
            _ = pings.tick() => {
                if let Some(refusal) = transport.cluster.stream_refusal(store_id, level, boot) {
                    return Lost::Unwanted(refusal);
                }
                if silent {
                    return Lost::Broken(format!("no ping response within {pause:?}"));
                }
                silent = true;
                let wall_ms = takes_wall_clock.then(wall_clock_ms);
                queue.ping(Ping { wall_ms });
            }
            ready = writable => if let Err(error) = ready {
                return Lost::Broken(one_line(&error.to_string()));
            },
        }
    }
}

/// A guard that detaches the queue from its stream when dropped.
struct Attachment<'a>(&'a MessageQueue);

impl<'a> Attachment<'a> {
    fn new(queue: &'a MessageQueue, socket: Arc<WriteHalf>) -> Self {
        queue.attach(socket);
        Attachment(queue)
    }
}

impl Drop for Attachment<'_> {
    fn drop(&mut self) {
        self.0.detach();
    }
}

/// A stream whose handshake has completed.
struct Opened {
    replies: FrameReader<ReadHalf>,
    socket: Arc<WriteHalf>,
    /// Whether pings may carry the wall clock.
    takes_wall_clock: bool,
    /// The highest cluster level that the remote store supports.
    level: u64,
    /// Identifies the remote process.
    boot: u64,
}

/// Connects, sends the handshake, and checks the response.
async fn open(
    transport: &RaftTransport,
    running: &Running,
    store_id: u64,
    address: &str,
) -> Result<Opened, Lost> {
    let config = &transport.config;
    let time_limit = config.handshake_time;
    let security = transport.connections.connector.security.as_deref();
    let socket = dial(address, time_limit, security).await;
    let socket = socket.map_err(|error| match error.kind() {
        // No process is listening at the address.
        io::ErrorKind::ConnectionRefused => Lost::Refused(one_line(&error.to_string())),
        _ => Lost::Broken(format!("{address}: {}", one_line(&error.to_string()))),
    })?;
    let mut handshake = PREFACE.to_vec();
    let mut hello = transport.cluster.hello(store_id, wall_clock_ms());
    hello.keepalive_ms = config.keepalive.as_millis() as u64;
    put_frame(&mut handshake, &hello);
    let exchange = async {
        let (from, mut socket) = socket.into_split();
        socket.write_all(&handshake).await?;
        socket.flush().await?;
        let mut replies = FrameReader::new(from);
        let reply = StoreReply::decode(replies.next(HANDSHAKE_BYTES_MAX).await?)?;
        Ok::<_, FrameError>((reply, replies, socket))
    };
    let (reply, replies, socket) = timeout(time_limit, exchange)
        .await
        .map_err(|_| Lost::Broken("no handshake response".to_owned()))?
        .map_err(|error| Lost::Broken(format!("handshake: {}", one_line(&error.to_string()))))?;
    let (takes_wall_clock, level) = (reply.wall_ms > 0, reply.level);
    let (cluster, boot) = (transport.cluster.clone(), boot_of(&reply.testimony));
    let inquiry = cluster.inquire_reply(running.control.host(), (address, &reply), time_limit / 2);
    let heard = inquiry.await;
    let address = address.to_owned();
    accept_reply(move || cluster.open_link(store_id, &address, &reply, &heard)).await?;
    Ok(Opened {
        boot,
        replies,
        socket: Arc::new(socket),
        takes_wall_clock,
        level,
    })
}
