//! Carries Raft messages and snapshots between stores.
//!
//! All Raft messages from one store to another share one stream:
//!
//! * The store passes messages to [`RaftTransport`], which has a bounded queue for each other
//!   store. The thread that adds messages also writes them to the socket (`queue`, `frames`). A
//!   sender task maintains the stream and writes whatever the socket did not accept (`sender`).
//! * Each stream opens with a handshake, in which the two stores check each other's membership
//!   (`handshake`).
//!
//! Lost messages are not resent. Raft retries what it needs, and learns through
//! [`Notice::Unreachable`](strata_raftstore::Notice::Unreachable) that a store is
//! unreachable.
//!
//! Each snapshot uses its own connection (`snapshot`), so that its chunks do not delay Raft
//! messages.

mod frames;
mod handshake;
mod queue;
mod receiver;
mod sender;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use slog::Logger;
use strata_control::{Cluster, Control};
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::Pulse;
use strata_raftstore::{QueueLimits, StoreHandle};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::config::TransportConfig;
use crate::connections::Connections;
use crate::metrics::ServerMetrics;

#[cfg(test)]
pub(crate) use frames::messages_between;
pub use frames::{EMPTY_FRAME, FrameError, FrameReader, PREFACE, Ping, put_frame, put_messages};
pub use snapshot::{Attached, RegionSnapshots, SnapshotStreams};
pub(crate) use snapshot::{AttachedStore, SnapshotLink, SnapshotServer};

use handshake::Refusals;
use queue::MessageQueue;

/// The state that the store's threads, the sender tasks and the incoming streams share.
pub(crate) struct RaftTransport {
    cluster: Arc<Cluster>,
    connections: Arc<Connections>,
    config: TransportConfig,
    /// Maximum size of a message in either direction, in bytes.
    message_bytes_max: usize,
    metrics: Arc<ServerMetrics>,
    logger: Logger,
    runtime: Handle,
    queues: Mutex<BTreeMap<u64, Arc<MessageQueue>>>,
    refusals: Refusals,
    running: OnceLock<Running>,
}

/// The transport's dependencies that become available only after the store has started.
struct Running {
    store: StoreHandle,
    control: Arc<Control>,
    stopping: watch::Receiver<bool>,
}

impl RaftTransport {
    /// Creates a transport that only queues messages until [`RaftTransport::start`] is called.
    pub(crate) fn new(
        connections: Arc<Connections>,
        message_bytes_max: usize,
        metrics: Arc<ServerMetrics>,
        logger: Logger,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(RaftTransport {
            cluster: connections.cluster.clone(),
            config: connections.connector.config.clone(),
            connections,
            message_bytes_max,
            metrics,
            logger,
            runtime,
            queues: Mutex::new(BTreeMap::new()),
            refusals: Refusals::default(),
            running: OnceLock::new(),
        })
    }

    /// Starts a sender for every other store. Senders connect even if they have no messages,
    /// because their handshakes exchange incarnations and show which stores are alive.
    pub(crate) fn start(
        self: &Arc<Self>,
        store: StoreHandle,
        control: Arc<Control>,
        stopping: watch::Receiver<bool>,
    ) {
        let running = Running {
            store,
            control,
            stopping: stopping.clone(),
        };
        assert!(
            self.running.set(running).is_ok(),
            "the transport of store {} was started twice",
            self.cluster.store_id
        );
        self.runtime.spawn(self.clone().start_senders(stopping));
    }

    /// Starts a sender for each store that is or becomes a member. A sender ends when its store is
    /// removed.
    async fn start_senders(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        let mut started = BTreeSet::new();
        loop {
            let others = self.cluster.others();
            for &store_id in others.iter().filter(|id| started.insert(**id)) {
                self.runtime
                    .spawn(sender::run(self.clone(), store_id, self.queue(store_id)));
            }
            self.connections.close_removed();
            tokio::select! {
                () = self.cluster.wait_until(|cluster| cluster.others() != others) => {}
                _ = stopping.changed() => return,
            }
        }
    }

    /// Sends a pulse to a store. Never blocks.
    pub(crate) fn send_pulse(&self, store_id: u64, pulse: Pulse) {
        self.queue(store_id).pulse(pulse);
    }

    fn queue(&self, store_id: u64) -> Arc<MessageQueue> {
        let mut queues = self.queues.lock();
        queues
            .entry(store_id)
            .or_insert_with(|| {
                let limits = QueueLimits {
                    messages: self.config.queue_messages as usize,
                    bytes: self.config.queue_size.bytes(),
                    frame_bytes: self.config.frame_size.bytes(),
                    message_bytes: self.message_bytes_max,
                };
                let frames = self.metrics.transport_frames.clone();
                Arc::new(MessageQueue::new(limits, frames))
            })
            .clone()
    }

    /// Queues messages for a store. Never blocks.
    pub(crate) fn send(&self, to_store_id: u64, messages: Vec<RaftMessage>) {
        if !self.cluster.is_member(to_store_id) {
            self.metrics.transport_refused.inc_by(messages.len() as u64);
            return;
        }
        let dropped = self.queue(to_store_id).push(messages);
        self.metrics.transport_dropped_full.inc_by(dropped);
    }
}
