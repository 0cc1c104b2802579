//! Request errors, with the details that clients need to decide what to do next.

use bytes::Bytes;
use strata_proto::errorpb::WriteStamp;
use strata_proto::metapb::{Peer, Region};
use strata_proto::refusal::{DISK_FULL, TOO_LARGE, TTL_TOO_LONG};

/// Free space of a disk that is nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskShortage {
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Value of `store.reserve-space`, in bytes. This much space is kept free for writes that were
    /// already accepted.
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

/// The reason why a request was not served.
///
/// Every variant except [`Error::Undetermined`] guarantees that the request has not taken effect
/// and never will.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// This peer is not the leader. The client retries on the leader, or asks the scheduler.
    #[error("region {region_id}: this peer is not the leader, the leader is {leader:?}")]
    NotLeader {
        /// The requested region.
        region_id: u64,
        /// The leader according to this peer, or `None` if it knows of no leader.
        leader: Option<Peer>,
    },
    /// This store has no peer of the region, or clients may not access the region.
    #[error("region {region_id} is not on this store")]
    RegionNotFound {
        /// The requested region.
        region_id: u64,
    },
    /// The key is outside the region.
    #[error("the key is not in region {region_id}")]
    KeyNotInRegion {
        /// Key as the client sent it.
        key: Bytes,
        /// The requested region.
        region_id: u64,
        /// The region's start key. Like all region boundaries, it may be memcomparable-encoded.
        start_key: Bytes,
        /// The region's exclusive end key, or empty if it is unbounded.
        end_key: Bytes,
    },
    /// The region has changed since the client looked it up. The error lists the current regions.
    #[error("region {region_id}: the epoch does not match")]
    EpochNotMatch {
        /// The requested region.
        region_id: u64,
        /// This store's regions that now cover the range, starting with the requested region.
        current: Vec<Region>,
    },
    /// The sender's term is stale, or a different entry was committed at the command's index. The
    /// command was not executed, and the client retries it.
    #[error("region {region_id}: the command is stale")]
    StaleCommand {
        /// The requested region.
        region_id: u64,
    },
    /// The request's stamp is from another term, or was revoked. The client repeats the request with the
    /// current one.
    #[error("the write's stamp is outdated")]
    StaleStamp {
        /// The leader's current stamp.
        current: WriteStamp,
    },
    /// The request was meant for another store.
    #[error("the request is for store {requested}, this is store {actual}")]
    StoreNotMatch {
        /// The store that the request specified.
        requested: u64,
        /// This store.
        actual: u64,
    },
    /// The request was meant for another peer of the region.
    #[error("the request is for peer {requested}, this is peer {actual}")]
    MismatchPeerId {
        /// The peer that the request specified.
        requested: u64,
        /// Peer of the region on this store.
        actual: u64,
    },
    /// A queue was full, or the request would have waited too long.
    #[error("the server is busy: {reason}")]
    ServerIsBusy {
        /// The queue or limit that was exhausted.
        reason: &'static str,
        /// Suggested delay before a retry, in milliseconds.
        backoff_ms: u64,
    },
    /// A single command exceeds the maximum entry size.
    #[error(
        "region {region_id}: an entry of {}", TOO_LARGE.about(.entry_bytes, .limit_bytes)
    )]
    RaftEntryTooLarge {
        /// The requested region.
        region_id: u64,
        /// Encoded size of the entry.
        entry_bytes: u64,
        /// Maximum entry size.
        limit_bytes: u64,
    },
    /// The result of a read exceeds the maximum response size. The client must request fewer rows
    /// or keys. TiKV's protocol has no region error for this case, so it is sent as
    /// RaftEntryTooLarge, which TiKV clients return to the application without retrying.
    #[error(
        "region {region_id}: the response is larger than {limit_bytes} bytes \
         (store.max-answer-size): request fewer rows or keys at a time"
    )]
    ResponseTooLarge {
        /// The requested region.
        region_id: u64,
        /// Maximum response size.
        limit_bytes: u64,
    },
    /// The leader is new and has not committed an entry of its term yet.
    #[error("region {region_id}: no read index yet")]
    ReadIndexNotReady {
        /// The requested region.
        region_id: u64,
    },
    /// Too many of the region's stores are short of disk space. Writes are refused, but reads, raw
    /// deletes and range deletions still work.
    #[error(
        "{}: writes resume when space is available; reads, raw deletes and \
         `strata txn delete-range` still work",
        DISK_FULL.about(.store_id, .shortage.map_or(String::new(), |shortage| format!(" ({shortage})")))
    )]
    DiskFull {
        /// A store that lacks space.
        store_id: u64,
        /// The disk's free space and reserved space. Set only if `store_id` is this store.
        shortage: Option<DiskShortage>,
    },
    /// The request needs a corrupt or missing file. The client retries, because another replica is
    /// about to take over.
    #[error("this node's data is damaged: {0}")]
    Damaged(String),
    /// Like `Damaged`, but no other replica is expected to take over, so the client does not retry.
    /// `strata-client` recognises this error by the beginning of its message.
    #[error("this node's data is damaged: {0}; see `strata why`")]
    Unreadable(String),
    /// The deadline passed before the request was proposed or read.
    #[error("the deadline passed")]
    DeadlineExceeded,
    /// The sender cancelled the request before it was proposed or read.
    #[error("the request was cancelled")]
    Cancelled,
    /// The write was proposed, but this store cannot tell whether it will take effect. It may still
    /// be executed later. This happens if the peer lost leadership, the store is stopping, or the
    /// deadline passed. The client receives NotLeader if another peer is the leader, and a
    /// retryable error otherwise.
    #[error("region {region_id}: the outcome of the write is not known")]
    Undetermined {
        /// The requested region.
        region_id: u64,
        /// The leader according to this peer.
        leader: Option<Peer>,
    },
    /// The request can never be served.
    #[error("{0}")]
    Invalid(#[from] InvalidRequest),
    /// The store is stopping, or an engine failed.
    #[error("the store is stopping: {0}")]
    Stopping(String),
}

