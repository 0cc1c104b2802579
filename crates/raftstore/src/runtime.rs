//! The threads, channels and clocks that drive the store's state machines in a real server.
//!
//! * Tasks: each Raft shard is a task on the network runtime (see `shard_task`).
//! * Threads: there is one log writer per Raft shard, one thread per apply shard, and several
//!   reader pools. A write passes from the caller to the shard, then to the log writer, and back to
//!   the shard. If the batch is small, the shard's task then applies it and sends the replies. A
//!   small read that needs no disk access stays on the network's threads (`gate_task`).
//! * Queues: a shard's inbox is bounded for external input, which is refused or dropped when the
//!   inbox is full. Queues between threads need no bound, because each shard limits how many
//!   batches it has outstanding. Sending therefore never blocks.
//! * Time: each event is timestamped after it is received. Leases rely on this. A leader's message
//!   makes a follower withhold its vote for a period, and that period must not start before the
//!   leader sent the message.
//! * Failure: a failed write, a broken invariant or a panic in any thread or task stops the process
//!   with a one-line message (rule `failed-write-ends-the-process`).
//!
//! This module makes no decisions. It only routes events and actions.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod applier;
mod clock;
mod gate_task;
mod inbox;
mod log_gc;
mod log_writer;
mod mailbox;
mod pool;
mod readers;
mod reclaim;
mod region_jobs;
mod running;
mod shard_task;
mod threads;

use std::sync::Arc;
use std::time::Duration;

use slog::Logger;
use strata_proto::stratapb::SnapshotMeta;
use strata_proto::{metapb, pdpb, raft_serverpb::RaftMessage};
use strata_storage::snapshot::{SnapshotEngine, SnapshotError, SnapshotManager};
use strata_storage::{Cf, EngineError, EnginePressure, Engines};
use tokio::runtime::Handle;

use crate::error::Error;
use crate::local_regions::{LocalRegions, LogHold};
use crate::message::shard::Notice;
use crate::message::split::SplitProposal;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::request::pending::ReadClass;
use crate::request::{ReplyFn, Request, RequestToken};
use crate::space::{SnapshotGrant, SnapshotSpace};
use crate::store::LoadError;
use crate::system::SystemStateMachine;
use crate::time::MajorityClock;
use running::Running;
pub use threads::stop_process;

/// A read job, which may block on the disk. It is dropped if the store stops before running it.
pub type ReadJob = Box<dyn FnOnce() + Send>;

/// Carries Raft messages to other stores.
pub trait Transport: Send + Sync + 'static {
    /// Queues messages for a store, in order. Never blocks: if the bounded queue is full, the
    /// messages are dropped and counted. Raft resends lost messages.
    fn send(&self, to_store_id: u64, messages: Vec<RaftMessage>);

    /// Queues a snapshot for a store. `message` contains the snapshot's metadata, and the snapshot
    /// manager has the files. Never blocks. The transport must send [`Notice::SnapshotSent`]
    /// exactly once per snapshot, even if the queue is full or the files are gone.
    fn send_snapshot(&self, to_store_id: u64, message: RaftMessage);
}

/// Receives the reports of region leaders.
pub trait ReportSink: Send + Sync + 'static {
    /// Submits reports. Called immediately when a leader or region changes, and otherwise every
    /// `report_interval`. Never blocks.
    fn report(&self, reports: Vec<pdpb::RegionHeartbeatRequest>);

    /// Reports that a region led by this store has grown too large. The sink should allocate new
    /// IDs and submit a [`RequestBody::Split`](crate::RequestBody::Split). The call is repeated if
    /// no split follows. Never blocks.
    fn request_split(&self, split: SplitProposal);
}

/// The state of a region's peer on this store, as shown by `GET /debug/regions/ID`.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionState {
    /// The region as applied by this peer.
    pub region: metapb::Region,
    /// The leader according to this peer.
    pub leader: Option<metapb::Peer>,
    /// Term of this peer.
    pub term: u64,
    /// First index of the log.
    pub first_index: u64,
    /// Index of the last entry that compaction removed.
    pub truncated_index: u64,
    /// Term of the entry at `truncated_index`.
    pub truncated_term: u64,
    /// Last applied index.
    pub applied_index: u64,
    /// This peer's commit index.
    pub committed_index: u64,
    /// Last index of the log.
    pub last_index: u64,
    /// The region clock as of the applied index, in milliseconds since 1970.
    pub region_clock_ms: u64,
    /// Encoded size of the log.
    pub log_bytes: u64,
    /// Size of the region's data on disk when a leader last measured it, or 0 if it has not been
    /// measured.
    pub size_bytes: u64,
    /// The followers for which the log is retained, if this peer is the leader.
    pub log_hold: LogHold,
}

/// The reason why a store could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid or inconsistent.
    #[error("{0}")]
    Options(String),
    /// The state on disk is unreadable or inconsistent, and the process must stop.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// The external components that a store uses.
