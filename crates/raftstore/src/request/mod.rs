//! Requests to a region, and their responses.
//!
//! Each [`Request`] has a [`Reply`], which the driver delivers exactly once, with a
//! [`RegionResponse`] or an [`Error`]. Dropping the [`RequestToken`] cancels the request if it has
//! not been proposed yet.

pub(crate) mod changes;
pub(crate) mod check;
mod copies;
pub(crate) mod dump;
pub(crate) mod key_ranges;
pub(crate) mod limits;
pub(crate) mod pending;
pub(crate) mod serve;
pub(crate) mod timeline;

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::ConfChangeType;
use strata_proto::errorpb::WriteStamp;
use strata_proto::metapb;
use strata_proto::raft_cmdpb::ChangePeerRequest;
use strata_proto::stratapb::{AddResult, DataCommand, DumpPage, MergeCommand, RawSpace};

use crate::error::Error;
use crate::request::changes::{Changes, RegionSnapshot};
use crate::request::key_ranges::KeyRanges;
use crate::request::timeline::{Shared, Timeline};
use crate::system::SystemView;

/// One request to one region.
#[derive(Clone, Debug)]
pub struct Request {
    /// The target (region, peer, epoch and term) and the deadline.
    pub header: RequestHeader,
    /// The operation.
    pub body: RequestBody,
}

/// The target and deadline of a request.
#[derive(Clone, Debug, Default)]
pub struct RequestHeader {
    /// The region.
    pub region_id: u64,
    /// The peer and store that the sender expects to reach. Not checked if `None`.
    pub peer: Option<metapb::Peer>,
    /// The epoch that the sender knows. Data requests compare only `version`. Not checked if
    /// `None`.
    pub epoch: Option<metapb::RegionEpoch>,
    /// The latest term that the sender knows. The request is refused if the peer's term is higher
    /// by two or more. Not checked if 0.
    pub term: u64,
    /// The stamp with which the sender can revoke this request later. Not checked if `None`.
    pub stamp: Option<WriteStamp>,
    /// Whether any replica may serve a read, using ReadIndex.
    pub replica_read: bool,
    /// The deadline on the driver's monotonic clock. A request that has not been proposed or served
    /// by then fails with `DeadlineExceeded`.
    pub deadline: Duration,
}

/// The operation that a request asks for.
#[derive(Clone, Debug)]
pub enum RequestBody {
    /// Reads raw data, linearizably.
    Read(ReadCommand),
    /// Executes the commands in order, all in one log entry. The entry may also contain the
    /// commands of other requests. Response: [`RegionResponse::Written`] with one outcome per
    /// command.
    Write(Vec<DataCommand>),
    /// Takes a snapshot on the leader. Response: [`RegionResponse::Snapshot`].
    Snapshot {
        /// Whether the snapshot may come from a leader that has been replaced without knowing it,
        /// which saves a round trip. The caller may then rely on it only after changes have been
        /// replicated in its term, or a snapshot that is not tentative has had the same term.
        is_tentative: bool,
    },
    /// Replicates engine writes that the leader has computed from a snapshot, as transactions do.
    /// Response: [`RegionResponse::Written`].
    Changes(Box<Changes>),
    /// Transfers leadership to the peer on a store. Response: [`RegionResponse::Done`] once that
    /// peer is the leader.
    TransferLeader {
        /// Store of the new leader.
        to_store_id: u64,
    },
    /// Changes the region's membership. A single change takes one step. Multiple changes use a
    /// joint membership, which the leader then exits automatically. The header's `conf_ver` and
    /// `version` must both match.
    ///
    /// Response: [`RegionResponse::Region`]. For a single change, it is sent once the change is
    /// applied. For multiple changes, it is sent once the joint membership is entered.
    ChangePeers {
        /// The changes. Each peer and each store may appear only once.
        changes: Vec<PeerChange>,
    },
    /// Splits the region, with each key becoming the start key of a region. The header's `conf_ver`
    /// and `version` must both match. Response: [`RegionResponse::Regions`] with all resulting
    /// regions, once the split is applied.
    Split {
        /// Split keys, encoded like region boundaries. They must be ascending and inside the
        /// region.
        keys: Vec<Bytes>,
        /// Cluster-wide unique IDs for the new regions and their peers.
        /// [`split_ids`](crate::split_ids) returns how many are needed.
        ids: std::ops::Range<u64>,
        /// The new boundaries are protected from automatic merges until this time, in milliseconds
        /// since 1970.
        keep_until_ms: u64,
    },
    /// Executes one step of a merge, as an entry in the log of the source or the target. Response:
    /// [`RegionResponse::Done`] once the step is applied.
    Merge(MergeCommand),
    /// Appends an entry at which each replica takes a [`Checkpoint`](crate::Checkpoint). Response:
    /// [`RegionResponse::Done`] once the leader has applied it.
    Checkpoint {
        /// Identifies the readers that wait for the checkpoint.
        comparison_id: u64,
    },
    /// Reads the system region, linearizably. Response: [`RegionResponse::System`].
    SystemRead,
    /// Executes one command of the system region's state machine. Response:
    /// [`RegionResponse::SystemWritten`].
    SystemWrite(Bytes),
}

