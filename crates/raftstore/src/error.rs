//! Errors of requests, with the data that clients need for their next step.

use bytes::Bytes;
use strata_proto::metapb::{Peer, Region};

/// Free space of a disk that is nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskShortage {
    /// Bytes that are free.
    pub free_bytes: u64,
    /// Bytes that must stay free for earlier writes.
    pub reserve_bytes: u64,
}

impl std::fmt::Display for DiskShortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (free, reserve) = (self.free_bytes >> 20, self.reserve_bytes >> 20);
        write!(
            f,
            "{free} MiB free, store.reserve-space reserves {reserve} MiB"
        )
    }
}

/// Answer to a request that was not served.
///
/// Every variant but [`Error::Undetermined`] promises that the request has had no effect
/// and never will have one.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// Another replica leads, or none does. The client retries there, or asks the scheduler.
    #[error("region {region_id}: this peer is not the leader, the leader is {leader:?}")]
    NotLeader {
        /// Region that was addressed.
        region_id: u64,
        /// Leader that this peer knows; `None`: no leader is known.
        leader: Option<Peer>,
    },
    /// No peer of the region lives on this store, or the region is not for clients.
    #[error("region {region_id} is not on this store")]
    RegionNotFound {
        /// Region that was addressed.
        region_id: u64,
    },
    /// The key lies outside the region.
    #[error("the key is not in region {region_id}")]
    KeyNotInRegion {
        /// Key as the client sent it.
        key: Bytes,
        /// Region that was addressed.
        region_id: u64,
        /// First boundary of the region, as it is compared.
        start_key: Bytes,
        /// Exclusive last boundary of the region; empty: unbounded.
        end_key: Bytes,
    },
    /// The region has changed since the client looked it up. The error names the present regions.
    #[error("region {region_id}: the epoch does not match")]
    EpochNotMatch {
        /// Region that was addressed.
        region_id: u64,
        /// Regions of this store that now hold its range, the addressed one first.
        current: Vec<Region>,
    },
    /// The sender's term is too old, or another entry was committed at the index of the command. It was not
    /// executed, and the client repeats it.
    #[error("region {region_id}: the command is stale")]
    StaleCommand {
        /// Region that was addressed.
        region_id: u64,
    },
    /// The request was meant for another store.
    #[error("the request is for store {requested}, this is store {actual}")]
    StoreNotMatch {
        /// Store named by the request.
        requested: u64,
        /// This store.
        actual: u64,
    },
    /// The request was meant for another peer of the region.
    #[error("the request is for peer {requested}, this is peer {actual}")]
    MismatchPeerId {
        /// Peer named by the request.
        requested: u64,
        /// Peer of the region on this store.
        actual: u64,
    },
    /// A queue was full, or the request would have waited for too long.
    #[error("the server is busy: {reason}")]
    ServerIsBusy {
        /// What was full.
        reason: &'static str,
        /// When it makes sense to try again, in milliseconds.
        backoff_ms: u64,
    },
    /// The command alone is larger than an entry may be.
    #[error(
        "region {region_id}: an entry of {entry_bytes} bytes exceeds the limit of {limit_bytes}"
    )]
    RaftEntryTooLarge {
        /// Region that was addressed.
        region_id: u64,
        /// Encoded size of the entry.
        entry_bytes: u64,
        /// Largest size that is allowed.
        limit_bytes: u64,
    },
    /// The pairs of a read exceed the limit of an answer. The client must ask for fewer rows or keys. The
    /// protocol has no region error for this: on the wire it is RaftEntryTooLarge, which existing clients
    /// report without a retry.
    #[error(
        "region {region_id}: the response is larger than {limit_bytes} bytes \
         (store.max-answer-size): request fewer rows or keys at a time"
    )]
    ResponseTooLarge {
        /// Region that was addressed.
        region_id: u64,
        /// Largest answer that is allowed.
        limit_bytes: u64,
    },
    /// The leader is new and has not committed an entry of its term yet.
    #[error("region {region_id}: no read index yet")]
    ReadIndexNotReady {
        /// Region that was addressed.
        region_id: u64,
    },
    /// The disk is nearly full; writes are refused, but not reads, raw deletes and range deletions.
    #[error(
        "the disk of store {store_id} is nearly full ({shortage}): writes resume when space is \
         available; reads, raw deletes and `strata txn delete-range` still work"
    )]
    DiskFull {
        /// This store.
        store_id: u64,
        /// How much there is, and should be.
        shortage: DiskShortage,
    },
    /// The deadline passed before the request was proposed or read.
    #[error("the deadline passed")]
    DeadlineExceeded,
    /// The sender cancelled the request before it was proposed or read.
    #[error("the request was cancelled")]
    Cancelled,
    /// The write was proposed and this store cannot tell whether it takes effect: it lost
    /// the leadership, it stops, or the deadline passed first. It may be executed later. On the
    /// wire: NotLeader where the leader is another peer, else a retryable error.
    #[error("region {region_id}: the outcome of the write is not known")]
    Undetermined {
        /// Region that was addressed.
        region_id: u64,
        /// Leader that this peer knows.
        leader: Option<Peer>,
    },
    /// The request can never be served.
    #[error("{0}")]
    Invalid(#[from] InvalidRequest),
    /// The store is stopping, or an engine failed.
    #[error("the store is stopping: {0}")]
    Stopping(String),
}

