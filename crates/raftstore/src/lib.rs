//! Runs many Raft regions on one store: routing, peers, apply and reads.
//!
//! Main paths:
//! * Write: the [`Gate`] validates the request, and the region's [`Shard`] proposes it. Small
//!   writes that are queued for one region share an entry. The log writer syncs the entry, and a
//!   quorum acknowledges it. An apply shard then writes one batch to the data engine and responds
//!   to the client.
//! * Read: under the leader's lease, a read is served from an engine snapshot outside the shard.
//!   Otherwise the shard requests a read index, and the read is served once that index is applied.
//! * Startup: the [`StoreFsm`] loads and checks every region, and passes its peer to a shard.
//!
//! Layers, from the bottom up. A module imports only from the modules before it:
//! 1. Basics: `error`, `containment`, `level`, `time`, `throttle`, `system`, `fatal`, `held_logs`,
//!    `reverted`, `options`, `journal`, `subscriptions`, `local_regions`, `send_queue`, `traffic` and `snapshot_transfer`.
//! 2. Messages and measurements that the components share: `request`, `metrics` and `message`.
//! 3. State machines: `apply`, `peer` and `shard`.
//! 4. Operations that involve several state machines: `admin` and `region`. Each step of an
//!    operation is a method of one state machine, which calls the method when it handles an event.
//! 5. The whole store: `gate`, `worker`, `store` and `runtime`.
//!
//! Invariants:
//! * All logic is written as state machines without I/O ("stepped"): a driver passes in an event
//!   and the time, and executes the actions that it gets back. The driver is the runtime module or
//!   the simulator. Only the runtime module uses threads, clocks and channels.
//! * A region belongs to one Raft shard, an event loop that has exclusive ownership of the region's
//!   peer.
//! * An entry is applied only once it is committed and synced to this store's Raft engine.
//! * Every request receives exactly one response.

mod admin;
mod apply;
mod containment;
mod error;
mod fatal;
mod gate;
mod held_logs;
mod journal;
mod level;
mod liveness;
mod local_regions;
mod message;
mod metrics;
mod options;
mod peer;
mod region;
mod request;
mod reverted;
mod runtime;
mod send_queue;
mod shard;
mod snapshot_transfer;
mod space;
mod store;
mod subscriptions;
mod system;
mod throttle;
mod time;
mod traffic;
mod worker;

pub use admin::merge::leftover::merged_message;
pub use admin::split::{MAX_SPLIT_KEYS, split_ids};
pub use apply::ApplyShard;
pub use containment::Containment;
pub use error::{DiskShortage, Error, InvalidRequest, PeerChangeError, SplitError};
pub use fatal::{ApplyError, ReadError};
pub use gate::{Gate, GateAction, ReadOutcome, serve_task};
pub use held_logs::{HELD_LOG_BYTES_MAX, HeldLogs};
pub use journal::{
    FEED_FAMILIES, Journal, JournalItem, JournalRecord, JournalSplit, RegionVersion,
};
pub use level::{ClusterLevel, EXPIRY_LEVEL, FLOOR_LEVEL, KNOWN_LEVEL, TOKEN_LEVEL};
pub use liveness::Liveness;
pub use local_regions::{
    Checkpoint, CheckpointReaders, CheckpointSlot, HeldFor, LaggingPeer, LocalRegion, LocalRegions,
    LocalRegionsCell, LogHold, PeerNumbers, PeerView, RegionsStamp, SYSTEM_REGION_ID, voter_sets,
};
pub use message::apply::{
    Applied, ApplyOutput, ApplyTask, EntriesTask, MergeApplied, Proposal, RegionChange,
    SplitApplied, Waiting,
};
pub use message::job::{AfterFlush, JobDone, RegionJob};
pub use message::shard::{
    LogBatch, Notice, ShardAction, ShardEvent, StoreResponse, apply_shard_of, shard_of,
};
pub use message::split::{Measured, NewPeer, SplitCause, SplitProposal, Uncompressed};
pub use message::store::StoreRequest;
pub use metrics::histogram::{Histogram, HistogramSnapshot};
pub use metrics::key_samples::{KeySample, KeySamples, SAMPLED_EVERY};
pub use metrics::progress::Progress;
pub use metrics::samples::{SLOW, Samples};
pub use metrics::write_stages::{WriteSample, WriteStages, WriteTimes};
pub use metrics::{Counter, StoreMetrics};
pub use options::StoreOptions;
pub use peer::Peer;
pub use request::changes::{Changes, RegionSnapshot, family_cf};
pub use request::dump::dump;
pub use request::key_ranges::KeyRanges;
pub use request::pending::{Expiry, PendingRequest, ReadBody, ReadClass, ReadTask};
pub use request::serve::{Served, serve};
pub use request::timeline::Timeline;
pub use request::{
    Cancellation, CommandOutcome, PeerChange, PeerChangeKind, ReadCommand, RegionResponse, Reply,
    ReplyFn, Request, RequestBody, RequestHeader, RequestToken, RequestWatch,
};
pub use reverted::Reverted;
pub use runtime::{
    Dependencies, ReadJob, RegionState, ReportSink, StartError, Store, StoreApi, StoreHandle,
    Transport, stop_process,
};
pub use send_queue::{Fragment, Frame, QueueLimits, SendQueue};
pub use shard::Shard;
pub use snapshot_transfer::{
    NextFrame, RateLimit, ReceiveSlots, Received, SendError, SendRetry, SlotRefused,
    SnapshotReceiver, SnapshotSender, TransferOptions, WINDOW_CHUNKS, refusal,
};
pub use space::{Shortages, SnapshotGrant, SnapshotSpace};
pub use store::core::{StoreCore, Workers};
pub use store::events::{ApplyWork, DataWrite, StoreEffect, StoreEvent};
pub use store::expiry::{ClockPublisher, RegionClocks};
pub use store::{LoadError, LoadedStore, StoreFsm};
pub use system::{SystemStateMachine, SystemView, SystemViewError, SystemWrites};
pub use throttle::WriteRate;
pub use time::{
    DueTicks, MajorityClock, Now, Ticker, WALL_SKEW_MAX, WALL_SKEW_REPORTED, WallOffset,
    wall_offset,
};
pub use traffic::Traffic;
pub use worker::log_gc::LogGcWorker;
pub use worker::log_write::{LogWritten, gather_log, write_log};
pub use worker::region::{RegionWorker, WorkerError};