/// The reason why a request can never be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// The key is longer than the store allows.
    #[error("a key of {}", TOO_LARGE.about(.bytes, .limit_bytes))]
    KeyTooLarge {
        /// Length of the key.
        bytes: usize,
        /// Maximum key length.
        limit_bytes: usize,
    },
    /// A range's end key precedes its start key.
    #[error("the end key precedes the start key")]
    RangeInverted,
    /// An API v2 key is too short to contain a mode and keyspace, or has the wrong mode.
    #[error("the key is not a valid API v2 key")]
    NotAVersion2Key,
    /// The session ID is not 20 bytes long.
    #[error("the session ID has {bytes} bytes, expected 20")]
    MalformedSession {
        /// Length of the ID in the request.
        bytes: usize,
    },
    /// The sequence number is 0, but sequence numbers start at 1.
    #[error("sequence numbers start at 1, not 0")]
    SequenceZero,
    /// A command that opens a session was itself sent as part of a session.
    #[error("the command cannot belong to a session")]
    NotForSessions,
    /// The TTL is so long that the expiry time cannot be represented.
    #[error("{} s", TTL_TOO_LONG.about(.seconds, .limit_seconds))]
    TtlTooLong {
        /// The requested TTL.
        seconds: u64,
        /// The maximum TTL.
        limit_seconds: u64,
    },
    /// A write has no commands, or one of its commands has no body.
    #[error("the request contains no command")]
    NoCommand,
    /// A scheduler command was sent to a region other than region 1, or a client command was sent
    /// to region 1.
    #[error("the command does not belong to this region")]
    WrongKindOfRegion,
    /// The target store of a leader transfer has no voter of the region.
    #[error("store {store_id} has no voter of region {region_id}")]
    NoVoterOnStore {
        /// The requested region.
        region_id: u64,
        /// The target store.
        store_id: u64,
    },
    /// The split request is invalid.
    #[error("region {region_id}: {cause}")]
    Split {
        /// The requested region.
        region_id: u64,
        /// The reason.
        cause: SplitError,
    },
    /// The requested merge step is invalid.
    #[error("region {region_id} cannot merge: {reason}")]
    Merge {
        /// The requested region.
        region_id: u64,
        /// The reason.
        reason: &'static str,
    },
    /// The membership change is invalid.
    #[error("region {region_id}: {cause}")]
    PeerChange {
        /// The requested region.
        region_id: u64,
        /// The reason.
        cause: PeerChangeError,
    },
}

