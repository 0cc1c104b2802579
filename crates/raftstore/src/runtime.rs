//! Threads, channels and clocks around the stepped core.
//!
//! Tasks     One per raft shard, on the network's runtime (see `shard_task`).
//! Threads   One log writer per raft shard, one per apply shard, and pools of readers. A request
//!           goes caller, shard, log writer, shard, reply: small batches are applied by the
//!           shard's task. A read under the lease stays on the caller's thread if it is small and
//!           needs no disk.
//! Queues    From outside into a shard: bounded by count, refused or dropped beyond it.
//!           Between threads: bounded by the shards' credits, so sending never blocks.
//! Time      Each event is stamped after it was received: a promise that hangs on its time
//!           must not begin before the message that it answers was sent.
//! Failure   A failed write, a broken invariant or a panic in any thread or task ends the process
//!           with one line (rule `failed-write-ends-the-process`).
//!
//! Elsewhere: all decisions. Nothing here looks into an event or an action.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod applier;
mod clock;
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

use crate::error::{DiskShortage, Error};
use crate::local_regions::{LaggingPeer, LogHold};
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::region::split::SplitProposal;
use crate::request::pending::ReadClass;
use crate::request::{ReplyFn, Request, RequestToken};
use crate::store::LoadError;
use crate::system::SystemStateMachine;
use crate::time::WallOffset;
use running::Running;
pub use threads::stop_process;

/// Work that may wait for the disk. It is dropped if the store stops first.
pub type ReadJob = Box<dyn FnOnce() + Send>;

/// Takes raft messages to other stores.
pub trait Transport: Send + Sync + 'static {
    /// Hands messages over for a store, in order. Never blocks; drops them, with a
    /// counter, when its bounded queue is full. Raft repeats what was lost.
    fn send(&self, to_store_id: u64, messages: Vec<RaftMessage>);

    /// Takes a snapshot over for a store: `message` holds its description, the files are
    /// those of the snapshot manager. Never blocks. Always answered, once, by
    /// [`StoreApi::report_snapshot`]: also when the queue is full, or the files are
    /// gone.
    fn send_snapshot(&self, to_store_id: u64, message: RaftMessage);
}

/// Takes the reports of region leaders.
pub trait ReportSink: Send + Sync + 'static {
    /// Hands reports over: at once when leader or region changed, else every
    /// `report_interval`. Never blocks.
    fn report(&self, reports: Vec<pdpb::RegionHeartbeatRequest>);

    /// A region that is led here has grown too large: asks for a
    /// [`RequestBody::Split`](crate::RequestBody::Split) with ids that nobody has. It is asked for again
    /// where nothing comes of it. Never blocks.
    fn request_split(&self, split: SplitProposal);
}

/// What `GET /debug/regions/ID` shows of a region's peer on this store.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionState {
    /// The region as this peer has applied it.
    pub region: metapb::Region,
    /// Leader that this peer knows.
    pub leader: Option<metapb::Peer>,
    /// Term of this peer.
    pub term: u64,
    /// First index of the log.
    pub first_index: u64,
    /// Index of the last entry that compaction removed.
    pub truncated_index: u64,
    /// Term of that entry.
    pub truncated_term: u64,
    /// Last applied index.
    pub applied_index: u64,
    /// Last committed index that this peer knows.
    pub committed_index: u64,
    /// Last index of the log.
    pub last_index: u64,
    /// The region's clock as applied, in milliseconds since 1970.
    pub region_clock_ms: u64,
    /// Encoded bytes of the log.
    pub log_bytes: u64,
    /// Bytes of the region's data on disk, as a leader has measured them last; 0: it has not.
    pub size_bytes: u64,
    /// For whom a leader holds the log.
    pub log_hold: LogHold,
}

/// One region of this store, in short.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionSummary {
    /// The region as this peer has applied it.
    pub region: metapb::Region,
    /// Leader that this peer knows.
    pub leader: Option<metapb::Peer>,
    /// Term of this peer.
    pub term: u64,
    /// Last applied index.
    pub applied_index: u64,
    /// Replicas that lag, if this peer leads.
    pub lagging: Vec<LaggingPeer>,
}

/// A store could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings contradict each other.
    #[error("{0}")]
    Options(String),
    /// State on disk cannot be read or breaks a rule; the process must not go on.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// The world around a store.
pub struct Dependencies {
    /// Takes raft messages to other stores.
    pub transport: Arc<dyn Transport>,
    /// Takes the reports of region leaders.
    pub reports: Arc<dyn ReportSink>,
    /// The state machine behind region 1.
    pub system: Arc<dyn SystemStateMachine>,
    /// Takes what is worth a line.
    pub logger: Logger,
    /// The network's runtime: the raft shards are tasks on it, and need its timers. It must
    /// outlive the store, and [`Store::shutdown`] must not be called on its last free thread,
    /// as it waits for the shards; nor may [`Store::start`], which does so if it fails.
    pub runtime: Handle,
}

