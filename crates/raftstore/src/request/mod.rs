//! Requests to a region and their answers.
//!
//! A [`Request`] comes with a [`Reply`], which the driver delivers exactly once, with an [`RegionResponse`] or
//! an [`Error`]. Dropping the [`RequestToken`] cancels the request if it is not proposed yet.

pub(crate) mod changes;
pub(crate) mod check;
pub(crate) mod dump;
pub(crate) mod gate;
pub(crate) mod limits;
pub(crate) mod pending;
pub(crate) mod serve;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb;
use strata_proto::stratapb::{DataCommand, DumpPage, RawSpace};

use crate::error::Error;
use crate::request::changes::{Changes, RegionSnapshot};
use crate::system::SystemView;

/// One request to one region.
#[derive(Clone, Debug)]
pub struct Request {
    /// Region, peer, epoch and term that it addresses, and its deadline.
    pub header: RequestHeader,
    /// The operation.
    pub body: RequestBody,
}

/// Address and deadline of a request.
#[derive(Clone, Debug, Default)]
pub struct RequestHeader {
    /// The region.
    pub region_id: u64,
    /// The peer, with its store, that the sender takes for the receiver; `None`: not checked.
    pub peer: Option<metapb::Peer>,
    /// The epoch that the sender knows; only `version` is compared. `None`: not checked.
    pub epoch: Option<metapb::RegionEpoch>,
    /// The term that the sender knows; older by more than one is refused. 0: not checked.
    pub term: u64,
    /// True: any replica may answer a read, by ReadIndex.
    pub replica_read: bool,
    /// By the driver's monotonic clock. A request that is neither proposed nor served by then is refused
    /// with `DeadlineExceeded`.
    pub deadline: Duration,
}

/// The operation that a request asks for.
#[derive(Clone, Debug)]
pub enum RequestBody {
    /// Reads raw data, linearizably.
    Read(ReadCommand),
    /// Executes the commands in order, all in one entry, which other requests may share.
    /// Answer: [`RegionResponse::Written`] with one outcome per command.
    Write(Vec<DataCommand>),
    /// Takes a snapshot on the leader. Answer: [`RegionResponse::Snapshot`].
    Snapshot,
    /// Replicates changes that were computed from a snapshot. Answer: [`RegionResponse::Written`].
    Changes(Box<Changes>),
    /// Transfers the leadership to the peer on a store. Answer: [`RegionResponse::Done`] when that peer leads.
    TransferLeader {
        /// Store of the new leader.
        to_store_id: u64,
    },
    /// Changes the peers of the region: one change in one step, several through a joint membership, which
    /// the leader leaves by itself. Both parts of the header's epoch must match. Answer:
    /// [`RegionResponse::Region`] when the change is applied; for several changes, when the joint membership is
    /// entered.
    ChangePeers {
        /// The changes; each peer and each store once.
        changes: Vec<PeerChange>,
    },
    /// Splits the region in front of each key. Both parts of the header's epoch must match. Answer:
    /// [`RegionResponse::Regions`] with all parts, when the split is applied.
    Split {
        /// Keys in the form of boundaries, ascending, inside the region.
        keys: Vec<Bytes>,
        /// Cluster-wide unique ids for the new regions and their peers;
        /// [`split_ids`](crate::split_ids) tells how many.
        ids: std::ops::Range<u64>,
    },
    /// Reads the system region, linearizably. Answer: [`RegionResponse::System`].
    SystemRead,
    /// Executes one command of the system region's state machine.
    /// Answer: [`RegionResponse::SystemWritten`].
    SystemWrite(Bytes),
}

/// One change of a region's peers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PeerChange {
    /// Whether the peer is added, and in which role, or removed.
    pub kind: PeerChangeKind,
    /// Its id and store; the role is ignored. Ids are never reused.
    pub peer: metapb::Peer,
}

