//! Requests that have passed the gate.
//!
//! A [`PendingRequest`] carries the request and its reply to the region's shard. In the shard, a
//! write becomes part of a proposal. A read becomes a [`ReadTask`] as soon as the applied state is
//! recent enough.

use std::sync::Arc;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;

use crate::error::Error;
use crate::local_regions::PeerView;
use crate::metrics::{Counter, StoreMetrics};
use crate::request::{Cancellation, ReadCommand, Reply, Request};

/// A request that waits to be served.
#[derive(Debug)]
pub struct PendingRequest {
    /// The request.
    pub request: Request,
    /// Receives the result.
    pub reply: Reply,
    /// Set when the sender cancels the request.
    pub cancellation: Cancellation,
    /// Encoded size of the request's commands, or 0 for a read.
    pub bytes: usize,
    /// When the request entered the store, on the driver's monotonic clock.
    pub arrived: Duration,
    /// When the region's shard dequeued the request. Equal to `arrived` until then.
    pub taken: Duration,
    /// A write's position in the queue of the shard's `Throttle`, or 0 if the write does not have
    /// to wait.
    pub ticket: u64,
    /// The term in which a majority has confirmed this store's leadership since the request
    /// arrived. In that term, the request is served as if the leader held a lease.
    pub confirmed_term: Option<u64>,
}

impl PendingRequest {
    /// Returns the counter for this read if it is served without a read index.
    pub(crate) fn served_counter<'a>(&self, metrics: &'a StoreMetrics) -> &'a Counter {
        match self.confirmed_term {
            Some(_) => &metrics.reads_confirmed,
            None => &metrics.reads_lease,
        }
    }

    /// Returns an error if the request was cancelled or has passed its deadline, in which case it
    /// must not be started.
    pub(crate) fn abort_reason(&self, now: Duration) -> Option<Error> {
        // Planted fault: starts a request after its deadline.
        let deadline = match planted!(ProposedPastDeadline) {
            true => Duration::MAX,
            false => self.request.header.deadline,
        };
        abort_reason(&self.cancellation, deadline, now)
    }
}

/// Data that a [`ReadTask`] reads.
#[derive(Clone, Debug)]
pub enum ReadBody {
    /// Raw data.
    Raw(ReadCommand),
    /// The records of the system region.
    System,
    /// A snapshot for the caller to read.
    Snapshot {
        /// This peer's term when the read was confirmed, or 0 if the peer was no longer the leader
        /// by then.
        term: u64,
    },
}

/// Maximum number of keys in a batch get that counts as a point read.
const POINT_KEYS_MAX: usize = 16;

/// Classifies a read by its potential cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadClass {
    /// A read of a few keys. The calling thread serves the read if the keys are in memory.
    Point,
    /// A read of many keys.
    Batch,
    /// A read of key ranges.
    Scan,
}

impl ReadBody {
    pub(crate) fn class(&self) -> ReadClass {
        let ReadBody::Raw(command) = self else {
            return ReadClass::Point;
        };
        match command {
            ReadCommand::BatchGet { keys, .. } if keys.len() > POINT_KEYS_MAX => ReadClass::Batch,
            ReadCommand::Get { .. } | ReadCommand::Ttl { .. } | ReadCommand::BatchGet { .. } => {
                ReadClass::Point
            }
            ReadCommand::Scan { .. }
            | ReadCommand::BatchScan { .. }
            | ReadCommand::Checksum { .. }
            | ReadCommand::Dump { .. } => ReadClass::Scan,
        }
    }
}

/// How a read evaluates the expiry of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Uses only the region clock.
    RegionClock,
    /// Uses the region clock, but also checks this store's time, which may be ahead. A value may
    /// have expired by that time but not yet by the region clock. A leader then advances the region
    /// clock with a log entry, and retries the read. A follower redirects the client to the leader.
    Local {
        /// This store's time when the read began, in milliseconds since 1970.
        time_ms: u64,
    },
}

/// A read that is ready to be served, because the applied state is recent enough. The read may use
/// any engine snapshot that is taken after this task was created.
#[derive(Debug)]
pub struct ReadTask {
    /// The region to which ranges are clipped.
    pub region: Arc<Region>,
    /// The region's Raft shard.
    pub shard: usize,
    /// What to read.
    pub body: ReadBody,
    /// How expiry is evaluated.
    pub expiry: Expiry,
    /// Maximum size of the keys and values in the response. A single pair may exceed it.
    pub response_bytes_max: usize,
    /// The deadline on the driver's monotonic clock.
    pub deadline: Duration,
    /// Set when the sender cancels the request.
    pub cancellation: Cancellation,
    /// Published state of the region's peer.
    pub view: Arc<PeerView>,
    /// The value of `PeerView::data_epoch` when the read was issued. If it has changed since, the
    /// region's data may have been cleared.
    pub data_epoch: u64,
    /// Receives the result.
    pub reply: Reply,
}

impl ReadTask {
    /// Returns an error if the read's engine snapshot may not hold the region's data. That is the
    /// case if the data was cleared, the region is frozen, or the region's range has changed. Must
    /// be called after the snapshot was taken.
    pub(crate) fn superseded(&self) -> Option<Error> {
        let region_id = self.region.id;
        if self.view.range_version() != self.region.range_version() {
            // An empty list of current regions makes the client look up the region again.
            let current = Vec::new();
            return Some(Error::EpochNotMatch { region_id, current });
        }
        // Planted fault: skips the data epoch check, so the read may see cleared data.
        let moved = self.view.data_epoch() != self.data_epoch && !planted!(ReadWithoutSecondCheck);
        // Refuse a snapshot request if the term has changed, because the snapshot could then
        // contain writes from a later leader, which the caller does not expect.
        let is_deposed =
            matches!(self.body, ReadBody::Snapshot { term } if term != self.view.term());
        let is_frozen = self.view.is_frozen() && !planted!(FrozenCheckedTooEarly);
        (moved || is_deposed || is_frozen).then_some(Error::NotLeader {
            region_id,
            leader: None,
        })
    }

    /// Returns an error if the read was cancelled or has passed its deadline.
    pub(crate) fn abort_reason(&self, now: Duration) -> Option<Error> {
        abort_reason(&self.cancellation, self.deadline, now)
    }
}

fn abort_reason(cancellation: &Cancellation, deadline: Duration, now: Duration) -> Option<Error> {
    if cancellation.is_cancelled() {
        Some(Error::Cancelled)
    } else if deadline <= now {
        Some(Error::DeadlineExceeded)
    } else {
        None
    }
}