/// A running store.
pub struct Store {
    handle: StoreHandle,
    /// Stops it.
    stop: Box<dyn FnOnce() + Send + Sync>,
}

/// Access to a running store, cheap to clone.
pub type StoreHandle = Arc<dyn StoreApi>;

impl Store {
    /// Loads all regions and starts the tasks and threads. `options.seed` must differ from start to
    /// start.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left running.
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

    /// Access for those who use the store.
    pub fn handle(&self) -> StoreHandle {
        self.handle.clone()
    }

    /// Stops all tasks and threads in order, answers what waits with
    /// [`Error::Stopping`] and makes
    /// both engines durable.
    pub fn shutdown(self) {
        (self.stop)();
    }
}

/// What a running store can be asked, whatever its engines.
pub trait StoreApi: Send + Sync {
    /// Executes a request. `reply` is called exactly once, on any thread, perhaps on this
    /// one before the call returns; it must not block. Dropping the token gives the
    /// request up if it is not yet proposed.
    fn execute(&self, request: Request, reply: ReplyFn) -> RequestToken;

    /// Runs a job on a thread for reads of this class.
    ///
    /// # Errors
    /// `ServerIsBusy` if too many reads are waiting.
    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error>;

    /// Approximate bytes of a column family in this store's tables.
    fn family_bytes(&self, cf: Cf) -> u64;

    /// The store's monotonic clock (CLOCK_BOOTTIME), by which deadlines are given.
    fn now(&self) -> Duration;

    /// The wall clock that the store goes by, in milliseconds since 1970.
    fn wall_ms(&self) -> u64;

    /// Takes raft messages from the network. Never blocks; what finds no room is dropped. The message of
    /// a snapshot may come only when the files are complete here; its leader sends it again if it is dropped.
    fn deliver(&self, messages: Vec<RaftMessage>);

    /// Tells all peers that messages to a store did not arrive.
    fn report_unreachable(&self, store_id: u64);

    /// Tells a region how the sending of a snapshot has ended. Must follow every
    /// [`Transport::send_snapshot`].
    fn report_snapshot(&self, region_id: u64, to_peer_id: u64, ok: bool);

    /// Tells a region that a snapshot is on its way still, now and then between
    /// [`Transport::send_snapshot`] and the report of its end. `held_bytes`: as much of it has
    /// arrived; `None`: it waits for its turn behind others. While there is news, the log behind the
    /// snapshot is held.
    fn report_snapshot_progress(&self, region_id: u64, to_peer_id: u64, held_bytes: Option<u64>);

    /// Whether a snapshot that is offered for a peer of this store can be of use, before
    /// any of it is sent. What is found fit may be refused later all the same.
    ///
    /// # Errors
    /// `NoSuchRegion` if the peer is neither here nor being created; `Stale`, `StaleEpoch`,
    /// `Overlapping`; `BadMeta`.
    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &metapb::Peer,
    ) -> Result<(), SnapshotError>;

    /// The leader of a region as this store's own peer knows it.
    fn leader_of(&self, region_id: u64) -> Option<metapb::Peer>;

    /// State of this store's peer of a region; `None`: there is none.
    fn region_state(&self, region_id: u64) -> Option<RegionState>;

    /// All regions of this store in the order of their ids, region 1 among them.
    fn regions(&self) -> Vec<RegionSummary>;

    /// Reports every region that is led here at once, in one batch per shard.
    fn report_all_regions(&self);

    /// Admits the store to its cluster, or bars it: until admitted it drops all raft
    /// messages both ways and its peers do not tick.
    fn set_admitted(&self, admitted: bool);

    /// Tells the store that its disk is nearly full, or has room again. While it is, writes
    /// that this store would propose are refused; deletes and reads go on.
    fn set_disk_nearly_full(&self, full: Option<DiskShortage>);

    /// Limits the writes that this store proposes; `None` lifts the limit. See [`WriteRate`](crate::WriteRate).
    fn set_write_rate(&self, bytes_per_second: Option<u64>);

    /// Tells the store how many bytes of its disk are free above the reserve. That limits how much
    /// log it holds for followers that come back by a snapshot.
    fn set_free_space(&self, above_reserve: u64);

    /// Has the engines give back room of what was deleted; see
    /// [`Engine::compact_deleted`](strata_storage::Engine::compact_deleted). May take long.
    ///
    /// # Errors
    /// As there; the store ends the process itself where it must.
    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError>;

    /// How the engines get on with what they take in.
    fn pressure(&self) -> Engines<EnginePressure>;

    /// Tells the store which wall clock most stores of its cluster have, by its own monotonic one;
    /// `None`: not known. Its own is not believed where it is more than
    /// [`WALL_AHEAD_MAX`](crate::WALL_AHEAD_MAX) ahead of that: all that is to expire would do so at
    /// once, for good.
    fn set_majority_clock(&self, offset: Option<WallOffset>);

    /// Counters.
    fn metrics(&self) -> Arc<StoreMetrics>;
}