/// Kind of a change of peers.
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
    /// The value of a key. Answer: [`RegionResponse::Value`].
    Get {
        /// Column family and comparison of the key.
        space: RawSpace,
        /// The key as the client sent it.
        key: Bytes,
    },
    /// The remaining time to live of a key. Answer: [`RegionResponse::Ttl`].
    Ttl {
        /// Column family and comparison of the key.
        space: RawSpace,
        /// The key as the client sent it.
        key: Bytes,
    },
    /// The values of several keys, in the order of the request; keys without a value are left out.
    /// Answer: [`RegionResponse::Pairs`].
    BatchGet {
        /// Column family and comparison of the keys.
        space: RawSpace,
        /// The keys as the client sent them.
        keys: Vec<Bytes>,
    },
    /// Pairs of a range in order. Answer: [`RegionResponse::Pairs`].
    Scan {
        /// Column family and comparison of the keys.
        space: RawSpace,
        /// Forward: inclusive lower bound. Reverse: exclusive upper bound; empty: unbounded.
        start: Bytes,
        /// Forward: exclusive upper bound; empty: unbounded. Reverse: inclusive lower bound.
        end: Bytes,
        /// Most pairs in the answer.
        limit: u32,
        /// True: values are left empty.
        key_only: bool,
        /// True: descending order.
        reverse: bool,
    },
    /// Pairs of several ranges, in the order of the ranges. Answer: [`RegionResponse::Pairs`].
    BatchScan {
        /// Column family and comparison of the keys.
        space: RawSpace,
        /// `(start, end)` of each range, as in [`ReadCommand::Scan`].
        ranges: Vec<(Bytes, Bytes)>,
        /// Most pairs of each range.
        each_limit: u32,
        /// True: values are left empty.
        key_only: bool,
        /// True: each range in descending order.
        reverse: bool,
    },
    /// CRC-64/XZ over key then value of each pair, all XORed, by the region's clock.
    /// Answer: [`RegionResponse::Checksum`].
    Checksum {
        /// Column family and comparison of the keys.
        space: RawSpace,
        /// Half-open ranges `(start, end)`; an empty end is unbounded.
        ranges: Vec<(Bytes, Bytes)>,
    },
    /// The first pairs of a range, with their expiry times. Answer: [`RegionResponse::Page`].
    Dump {
        /// Column family of the keys.
        space: RawSpace,
        /// Inclusive lower bound within the region, in the form of a boundary.
        start: Bytes,
        /// Exclusive upper bound in that form; empty: unbounded.
        end: Bytes,
    },
}

/// Result of a request that succeeded.
#[derive(Clone)]
pub enum RegionResponse {
    /// The value of a key; `None`: there is none, or it has expired.
    Value(Option<Bytes>),
    /// Remaining seconds, 0 for a value that never expires; `None`: there is no value.
    Ttl(Option<u64>),
    /// Keys, as clients name them, with their values.
    Pairs(Vec<(Bytes, Bytes)>),
    /// Pairs with their expiry times, and where their range continues.
    Page(DumpPage),
    /// Checksum of the visible pairs.
    Checksum {
        /// CRC-64/XZ of each pair's key then value, XORed.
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
    /// All parts of a region that was split, in the order of their keys; the last has its id.
    Regions(Vec<metapb::Region>),
    /// Done, without a result.
    Done,
}

impl fmt::Debug for RegionResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegionResponse::Value(value) => f.debug_tuple("Value").field(value).finish(),
            RegionResponse::Ttl(seconds) => f.debug_tuple("Ttl").field(seconds).finish(),
            RegionResponse::Pairs(pairs) => f.debug_tuple("Pairs").field(pairs).finish(),
            RegionResponse::Page(page) => page.fmt(f),
            RegionResponse::Checksum {
                crc64,
                pairs,
                bytes,
            } => f
                .debug_struct("Checksum")
                .field("crc64", crc64)
                .field("pairs", pairs)
                .field("bytes", bytes)
                .finish(),
            RegionResponse::Written(outcomes) => f.debug_tuple("Written").field(outcomes).finish(),
            RegionResponse::Snapshot(snapshot) => write!(f, "Snapshot(term {})", snapshot.term),
            RegionResponse::System(_) => f.write_str("System"),
            RegionResponse::SystemWritten(bytes) => {
                f.debug_tuple("SystemWritten").field(bytes).finish()
            }
            RegionResponse::Region(region) => f.debug_tuple("Region").field(region).finish(),
            RegionResponse::Regions(regions) => f.debug_tuple("Regions").field(regions).finish(),
            RegionResponse::Done => f.write_str("Done"),
        }
    }
}