pub struct Dependencies {
    /// Carries Raft messages to other stores.
    pub transport: Arc<dyn Transport>,
    /// Receives the reports of region leaders.
    pub reports: Arc<dyn ReportSink>,
    /// The state machine that region 1 replicates.
    pub system: Arc<dyn SystemStateMachine>,
    /// The store's logger.
    pub logger: Logger,
    /// The network runtime, which runs the Raft shards as tasks and provides their timers. It must
    /// outlive the store.
    ///
    /// Do not call [`Store::shutdown`] or [`Store::start`] on the runtime's last free thread.
    /// Both can block until the shards have stopped: `shutdown` always, and `start` if it fails.
    pub runtime: Handle,
}

/// A running store.
pub struct Store {
    handle: StoreHandle,
    /// Shuts the store down.
    stop: Box<dyn FnOnce() + Send + Sync>,
}

/// A handle to a running store. It is cheap to clone.
pub type StoreHandle = Arc<dyn StoreApi>;

impl Store {
    /// Loads all regions and starts the tasks and threads. `options.seed` must be different on
    /// every start.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    pub fn start<E: SnapshotEngine>(
        store_id: u64,
        options: StoreOptions,
        engines: Engines<E>,
        snapshots: SnapshotManager<E::Files>,
        dependencies: Dependencies,
    ) -> Result<Store, StartError> {
        options.check().map_err(StartError::Options)?;
        let running = Running::start(store_id, options, engines, snapshots, dependencies)?;
        let running = Arc::new(running);
        Ok(Store {
            handle: running.clone(),
            stop: Box::new(move || running.shutdown()),
        })
    }

    /// Returns a handle to the store.
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Stops all tasks and threads in order, fails waiting requests with [`Error::Stopping`], and
    /// makes both engines durable.
    pub fn shutdown(self) {
        (self.stop)();
    }
}

/// The interface of a running store, independent of its engine type.
pub trait StoreApi: Send + Sync {
    /// Executes a request. `reply` must not block. It is called exactly once, on any thread,
    /// possibly on this thread before `execute` returns. Dropping the token cancels the request if
    /// it has not been proposed yet.
    fn execute(&self, request: Request, reply: ReplyFn) -> RequestToken;

    /// Runs a job on the reader pool for the given class.
    ///
    /// # Errors
    /// `ServerIsBusy` if too many reads are waiting.
    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error>;

    /// Returns the approximate size of a column family in this store's tables.
    fn family_bytes(&self, cf: Cf) -> u64;

    /// Returns the time on the store's monotonic clock (CLOCK_BOOTTIME). Request deadlines use this
    /// clock.
    fn now(&self) -> Duration;

    /// Returns the wall clock time that the store uses, in milliseconds since 1970.
    fn wall_ms(&self) -> u64;

    /// Delivers Raft messages from the network. Never blocks: messages are dropped if the inbox is
    /// full. A snapshot message may be delivered only once its files have been fully received. If a
    /// snapshot message is dropped, the leader resends it.
    fn deliver(&self, messages: Vec<RaftMessage>);

    /// Passes a notice to the shards that it concerns. Never blocks, and never drops the notice.
    fn notify(&self, notice: Notice);

    /// Checks whether a peer on this store can use an offered snapshot, before any data is sent. A
    /// snapshot that passes may still be refused later. The returned grant reserves disk space, so
    /// the caller must keep it while receiving the files.
    ///
    /// # Errors
    /// `NoSuchRegion` if the peer neither exists nor is being created. Otherwise `Stale`,
    /// `StaleEpoch`, `Overlapping`, `BadMeta` or `DiskFull`.
    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &metapb::Peer,
    ) -> Result<SnapshotGrant, SnapshotError>;

    /// Returns the current regions of this store.
    fn local_regions(&self) -> Arc<LocalRegions>;

    /// Returns a region's leader according to this store's peer.
    fn leader_of(&self, region_id: u64) -> Option<metapb::Peer>;

    /// Returns the state of this store's peer of a region, if there is one.
    fn region_state(&self, region_id: u64) -> Option<RegionState>;

    /// Sets how much disk space [`StoreApi::check_snapshot`] may grant to incoming snapshots.
    fn set_snapshot_space(&self, space: SnapshotSpace);

    /// Returns the file damage that the data engine has detected.
    fn damage(&self) -> strata_storage::Damage;

    /// Sets the disk's free space above the reserve, in bytes. This limits the size of the logs
    /// that the store retains for followers recovering from a snapshot.
    fn set_free_space(&self, above_reserve: u64);

    /// Asks the engines to free the space of deleted data, which may take a long time. See
    /// [`Engine::compact_deleted`](strata_storage::Engine::compact_deleted).
    ///
    /// # Errors
    /// Same as `Engine::compact_deleted`. If necessary, the store stops the process itself.
    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError>;

    /// Returns how far each engine's flushes and compactions lag behind its writes.
    fn pressure(&self) -> Engines<EnginePressure>;

    /// Sets the wall clock time of a majority of stores, which this store uses if its own differs.
    fn set_majority_clock(&self, majority: MajorityClock);

    /// Returns for how long a get or a read of the log has waited for the disk.
    fn read_wait(&self) -> Duration;

    /// Returns the store's metrics.
    fn metrics(&self) -> Arc<StoreMetrics>;
}
