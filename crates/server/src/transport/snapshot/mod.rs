//! Transfers snapshots between stores, each over its own connection and stream.
//!
//! * `send`: the store passes in a Raft message ([`SnapshotLink::send`]). A task waits for one of
//!   `snapshot.max-concurrent` permits, connects, and drives the
//!   [`SnapshotSender`](strata_raftstore::SnapshotSender) state machine. If a stream breaks, a new
//!   one resumes the transfer. The outcome is reported to the store once.
//! * `receive`: after the handshake, a stream drives the
//!   [`SnapshotReceiver`](strata_raftstore::SnapshotReceiver) state machine. The store approves the
//!   snapshot before any data is accepted, and gets the Raft message once all files are synced.
//! * `counts`: per-region counters since startup, and the transfers in flight.
//!
//! Files are read, written and synced on the runtime's blocking threads. A stream has at most one
//! flow-control window of chunks in flight, and neither side holds more than that in memory.
//!
//! See `strata_raftstore` for the protocol and its errors, and `handshake` for the handshake.

mod accept;
mod counts;
mod receive;
mod send;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slog::Logger;
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{SnapshotFrame, SnapshotMeta, SnapshotReply};
use strata_raftstore::{
    Notice, RateLimit, ReceiveSlots, SnapshotGrant, StoreHandle, TransferOptions, stop_process,
};
use strata_storage::snapshot::{FileStore, SnapshotError, SnapshotManager};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::config::SnapshotConfig;
use crate::config::settings::transfer_options;
use crate::connections::Connections;
use crate::metrics::ServerMetrics;

pub(crate) use accept::SnapshotServer;
pub use counts::RegionSnapshots;
use counts::{InFlight, SnapshotCounts};

/// The store operations that snapshot transfers need.
pub(crate) trait SnapshotStore: Send + Sync + 'static {
    /// Reports the outcome of sending a snapshot.
    fn report_snapshot(&self, region_id: u64, to_peer_id: u64, ok: bool);
    /// Reports the progress of a snapshot in flight. `held_bytes` is how much the receiver has, or
    /// `None` while the transfer is queued.
    fn report_snapshot_progress(&self, region_id: u64, to_peer_id: u64, held_bytes: Option<u64>);
    /// Delivers the Raft message of a fully received snapshot.
    fn deliver_snapshot(&self, message: RaftMessage);
    /// Checks whether this store can use a snapshot.
    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &Peer,
    ) -> Result<SnapshotGrant, SnapshotError>;
    /// Returns whether this store leads the region in `term`.
    fn leads(&self, region_id: u64, term: u64) -> bool;
}

/// A running store with its id.
pub(crate) struct AttachedStore {
    pub(crate) store_id: u64,
    pub(crate) handle: StoreHandle,
}

impl SnapshotStore for AttachedStore {
    fn report_snapshot(&self, region_id: u64, to_peer_id: u64, ok: bool) {
        self.handle.notify(Notice::SnapshotSent {
            region_id,
            to_peer_id,
            ok,
        });
    }

    fn report_snapshot_progress(&self, region_id: u64, to_peer_id: u64, held_bytes: Option<u64>) {
        self.handle.notify(Notice::SnapshotProgress {
            region_id,
            to_peer_id,
            held_bytes,
        });
    }

    fn deliver_snapshot(&self, message: RaftMessage) {
        self.handle.deliver(vec![message]);
    }

    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &Peer,
    ) -> Result<SnapshotGrant, SnapshotError> {
        self.handle.check_snapshot(meta, to_peer)
    }

    fn leads(&self, region_id: u64, term: u64) -> bool {
        let state = self.handle.region_state(region_id);
        state.is_some_and(|state| {
            let leader = state.leader.map(|leader| leader.store_id);
            state.term == term && leader == Some(self.store_id)
        })
    }
}

/// The dependencies that exist only once the store is running.
#[derive(Clone)]
pub struct Attached {
    pub(crate) store: Arc<dyn SnapshotStore>,
    pub(crate) stopping: watch::Receiver<bool>,
}

/// The responses of one stream.
pub(crate) type SnapshotReplyStream = BoxStream<SnapshotReply>;

/// Frames of one stream, from the network or from a test.
pub(crate) type SnapshotFrames = BoxStream<SnapshotFrame>;

type ReplySender = mpsc::Sender<Result<SnapshotReply, Status>>;