/// Outcome of one command of an entry. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// Executed.
    Done,
    /// The verdict of a compare-and-swap.
    CompareAndSwap {
        /// True: the new value was written.
        succeeded: bool,
        /// The value seen before, by the region's clock.
        previous: Option<Bytes>,
    },
    /// A key of the command is not in the region; the command changed nothing.
    KeyNotInRegion {
        /// The key as the client sent it.
        key: Bytes,
        /// First boundary of the region.
        start_key: Bytes,
        /// Exclusive last boundary of the region; empty: unbounded.
        end_key: Bytes,
    },
    /// The response of the system region's state machine.
    System(Bytes),
    /// A session was opened; its id, 20 bytes.
    SessionOpened(Bytes),
    /// The session of the command has expired or never existed. The command was not executed.
    SessionExpired,
    /// The sequence number is neither that of the session's last operation nor the next one. The
    /// command was not executed.
    SequenceMismatch {
        /// The command's number.
        sequence: u64,
        /// That of the session's last operation; 0: there was none.
        last_sequence: u64,
    },
    /// The value would have become longer than an entry may be. The command changed nothing.
    ValueTooLarge {
        /// Length that the value would have had, in bytes.
        bytes: u64,
        /// Largest length allowed, in bytes.
        limit_bytes: u64,
    },
    /// The command has no body that this version knows, or an impossible key. It changed nothing.
    Refused,
}

impl CommandOutcome {
    /// Bytes of the value in it.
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
/// The stepped core returns replies with their results, and the driver calls [`Reply::deliver`]. A reply
/// that is dropped instead delivers [`Error::Stopping`], so that no client waits for a stopped store. Once
/// the command is proposed it may still be executed, and a dropped reply delivers [`Error::Undetermined`].
pub struct Reply {
    deliver: Option<ReplyFn>,
    /// Region to whose log the command was proposed.
    proposed_to: Option<u64>,
}

/// Callback for the result of a request. It is called once and must not block.
pub type ReplyFn = Box<dyn FnOnce(Result<RegionResponse, Error>) + Send>;

impl Reply {
    /// Wraps the callback for the result, which must not block.
    pub fn new(deliver: impl FnOnce(Result<RegionResponse, Error>) + Send + 'static) -> Self {
        Reply {
            deliver: Some(Box::new(deliver)),
            proposed_to: None,
        }
    }

    /// Marks the command as proposed to a region's log: if the reply is dropped from now on, the outcome
    /// is unknown.
    pub(crate) fn proposed(mut self, region_id: u64) -> Self {
        self.proposed_to = Some(region_id);
        self
    }

    /// Hands the result to the sender of the request.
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

/// The sender's handle of a request. Dropping it cancels the request if it is not proposed yet;
/// [`RequestToken::detach`] lets it run.
#[derive(Debug)]
pub struct RequestToken {
    cancelled: Option<Arc<AtomicBool>>,
}

impl RequestToken {
    /// Token of a request that is answered already.
    pub(crate) fn finished() -> Self {
        RequestToken { cancelled: None }
    }

    /// A token, and the flag that is set when the token is dropped.
    pub(crate) fn new() -> (Self, Cancellation) {
        let flag = Arc::new(AtomicBool::new(false));
        (
            RequestToken {
                cancelled: Some(flag.clone()),
            },
            Cancellation { flag: Some(flag) },
        )
    }

    /// True while the request waits to be proposed or served and can still be cancelled.
    pub fn is_waiting(&self) -> bool {
        self.cancelled
            .as_ref()
            .is_some_and(|flag| Arc::strong_count(flag) > 1)
    }

    /// Observes the request, also after the token is dropped.
    pub fn watch(&self) -> RequestWatch {
        RequestWatch {
            flag: self
                .cancelled
                .as_ref()
                .map(Arc::downgrade)
                .unwrap_or_default(),
        }
    }

    /// Lets the request run to its end; it can no longer be cancelled.
    pub fn detach(mut self) {
        self.cancelled = None;
    }
}

/// Observes a request, for tests: whether it still waits, also after its token was dropped.
#[derive(Debug)]
pub struct RequestWatch {
    /// Owned by the request and by its token.
    flag: Weak<AtomicBool>,
}

impl RequestWatch {
    /// True while the request waits to be proposed or served. `token`: the token still exists.
    pub fn is_waiting(&self, token: bool) -> bool {
        self.flag.strong_count() > usize::from(token)
    }
}

impl Drop for RequestToken {
    fn drop(&mut self) {
        if let Some(flag) = &self.cancelled {
            flag.store(true, Ordering::Relaxed);
        }
    }
}

/// The request's side of a [`RequestToken`].
#[derive(Clone, Debug, Default)]
pub struct Cancellation {
    flag: Option<Arc<AtomicBool>>,
}

impl Cancellation {
    /// True once the sender has dropped the token.
    pub fn is_cancelled(&self) -> bool {
        self.flag
            .as_ref()
            .is_some_and(|flag| flag.load(Ordering::Relaxed))
    }
}
