//! The interface through which the transaction layer uses its node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_keys::Space;
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::{AccessPolicy, CoordinateResponse, Version1Use, coordinate_request};
/// One command of a `BatchCommands` request. Unary calls are represented by the same type.
pub use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
/// The response to a [`Request`].
pub use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;
use strata_raftstore::{LocalRegions, ReadClass, ReadJob, ReplyFn};

/// The regions that a store leads, each with its term.
pub type LedRegions = Arc<[(Arc<Region>, u64)]>;

/// What a command can wait for, apart from replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A timestamp from region 1.
    Timestamp,
    /// Another transaction's lock.
    Lock,
    /// Earlier commands on the same keys.
    Latch,
    /// A snapshot, which needs a confirmed leader.
    Snapshot,
    /// A reader thread, and the disk.
    Read,
}

/// A node's clock, store and connections. All times and deadlines refer to the store's monotonic
/// clock. If a method takes a deadline, its future must not stay pending for long after the
/// deadline.
pub trait Host: Send + Sync + 'static {
    /// Returns this store's ID.
    fn store_id(&self) -> u64;

    /// Returns the current time.
    fn now(&self) -> Duration;

    /// Returns a future that completes once the clock has reached `at`.
    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()>;

    /// Executes a request on the store. `reply` is called exactly once, on any thread.
    fn execute(&self, request: strata_raftstore::Request, reply: ReplyFn);

    /// Runs a job on a thread that may wait for the disk.
    ///
    /// # Errors
    /// Too many jobs are waiting.
    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), strata_raftstore::Error>;

    /// Counts a request's keys towards its region's load.
    fn sample_keys(&self, region: &Region, space: Space, keys: &[Bytes], is_write: bool);

    /// Reports that the command that is being polled begins to wait, or continues (`None`).
    fn note_wait(&self, _: Option<Wait>) {}

    /// Reports how many records the scan that is being polled has read, but not returned.
    fn note_skipped(&self, _versions: u64) {}

    /// Returns the node's knowledge of its cluster.
    fn cluster(&self) -> &dyn ClusterView;

    /// Calls the [`Coordinator`](crate::Coordinator) on the leader of region 1. An error describes
    /// why the call failed.
    fn coordinate(
        &self,
        request: coordinate_request::Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>>;

    /// Sends KvCheckTxnStatus, KvCheckSecondaryLocks or KvDeleteRange to any store, including this
    /// store. Returns `None` after a region error or if there is no response.
    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>>;
}

/// What a node's control plane knows about its cluster.
pub trait ClusterView: Send + Sync {
    /// Returns the user regions that this store believes it leads, each with its term. If two calls
    /// return the same `Arc`, the list has not changed in between.
    fn led_regions(&self) -> LedRegions;

    /// Returns all replicas of this store.
    fn replicas(&self) -> Arc<LocalRegions>;

    /// Returns whether the logs are known to hold all entries that this store has acknowledged.
    fn has_intact_logs(&self) -> bool;

    /// Returns whether this store has damaged data but keeps serving requests. On such a store,
    /// retrying a failed read does not help.
    fn serves_damaged(&self) -> bool {
        false
    }

    /// Returns this store's copy of the access policy.
    fn policy(&self) -> Arc<AccessPolicy>;

    /// Returns the cluster level, or 0 in a cluster that has not decided one yet, and the level that
    /// is in use because all stores have confirmed it.
    fn levels(&self) -> (u64, u64);

    /// Returns the API v1 mode, as far as this store knows.
    fn v1_use(&self) -> Version1Use;

    /// Returns the approximate size of the cluster's raw API v1 data in bytes, not counting
    /// replication.
    fn raw_v1_bytes(&self) -> u64;

    /// Asks region 1 to set the API v1 mode to transactional, unless the mode is already decided.
    /// Completes once this store knows the decision, or has failed to get it.
    fn request_transactional_v1(&self, deadline: Duration) -> BoxFuture<'_, ()>;

    /// Looks up the region that holds a key, and that region's leader. The key must be in the
    /// format of region boundaries. The returned region and leader may be stale.
    fn locate(&self, boundary: Bytes, deadline: Duration) -> BoxFuture<'_, Option<(Region, Peer)>>;
}