/// Expands to a pattern that matches every request that is proposed as an admin command. The macro
/// lets a `match` on [`RequestBody`] be exhaustive without listing each of these requests.
macro_rules! admin_request {
    () => {
        RequestBody::ChangePeers { .. }
            | RequestBody::Split { .. }
            | RequestBody::Merge(_)
            | RequestBody::Checkpoint { .. }
    };
}
pub(crate) use admin_request;

/// One change to a region's membership.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PeerChange {
    /// Whether the peer is added as a voter, added as a learner, or removed.
    pub kind: PeerChangeKind,
    /// The peer's ID and store. Its role is ignored. IDs are never reused.
    pub peer: metapb::Peer,
}

impl PeerChange {
    /// Decodes a change. Returns `None` if it has no peer, or this version does not know its type.
    #[must_use]
    pub fn decode(request: &ChangePeerRequest) -> Option<Self> {
        let kind = match ConfChangeType::try_from(request.change_type).ok()? {
            ConfChangeType::AddNode => PeerChangeKind::AddVoter,
            ConfChangeType::AddLearnerNode => PeerChangeKind::AddLearner,
            ConfChangeType::RemoveNode => PeerChangeKind::Remove,
        };
        Some(PeerChange {
            kind,
            peer: request.peer?,
        })
    }
}

/// The kind of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerChangeKind {
    /// Adds a voter, or promotes a learner.
    AddVoter,
    /// Adds a learner, or demotes a voter.
    AddLearner,
    /// Removes the peer, which then destroys itself.
    Remove,
}

/// A read of raw data. Ranges are clipped to the region.
#[derive(Clone, Debug)]
pub enum ReadCommand {
    /// Reads the value of a key. Response: [`RegionResponse::Value`].
    Get {
        /// The key space, which determines the column family and how the key is compared.
        space: RawSpace,
        /// The key as the client sent it.
        key: Bytes,
    },
    /// Reads the remaining TTL of a key. Response: [`RegionResponse::Ttl`].
    Ttl {
        /// The key space, which determines the column family and how the key is compared.
        space: RawSpace,
        /// The key as the client sent it.
        key: Bytes,
    },
    /// Reads the values of several keys, in request order. Keys with no value are omitted.
    /// Response: [`RegionResponse::Pairs`].
    BatchGet {
        /// The key space, which determines the column family and how keys are compared.
        space: RawSpace,
        /// The keys as the client sent them.
        keys: Vec<Bytes>,
    },
    /// Reads the pairs in a range, in order. Response: [`RegionResponse::Pairs`].
    Scan {
        /// The key space, which determines the column family and how keys are compared.
        space: RawSpace,
        /// Where the scan begins. For a forward scan, this is the inclusive lower bound. For a
        /// reverse scan, it is the exclusive upper bound, or empty if unbounded.
        start: Bytes,
        /// Where the scan ends. For a forward scan, this is the exclusive upper bound, or empty if
        /// unbounded. For a reverse scan, it is the inclusive lower bound.
        end: Bytes,
        /// Maximum number of pairs in the response.
        limit: u32,
        /// Lowers the store's limit on the size of the response.
        bytes_max: Option<std::num::NonZeroU32>,
        /// Whether the response is [`RegionResponse::PairsWithTtls`] instead.
        with_ttls: bool,
        /// Whether to return only the keys, with empty values.
        key_only: bool,
        /// Whether to scan in descending order.
        reverse: bool,
        /// If set, keys outside these ranges are skipped, and do not count towards the limit.
        within: Option<KeyRanges>,
    },
    /// Reads the pairs in several ranges, one range after another. Response:
    /// [`RegionResponse::Pairs`].
    BatchScan {
        /// The key space, which determines the column family and how keys are compared.
        space: RawSpace,
        /// `(start, end)` of each range, as in [`ReadCommand::Scan`].
        ranges: Vec<(Bytes, Bytes)>,
        /// Maximum number of pairs per range.
        each_limit: u32,
        /// Whether to return only the keys, with empty values.
        key_only: bool,
        /// Whether to scan each range in descending order.
        reverse: bool,
        /// If set, keys outside these ranges are skipped, and do not count towards the limit.
        within: Option<KeyRanges>,
    },
    /// Computes a CRC-64/XZ for each pair, over the key and then the value, and combines the
    /// results with XOR. Expiry is evaluated against the region clock. Response:
    /// [`RegionResponse::Checksum`].
    Checksum {
        /// The key space, which determines the column family and how keys are compared.
        space: RawSpace,
        /// Half-open ranges `(start, end)`; an empty end is unbounded.
        ranges: Vec<(Bytes, Bytes)>,
    },
    /// Reads the first pairs in a range, with their expiry times. Response:
    /// [`RegionResponse::Page`].
    Dump {
        /// The key space, which determines the column family.
        space: RawSpace,
        /// Inclusive lower bound, encoded like a region boundary. It must be within the region.
        start: Bytes,
        /// Exclusive upper bound, encoded like a region boundary, or empty if unbounded.
        end: Bytes,
    },
}