/// A `SnapshotLink` with its file store type erased.
pub trait SnapshotStreams: Send + Sync + 'static {
    /// Starts sending a snapshot to a store, and reports the outcome once. Never blocks.
    ///
    /// An earlier snapshot for the same peer may still be in flight. Raft has abandoned that
    /// snapshot, so its transfer is cancelled and its outcome is not reported.
    fn send(self: Arc<Self>, to_store_id: u64, message: RaftMessage);
    /// Receives a stream whose handshake has completed.
    fn receive(
        self: Arc<Self>,
        from_store_id: u64,
        frames: SnapshotFrames,
        replies: ReplySender,
    ) -> BoxFuture<'static, ()>;
    /// Attaches the running store, which allows transfers to start.
    fn attach(&self, attached: Attached);
    /// Returns a region's snapshot counters and transfers in flight.
    fn of_region(&self, region_id: u64) -> RegionSnapshots;
}

/// Sends and receives the snapshots of one node.
pub(crate) struct SnapshotLink<F: FileStore> {
    connections: Arc<Connections>,
    options: TransferOptions,
    manager: SnapshotManager<F>,
    rate: Mutex<RateLimit>,
    slots: Mutex<Slots>,
    /// Limits concurrent transfers. Each snapshot holds a permit while it is being sent.
    permits: Semaphore,
    /// Limits the send queue. Each snapshot holds a permit while it is queued or being sent.
    queue_slots: Arc<Semaphore>,
    /// The cancellation signal of each outgoing snapshot, by region and peer.
    sends: Mutex<BTreeMap<(u64, u64), Arc<Notify>>>,
    counts: Arc<SnapshotCounts>,
    metrics: Arc<ServerMetrics>,
    logger: Logger,
    runtime: Handle,
    started: Instant,
    attached: watch::Sender<Option<Attached>>,
}

/// The receive slots, and a cancellation signal for each stream that holds a slot.
struct Slots {
    slots: ReceiveSlots,
    ends: BTreeMap<u64, Arc<Notify>>,
}

impl<F: FileStore> SnapshotLink<F> {
    /// Creates a link. Until `attach` is called, the link queues snapshots without sending them.
    pub(crate) fn new(
        connections: Arc<Connections>,
        config: &SnapshotConfig,
        manager: SnapshotManager<F>,
        metrics: Arc<ServerMetrics>,
        logger: Logger,
        runtime: Handle,
    ) -> Arc<Self> {
        let concurrent = config.max_concurrent as usize;
        Arc::new(SnapshotLink {
            connections,
            options: transfer_options(config),
            manager,
            rate: Mutex::new(RateLimit::new(config.rate_limit.0)),
            slots: Mutex::new(Slots {
                slots: ReceiveSlots::new(concurrent),
                ends: BTreeMap::new(),
            }),
            permits: Semaphore::new(concurrent),
            queue_slots: Arc::new(Semaphore::new(config.max_waiting as usize)),
            sends: Mutex::default(),
            counts: Arc::default(),
            metrics,
            logger,
            runtime,
            started: Instant::now(),
            attached: watch::Sender::new(None),
        })
    }

    /// Returns the current time on the clock that senders and receivers use.
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Converts a time returned by the `now` method to an `Instant`.
    fn instant(&self, time: Duration) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.started + time)
    }

    /// Waits until the store is running.
    async fn attached(&self) -> Option<Attached> {
        let mut attached = self.attached.subscribe();
        let current = attached.wait_for(Option::is_some).await.ok()?;
        current.clone()
    }

    /// Terminates the process if the error is fatal, because the state on disk is then unknown.
    fn check_fatal(&self, error: &SnapshotError) {
        if error.is_fatal() {
            stop_process(&self.logger, &error.to_string());
        }
    }

    /// Runs file I/O off the network threads.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match tokio::task::spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => stop_process(
                &self.logger,
                &format!("a snapshot stream panicked: {error}"),
            ),
            // The runtime is shutting down, and will drop this task.
            Err(_) => std::future::pending().await,
        }
    }
}

impl<F: FileStore> SnapshotStreams for SnapshotLink<F> {
    fn send(self: Arc<Self>, to_store_id: u64, message: RaftMessage) {
        let queue_slot = self.queue_slots.clone().try_acquire_owned().ok();
        let turn = send::Turn::take(self.clone(), &message);
        let runtime = self.runtime.clone();
        runtime.spawn(async move {
            send::run(&turn, to_store_id, message, queue_slot.is_some()).await;
            drop(queue_slot);
        });
    }

    fn receive(
        self: Arc<Self>,
        from_store_id: u64,
        frames: SnapshotFrames,
        replies: ReplySender,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { receive::run(&self, from_store_id, frames, replies).await })
    }

    fn attach(&self, attached: Attached) {
        let before = self.attached.send_replace(Some(attached));
        assert!(
            before.is_none(),
            "the snapshots of store {} were attached twice",
            self.connections.cluster.store_id
        );
    }

    fn of_region(&self, region_id: u64) -> RegionSnapshots {
        self.counts.of_region(region_id)
    }
}