/// The reason why a split request is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// The request contains no split key.
    #[error("no split key was specified")]
    NoKey,
    /// The request contains too many split keys.
    #[error("{keys} split keys exceed the limit of {limit} per request")]
    TooMany {
        /// Number of keys in the request.
        keys: usize,
        /// Maximum number of keys.
        limit: usize,
    },
    /// A key is duplicated or out of order.
    #[error("the split key \"{}\" is duplicated or out of order", key.escape_ascii())]
    NotAscending {
        /// The offending split key.
        key: Bytes,
    },
    /// The key is not strictly inside the region.
    #[error(
        "the split key \"{}\" is not inside the region, or is on its boundary",
        key.escape_ascii()
    )]
    NotInside {
        /// The offending split key.
        key: Bytes,
    },
    /// The split key is in the API v2 key range but is not memcomparable-encoded. API v2 clients
    /// decode the region boundaries in that range, and would fail on this key.
    #[error(
        "the split key \"{}\" is in the API v2 key range, where a boundary must be an encoded key",
        key.escape_ascii()
    )]
    NotEncoded {
        /// The offending split key.
        key: Bytes,
    },
    /// The split key is not memcomparable-encoded. Transactional clients decode region boundaries,
    /// and would fail on this key.
    #[error("{}", strata_proto::refusal::SPLIT_KEY_UNENCODED.about("API v1 keys are transactional in this cluster: ", ""))]
    Transactional,
    /// The region is the system region (region 1), which has no key range to split.
    #[error("it holds the scheduler's state and has no keys to split")]
    SystemRegion,
    /// A joint membership change is still in progress.
    #[error("the region is in a joint membership")]
    Joint,
    /// The IDs for the new regions are missing, or do not match the region's peers.
    #[error("the IDs for the new regions do not match its peers; try again")]
    Ids,
}

/// The reason why a membership change is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerChangeError {
    /// The request contains no change.
    #[error("no peer change was specified")]
    NoChange,
    /// The request contains too many changes.
    #[error("{changes} peer changes exceed the limit of {limit}")]
    TooMany {
        /// Number of changes in the request.
        changes: usize,
        /// Maximum number of changes.
        limit: usize,
    },
    /// A peer has no ID or no store.
    #[error("a change has no peer ID or no store")]
    NoId,
    /// The same peer or store appears in two changes of one request.
    #[error("peer {peer_id} or its store is specified twice")]
    NamedTwice {
        /// Peer of the second change.
        peer_id: u64,
    },
    /// A joint membership change is still in progress.
    #[error("the region is in a joint membership")]
    AlreadyJoint,
    /// There is no joint membership to leave.
    #[error("the region is not in a joint membership")]
    NotJoint,
    /// The store already has a different peer of the region. That peer must be removed first.
    #[error("store {store_id} holds peer {peer_id} of the region")]
    OtherPeerOnStore {
        /// The store in the request.
        store_id: u64,
        /// The existing peer on that store.
        peer_id: u64,
    },
    /// The peer is not on the store that the request specified.
    #[error("peer {peer_id} is on store {store_id}")]
    OtherStore {
        /// The peer in the request.
        peer_id: u64,
        /// The store that holds the peer.
        store_id: u64,
    },
    /// The region has no such peer.
    #[error("the region has no peer {peer_id}")]
    NoSuchPeer {
        /// The peer in the request.
        peer_id: u64,
    },
    /// The peer already has the requested role.
    #[error("peer {peer_id} already has this role")]
    NothingToDo {
        /// The peer in the request.
        peer_id: u64,
    },
    /// A joint change tries to remove a voter, which is not allowed. The voter must first be
    /// demoted to a learner, and can be removed afterwards.
    #[error("voter {peer_id} cannot be removed among several changes; make it a learner first")]
    VoterRemovedInJoint {
        /// The peer in the request.
        peer_id: u64,
    },
    /// The request has several changes, and none of them affects a voter. Changes to learners alone
    /// must be made one at a time.
    #[error("changes that affect only learners must be made one at a time")]
    OnlyLearners,
    /// No voter would be left.
    #[error("no voter would be left")]
    NoVoterLeft,
    /// A single-step change would remove or demote the leader. The leader must first transfer its
    /// leadership, or be demoted in a joint change.
    #[error("peer {peer_id} is the leader; transfer its leadership first")]
    Leads {
        /// The leader.
        peer_id: u64,
    },
}
