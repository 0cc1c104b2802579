//! Requests that have passed the gate.
//!
//! A [`PendingRequest`] carries the request and its reply to the region's shard. There a write becomes part
//! of a proposal. A read becomes a [`ReadTask`] as soon as the applied state is recent enough.

use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::Region;
use strata_raft::planted;

use crate::error::Error;
use crate::local_regions::{PeerView, range_version};
use crate::request::{Cancellation, ReadCommand, Reply, Request};

/// A request that waits to be served.
#[derive(Debug)]
pub struct PendingRequest {
    /// The request.
    pub request: Request,
    /// Takes the result.
    pub reply: Reply,
    /// Set when the sender cancels the request.
    pub cancellation: Cancellation,
    /// Encoded size of its commands in bytes; 0 for reads.
    pub bytes: usize,
    /// When it came to the gate, by the driver's clock.
    pub arrived: Duration,
    /// When the region's shard took it from the inbox; until then the same as `arrived`.
    pub taken: Duration,
    /// A write's place in the shard's throttle; 0 if it need not wait.
    pub ticket: u64,
}

impl PendingRequest {
    /// The error for a request that was cancelled or has passed its deadline; it must not be started.
    pub(crate) fn given_up(&self, now: Duration) -> Option<Error> {
        // Planted: nothing is begun behind its deadline.
        let deadline = match planted!(ProposedPastDeadline) {
            true => Duration::MAX,
            false => self.request.header.deadline,
        };
        given_up(&self.cancellation, deadline, now)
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
        /// The term in which this peer led when the read was confirmed; 0: it no longer did.
        term: u64,
    },
}

/// Most keys of a batch get that counts as a point read.
const POINT_KEYS_MAX: usize = 16;

/// How much work a read may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadClass {
    /// A few keys. The calling thread serves it if they are in memory.
    Point,
    /// Many keys.
    Batch,
    /// Ranges.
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

/// How a read may judge the expiry of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// By the region's clock alone.
    RegionClock,
    /// By the region's clock, which may lag behind the leader's time. If a value has expired by the
    /// leader's time alone, a clock entry is proposed first and the read served again.
    Leader {
        /// The leader's time when the read began, in milliseconds since 1970.
        time_ms: u64,
    },
}

/// A read that can be served: the applied state is recent enough. Any engine snapshot taken from now on
/// will do.
#[derive(Debug)]
pub struct ReadTask {
    /// The region to which ranges are clipped.
    pub region: Arc<Region>,
    /// The raft shard of the region.
    pub shard: usize,
    /// What to read.
    pub body: ReadBody,
    /// How expiry is judged.
    pub expiry: Expiry,
    /// Most bytes of keys and values in the answer. A single pair may have more.
    pub response_bytes_max: usize,
    /// Deadline by the driver's clock.
    pub deadline: Duration,
    /// Set when the sender cancels the request.
    pub cancellation: Cancellation,
    /// Published state of the region's peer.
    pub view: Arc<PeerView>,
    /// Data epoch of the view when the read was issued.
    pub data_epoch: u64,
    /// Takes the result.
    pub reply: Reply,
}

impl ReadTask {
    /// The error for a read whose engine snapshot may not hold the region's data: they were cleared, or
    /// the region's range has changed. Must be called after the snapshot was taken.
    pub(crate) fn superseded(&self) -> Option<Error> {
        let region_id = self.region.id;
        if self.view.range_version() != range_version(&self.region) {
            // The client looks the region up again.
            let current = Vec::new();
            return Some(Error::EpochNotMatch { region_id, current });
        }
        // Planted: cleared data are not read.
        let moved = self.view.data_epoch() != self.data_epoch && !planted!(ReadWithoutSecondCheck);
        // A later leader's entries may be in the snapshot, and the caller would take it for one of its own term.
        let is_deposed =
            matches!(self.body, ReadBody::Snapshot { term } if term != self.view.term());
        (moved || is_deposed).then_some(Error::NotLeader {
            region_id,
            leader: None,
        })
    }

    /// The error for a read that was cancelled or has passed its deadline.
    pub(crate) fn given_up(&self, now: Duration) -> Option<Error> {
        given_up(&self.cancellation, self.deadline, now)
    }
}

fn given_up(cancellation: &Cancellation, deadline: Duration, now: Duration) -> Option<Error> {
    if cancellation.is_cancelled() {
        Some(Error::Cancelled)
    } else if deadline <= now {
        Some(Error::DeadlineExceeded)
    } else {
        None
    }
}
