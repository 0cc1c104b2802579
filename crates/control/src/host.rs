//! The interface through which the control plane uses its node's clock, store, disk and network.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use event_listener::Event;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{GcState, Pulse, SplitRegionRequest, StoreAccess};
use strata_raftstore::{
    Error, KeySample, LocalRegions, MajorityClock, Notice, Progress, RegionResponse, Request,
    SnapshotSpace,
};
use strata_scheduler::EndedOperator;
use strata_txn::Timestamp;

use crate::calls::{Call, CallError, Reply, SystemCall};
use crate::sizes::DataSizes;

/// A monotonic clock. All deadlines in this crate refer to it.
pub trait Clock: Send + Sync {
    /// Returns the current time.
    fn now(&self) -> Duration;

    /// Completes at or after the time `at`.
    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()>;

    /// Completes after `length` has elapsed.
    fn sleep(&self, length: Duration) -> BoxFuture<'_, ()> {
        self.sleep_until(self.now() + length)
    }

    /// Returns the time that is left until a deadline.
    fn time_until(&self, deadline: Duration) -> Duration {
        deadline.saturating_sub(self.now())
    }
}

/// A node's connections to the members of its cluster.
pub trait Caller: Clock {
    /// Sends a call to another store, marked as [forwarded](crate::Origin::Forwarded). Unless it
    /// [is a query](Call::is_query), it fails if this store [may not call](crate::Cluster::may_call) that one.
    fn call(
        &self,
        store_id: u64,
        call: Call,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Reply, CallError>>;
}

/// A node's store, disk and connections. No method blocks.
pub trait Host: Caller + 'static {
    /// Returns this machine's wall clock, in milliseconds since 1970.
    fn machine_wall_ms(&self) -> u64;

    /// Returns how far the time daemon has moved this machine's clocks by changing their rate, in
    /// microseconds since any fixed time.
    fn clock_adjustment_us(&self) -> i64;

    /// Returns the wall clock that the store uses. See [`StoreInput::MajorityClock`].
    fn wall_ms(&self) -> u64;

    /// Spawns a task. It keeps running even if the future that spawned it is dropped.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Runs a job on a thread that may wait for the disk.
    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()>;