/// Result of a request that succeeded.
#[derive(Clone, Debug)]
pub enum RegionResponse {
    /// The value of a key, or `None` if it does not exist or has expired.
    Value(Option<Bytes>),
    /// The remaining TTL in seconds, 0 for a value that never expires, or `None` if there is no
    /// value.
    Ttl(Option<u64>),
    /// Key-value pairs, with the keys in the form that clients use.
    Pairs(Vec<(Bytes, Bytes)>),
    /// The same, and the remaining TTL of each pair.
    PairsWithTtls(Vec<(Bytes, Bytes)>, Vec<u64>),
    /// Pairs with their expiry times, and the key at which the range continues.
    Page(DumpPage),
    /// Checksum of the visible pairs.
    Checksum {
        /// The XOR of each pair's CRC-64/XZ, taken over the key and then the value.
        crc64: u64,
        /// Number of pairs.
        pairs: u64,
        /// Sum of the lengths of keys and values.
        bytes: u64,
    },
    /// One outcome per command, in order.
    Written(Vec<CommandOutcome>),
    /// The region as of an engine snapshot.
    Snapshot(RegionSnapshot),
    /// The system region as of an engine snapshot.
    System(Arc<dyn SystemView>),
    /// The response of the system region's state machine.
    SystemWritten(Bytes),
    /// The region after a change.
    Region(metapb::Region),
    /// All parts of a split region, in key order. The last part keeps the region's ID.
    Regions(Vec<metapb::Region>),
    /// The request succeeded and has no result.
    Done,
}

/// The outcome of one command in an entry. It is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command was executed.
    Done,
    /// The result of a compare-and-swap.
    CompareAndSwap {
        /// Whether the new value was written.
        succeeded: bool,
        /// The previous value, unless it had expired according to the region clock.
        previous: Option<Bytes>,
    },
    /// The result of a command that adds to a counter.
    Add(AddResult),
    /// A key of the command is not in the region; the command changed nothing.
    KeyNotInRegion {
        /// The key as the client sent it.
        key: Bytes,
        /// The region's start key.
        start_key: Bytes,
        /// The region's exclusive end key, or empty if it is unbounded.
        end_key: Bytes,
    },
    /// The response of the system region's state machine.
    System(Bytes),
    /// A session was opened. Contains its 20-byte ID.
    SessionOpened(Bytes),
    /// The session of the command has expired or never existed. The command was not executed.
    SessionExpired,
    /// The command's sequence number neither repeats the session's last sequence number nor
    /// directly follows it. The command was not executed.
    SequenceMismatch {
        /// The command's sequence number.
        sequence: u64,
        /// The sequence number of the session's last operation, or 0 if there was none.
        last_sequence: u64,
    },
    /// The value would have exceeded the maximum entry size. The command changed nothing.
    ValueTooLarge {
        /// The length of the rejected value, in bytes.
        bytes: u64,
        /// Largest length allowed, in bytes.
        limit_bytes: u64,
    },
    /// The value is in a damaged file, so the command changed nothing. This outcome occurs only in
    /// a region with a single replica.
    Unreadable(String),
    /// The command is not valid for this region or has an invalid key. It changed nothing.
    Refused,
}

impl CommandOutcome {
    /// Returns the size of the value in this outcome.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            CommandOutcome::CompareAndSwap {
                previous: Some(value),
                ..
            }
            | CommandOutcome::System(value) => value.len(),
            _ => 0,
        }
    }
}