/// What is wrong with a request that can never be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// Some store may not know yet that the empty key can be written.
    #[error("the empty key can be written once every node runs this version: see `strata status`")]
    EmptyKey,
    /// Some store may not know the command for transactional writes.
    #[error("transactions are available once every node runs this version: see `strata status`")]
    TransactionsNotYet,
    /// Some store may not know the commands of a restore.
    #[error("backups and restores are available once every node runs this version")]
    BackupsNotYet,
    /// The key is longer than the store allows.
    #[error("a key of {bytes} bytes exceeds the limit of {limit_bytes}")]
    KeyTooLarge {
        /// Length of the key.
        bytes: usize,
        /// Largest length that is allowed.
        limit_bytes: usize,
    },
    /// The end of a range lies before its start.
    #[error("the end key precedes the start key")]
    RangeInverted,
    /// A key of API v2 is shorter than mode and keyspace, or of another mode.
    #[error("the key is not a valid API v2 key")]
    NotAVersion2Key,
    /// A session's id is 20 bytes.
    #[error("the session ID has {bytes} bytes, expected 20")]
    MalformedSession {
        /// Length of what was given.
        bytes: usize,
    },
    /// Sequence numbers begin with 1.
    #[error("sequence numbers start at 1, not 0")]
    SequenceZero,
    /// A session cannot be opened within a session.
    #[error("the command cannot belong to a session")]
    NotForSessions,
    /// The time to live ends beyond all clocks.
    #[error("a TTL of {seconds} s exceeds the limit of {limit_seconds} s")]
    TtlTooLong {
        /// What was asked for.
        seconds: u64,
        /// Longest that is allowed.
        limit_seconds: u64,
    },
    /// A write without any command, or a command without a body.
    #[error("the request contains no command")]
    NoCommand,
    /// A command of the scheduler's state machine outside region 1, or a command of
    /// clients within it.
    #[error("the command does not belong to this region")]
    WrongKindOfRegion,
    /// The store that shall lead holds no voter of the region.
    #[error("store {store_id} has no voter of region {region_id}")]
    NoVoterOnStore {
        /// Region that was addressed.
        region_id: u64,
        /// Store that was named.
        store_id: u64,
    },
    /// The region cannot be split in this way.
    #[error("region {region_id}: {fault}")]
    Split {
        /// Region that was addressed.
        region_id: u64,
        /// What is wrong.
        fault: SplitFault,
    },
    /// The region's peers cannot be changed in this way.
    #[error("region {region_id}: {fault}")]
    PeerChange {
        /// Region that was addressed.
        region_id: u64,
        /// What is wrong.
        fault: PeerChangeFault,
    },
}