    /// Passes an event to metrics or checkers. No decision depends on it.
    fn observe(&self, observation: Observation<'_>);

    /// Returns the store's regions.
    fn local_regions(&self) -> Arc<LocalRegions>;

    /// Executes a request on the store. Dropping the future may cancel the request.
    fn execute(&self, request: Request) -> BoxFuture<'_, Result<RegionResponse, Error>>;

    /// Sends an input to the local store. The store does not respond to it.
    fn send(&self, input: StoreInput);

    /// Removes and returns the samples of accessed keys that were collected since the last call.
    fn take_key_samples(&self) -> Vec<KeySample>;

    /// Returns what the Raft shards are waiting for.
    fn progress(&self) -> Progress;

    /// Returns the approximate size of the store's raw API v1 data.
    fn raw_v1_bytes(&self) -> u64;

    /// Returns the data engine, which only [`Host::run_blocking`] may read.
    fn data(&self) -> &dyn DataSizes;

    /// Returns the last measurement of the disk.
    fn disk_usage(&self) -> DiskUsage;

    /// Measures the disk's free space, in bytes. Returns `None` if it is unknown.
    fn measure_free_space(&self) -> BoxFuture<'_, Option<u64>>;

    /// Starts a compaction that reclaims the space of deleted values. It uses at most `free_bytes`
    /// of free space. Returns false, and does nothing, if such a compaction is already running.
    fn compact_deleted(&self, free_bytes: u64) -> bool;

    /// Measures how close each engine is to a write stall, in percent, and returns the higher
    /// value.
    fn measure_write_pressure(&self) -> BoxFuture<'_, u64>;

    /// Returns a description of the damage that the data engine has recorded, including the name of
    /// the damaged file.
    fn damage(&self) -> Option<String>;

    /// Returns the node's name, whether the node requires TLS, and the recent callers that would be
    /// refused if access control were enabled.
    fn access_state(&self) -> StoreAccess;

    /// Returns the statistics of the Raft log's syncs.
    fn log_syncs(&self) -> LogSyncs;

    /// Performs a sync, to find out whether the disk responds. An I/O error counts as a
    /// response.
    fn probe_disk(&self) -> BoxFuture<'_, ()>;

    /// Likewise, reads one block of a table, bypassing all caches.
    fn probe_read(&self) -> BoxFuture<'_, ()>;

    /// Returns a counter of all bytes that the node sends and receives, including its clients'.
    fn traffic_bytes(&self) -> u64;

    /// Sends a pulse to another store, ahead of the queued Raft messages. It may be lost.
    fn send_pulse(&self, store_id: u64, pulse: Pulse);

    /// Asks a store, which may be this one, to split a region that it leads.
    fn split_at(
        &self,
        store_id: u64,
        request: SplitRegionRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), CallError>>;

    /// Asks a region's leader, which may be this store, whether its part of a range holds a raw
    /// API v1 key. Returns `None` if the call fails, or the region has changed.
    fn has_raw_key(
        &self,
        store_id: u64,
        region: Region,
        range: (Bytes, Bytes),
        timeout: Duration,
    ) -> BoxFuture<'_, Option<bool>>;

    /// Asks another store whether it is serving. Returns false if it does not respond in time.
    fn is_serving(&self, store_id: u64, timeout: Duration) -> BoxFuture<'_, bool>;

    /// Asks a store, which may be this one, to verify all its files, and returns the damage that it
    /// found. The call may take hours, and fails if the store stops making progress.
    fn verify_store(&self, store_id: u64) -> BoxFuture<'_, Result<Option<String>, CallError>>;

    /// Reads the incarnation of the joining node at an address. The error is
    /// [`CallError::NotFound`] if no machine responds there. A closed port or another process is
    /// [`CallError::Invalid`], because it indicates a wrong flag, which waiting cannot fix.
    fn probe(&self, address: String, timeout: Duration) -> BoxFuture<'_, Result<u64, CallError>>;
}

/// An input for the local store.
#[derive(Debug)]
pub enum StoreInput {
    /// Execute the step of an operator. The scheduler sees the result in the reports.
    Step(Box<Request>),
    /// Deliver a Raft message as if another store had sent it.
    Message(Box<RaftMessage>),
    /// Pass news to the shards.
    Notice(Notice),
    /// The space that incoming snapshots may use.
    SnapshotSpace(SnapshotSpace),
    /// The free space above the reserve, in bytes.
    FreeSpace(u64),
    /// The wall-clock time according to a majority of the stores. The store uses this time if its
    /// own clock differs.
    MajorityClock(MajorityClock),
}

/// An event that monitoring or a checker may want to see.
#[derive(Debug)]
pub enum Observation<'a> {
    /// An operator has finished or was cancelled.
    OperatorEnded(&'a EndedOperator),
    /// The leader of region 1 has changed the access policy.
    AccessChanged,
    /// A timestamp was allocated. This event is emitted before any caller receives the timestamp.
    Timestamp(Timestamp),
    /// The safe points were read or written. This event is emitted before any caller receives them.
    SafePoints(&'a GcState),
    /// The keys that clients have accessed in the last second.
    KeySamples(&'a [KeySample]),
    /// The recent latency of the Raft log's syncs.
    LogSyncLatency(Duration),
    /// This machine's wall clock was compared with those of the other stores.
    WallClock {
        /// How far the clock is ahead of most other stores' clocks, in milliseconds.
        ahead_ms: i64,
        /// Whether the clock has jumped since the last comparison.
        has_jumped: bool,
    },
}

/// A measurement of a disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskUsage {
    /// The disk's capacity, or 0 if it is unknown.
    pub bytes: u64,
    /// Free bytes on the data directory's disk. With several disks, the minimum.
    pub free_bytes: u64,
    /// Total size of the files in the data directory.
    pub used_bytes: u64,
}

/// The Raft log's syncs since the process started.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogSyncs {
    /// Number of completed syncs.
    pub count: u64,
    /// Total duration of the completed syncs.
    pub total: Duration,
    /// When the oldest sync that is still in progress began.
    pub pending_since: Option<Duration>,
}

/// Returns the future's output, or `None` at the deadline.
pub async fn within<T>(
    clock: &(impl Clock + ?Sized),
    deadline: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(future), clock.sleep_until(deadline)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Sends a call to a store, and waits at most `time` for its response.
pub(crate) async fn call_within<C: SystemCall>(
    host: &(impl Caller + ?Sized),
    store_id: u64,
    call: C,
    time: Duration,
) -> Result<C::Response, CallError> {
    let sent = host.call(store_id, call.into(), time);
    match within(host, host.now() + time, sent).await {
        Some(reply) => reply.map(C::response),
        None => Err(CallError::Unreachable("no response".to_owned())),
    }
}

/// Returns the result of [`Host::run_blocking`]'s job, or `None` if the node stops first.
pub(crate) async fn compute_blocking<T: Send + 'static>(
    host: &dyn Host,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, result) = oneshot::channel();
    host.run_blocking(Box::new(move || drop(done.send(job()))))
        .await;
    result.await.ok()
}

/// Waits until `condition` holds. Code that changes the outcome of `condition` must notify
/// `changed` afterwards.
pub(crate) async fn wait_until(changed: &Event, condition: impl Fn() -> bool) {
    while !condition() {
        let notified = changed.listen();
        if !condition() {
            notified.await;
        }
    }
}