/// Delivers the result of one request, exactly once.
///
/// The shards return replies with their results, and the driver calls [`Reply::deliver`].
///
/// Dropping a reply delivers an error, so that no client waits for a stopped store. The error is
/// [`Error::Stopping`] if the command has not been proposed. Otherwise it is
/// [`Error::Undetermined`], because a proposed command may still be executed.
pub struct Reply {
    deliver: Option<ReplyFn>,
    /// The region in whose log the command was proposed.
    proposed_to: Option<u64>,
    /// Empty, except in a write that has been proposed.
    pub(crate) timeline: Timeline,
}

/// Callback for the result of a request. It is called once and must not block.
pub type ReplyFn = Box<dyn FnOnce(Result<RegionResponse, Error>) + Send>;

impl Reply {
    /// Creates a reply that passes the result to `deliver`. The callback must not block.
    pub fn new(deliver: impl FnOnce(Result<RegionResponse, Error>) + Send + 'static) -> Self {
        Reply {
            deliver: Some(Box::new(deliver)),
            proposed_to: None,
            timeline: Timeline::default(),
        }
    }

    /// Marks the command as proposed to a region's log. If the reply is dropped after this call, it
    /// delivers `Undetermined`.
    pub(crate) fn proposed(mut self, region_id: u64) -> Self {
        self.proposed_to = Some(region_id);
        self
    }

    /// Passes the result to the sender of the request.
    pub fn deliver(mut self, result: Result<RegionResponse, Error>) {
        if let Some(deliver) = self.deliver.take() {
            deliver(result);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(deliver) = self.deliver.take() {
            deliver(Err(match self.proposed_to {
                None => Error::Stopping("the request was dropped".to_owned()),
                Some(region_id) => Error::Undetermined {
                    region_id,
                    leader: None,
                },
            }));
        }
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

/// The sender's handle to a request. Dropping it cancels the request if it has not been proposed
/// yet. Use [`RequestToken::detach`] to let the request run.
#[derive(Debug)]
pub struct RequestToken {
    cancelled: Option<Arc<Shared>>,
}

impl RequestToken {
    /// Returns the token for a request that has already completed.
    pub(crate) fn finished() -> Self {
        RequestToken { cancelled: None }
    }

    /// Creates a token, and the flag that is set when the token is dropped.
    pub(crate) fn new() -> (Self, Cancellation) {
        let flag = Arc::new(Shared::default());
        (
            RequestToken {
                cancelled: Some(flag.clone()),
            },
            Cancellation {
                timeline: Timeline(Some(flag)),
            },
        )
    }

    /// Returns whether the request is waiting to be proposed or served, and so can still be
    /// cancelled.
    pub fn is_waiting(&self) -> bool {
        self.cancelled
            .as_ref()
            .is_some_and(|flag| Arc::strong_count(flag) > 1 && !flag.is_proposed())
    }

    /// Returns the request's timeline. While it is held, [`RequestToken::is_waiting`] may stay true.
    pub fn timeline(&self) -> Timeline {
        Timeline(self.cancelled.clone())
    }

    /// Returns a handle that observes the request, even after the token is dropped.
    pub fn watch(&self) -> RequestWatch {
        RequestWatch {
            flag: self
                .cancelled
                .as_ref()
                .map(Arc::downgrade)
                .unwrap_or_default(),
        }
    }

    /// Lets the request run to completion. It can no longer be cancelled.
    pub fn detach(mut self) {
        self.cancelled = None;
    }
}

/// Lets tests observe whether a request is still waiting, even after its token is dropped.
#[derive(Debug)]
pub struct RequestWatch {
    /// The cancellation flag. The request and its token each hold a strong reference, so the
    /// reference count shows whether a request that has not been proposed is still waiting.
    flag: Weak<Shared>,
}

impl RequestWatch {
    /// Returns whether the request is waiting to be proposed or served. Pass true for `token` if
    /// the request's `RequestToken` has not been dropped yet.
    pub fn is_waiting(&self, token: bool) -> bool {
        self.flag.strong_count() > usize::from(token)
            && self.flag.upgrade().is_some_and(|flag| !flag.is_proposed())
    }
}

impl Drop for RequestToken {
    fn drop(&mut self) {
        if let Some(flag) = &self.cancelled {
            flag.is_cancelled.store(true, Ordering::Relaxed);
        }
    }
}

/// Tells the store whether the sender has cancelled a request by dropping its [`RequestToken`].
#[derive(Clone, Debug, Default)]
pub struct Cancellation {
    pub(crate) timeline: Timeline,
}

impl Cancellation {
    /// Returns whether the sender has dropped the token.
    pub fn is_cancelled(&self) -> bool {
        self.timeline
            .0
            .as_ref()
            .is_some_and(|flag| flag.is_cancelled.load(Ordering::Relaxed))
    }
}