/// Why a region cannot be split as a request asks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitFault {
    /// Some store may not know yet how to split.
    #[error("regions can be split once every node runs this version: see `strata status`")]
    NotYet,
    /// The request names no key.
    #[error("no split key was specified")]
    NoKey,
    /// More keys than are taken at one time.
    #[error("{keys} split keys exceed the limit of {limit} per request")]
    TooMany {
        /// Keys named.
        keys: usize,
        /// Most that are allowed.
        limit: usize,
    },
    /// A key is named twice, or out of order.
    #[error("the split key \"{}\" is duplicated or out of order", key.escape_ascii())]
    NotAscending {
        /// The key, as boundaries are.
        key: Bytes,
    },
    /// The key does not lie between the region's boundaries.
    #[error(
        "the split key \"{}\" is not inside the region, or is on its boundary",
        key.escape_ascii()
    )]
    NotInside {
        /// The key, as boundaries are.
        key: Bytes,
    },
    /// Clients of API v2 read boundaries among their keys as encoded keys.
    #[error(
        "the split key \"{}\" is in the API v2 key range, where a boundary must be an encoded key",
        key.escape_ascii()
    )]
    NotEncoded {
        /// The key, as boundaries are.
        key: Bytes,
    },
    /// Clients of transactions read boundaries as encoded keys.
    #[error("API v1 keys are transactional in this cluster: a split key must be an encoded key")]
    Transactional,
    /// Region 1 has no range.
    #[error("it holds the scheduler's state and has no keys to split")]
    SystemRegion,
    /// The last change of several peers has not ended.
    #[error("the region is in a joint membership")]
    Joint,
    /// The ids for the new regions are missing, or do not fit the region's peers.
    #[error("the IDs for the new regions do not match its peers; try again")]
    Ids,
}

/// Why the peers of a region cannot be changed as a request asks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerChangeFault {
    /// The request names no change.
    #[error("no peer change was specified")]
    NoChange,
    /// The request names more changes than are made at one time.
    #[error("{changes} peer changes exceed the limit of {limit}")]
    TooMany {
        /// Changes named.
        changes: usize,
        /// Most that are allowed.
        limit: usize,
    },
    /// A peer without id or without store.
    #[error("a change has no peer ID or no store")]
    NoId,
    /// A peer, or a store, stands in two changes of one request.
    #[error("peer {peer_id} or its store is specified twice")]
    NamedTwice {
        /// Peer of the second change.
        peer_id: u64,
    },
    /// The last change of several peers has not ended.
    #[error("the region is in a joint membership")]
    AlreadyJoint,
    /// There is no joint membership to leave.
    #[error("the region is not in a joint membership")]
    NotJoint,
    /// The store holds another peer of the region; it has to go first.
    #[error("store {store_id} holds peer {peer_id} of the region")]
    OtherPeerOnStore {
        /// Store named.
        store_id: u64,
        /// Its peer.
        peer_id: u64,
    },
    /// The peer lives on another store than the one named.
    #[error("peer {peer_id} is on store {store_id}")]
    OtherStore {
        /// Peer named.
        peer_id: u64,
        /// Its store.
        store_id: u64,
    },
    /// The region has no such peer.
    #[error("the region has no peer {peer_id}")]
    NoSuchPeer {
        /// Peer named.
        peer_id: u64,
    },
    /// The peer has the role already.
    #[error("peer {peer_id} already has this role")]
    NothingToDo {
        /// Peer named.
        peer_id: u64,
    },
    /// Of several changes one removes a voter: it has to become a learner with them, and
    /// is removed afterwards.
    #[error("voter {peer_id} cannot be removed among several changes; make it a learner first")]
    VoterRemovedInJoint {
        /// Peer named.
        peer_id: u64,
    },
    /// Several changes none of which concerns a voter; they are made one by one.
    #[error("changes that affect only learners must be made one at a time")]
    OnlyLearners,
    /// No voter would be left.
    #[error("no voter would be left")]
    NoVoterLeft,
    /// The leader itself would go in one step. It hands its leadership over first, or
    /// becomes a learner in a joint change.
    #[error("peer {peer_id} is the leader; transfer its leadership first")]
    Leads {
        /// The leader.
        peer_id: u64,
    },
}
