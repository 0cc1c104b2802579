//! All violations that the checkers report.

use bytes::Bytes;

use strata_checker::linearizability;
use strata_checker::txn_history::Anomaly;

/// A violated property.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Violation {
    /// The history is not linearizable, or the checker abandoned its search for a linearization.
    #[error("{0}")]
    History(#[from] linearizability::Fault),
    /// The history of transactions violates snapshot isolation.
    #[error("{0}")]
    Isolation(Anomaly),
    /// A lock is older than the GC safe point, or GC has failed to delete obsolete data.
    #[error("garbage collection: {0}")]
    GarbageCollection(String),
    /// The change feed has missed or invented a change, or has resolved a timestamp too early.
    #[error("change feed: {0}")]
    Feed(String),
    /// A conditional write has committed although a check did not hold, or a lock had two holders.
    #[error("conditional writes: {0}")]
    Condition(String),
    /// A key has expired early, late or twice, or a counter has a wrong sum.
    #[error("expiry and counters: {0}")]
    Expiry(String),
    /// Garbage collection has rolled back a live transaction: one that started after the safe point
    /// and has not expired.
    #[error("a live transaction is aborted: {0}")]
    LiveTransactionAborted(String),
    /// A waiting lock request acquired its lock even though the transaction was rolled back during
    /// the wait.
    #[error("transaction {start_ts} got the lock on {keys:?} after its wait was rolled back")]
    CancelledWaiterLocked {
        /// Start timestamp of the transaction.
        start_ts: u64,
        /// The keys of the request.
        keys: Vec<Bytes>,
    },
    /// An acknowledged write is missing from the final value.
    #[error("key \"{}\": acknowledged write is lost: {detail}", .key.escape_ascii())]
    AcknowledgedWriteLost {
        /// The key.
        key: Bytes,
        /// The write, and the final value.
        detail: String,
    },
    /// A counter has lost an add, or has counted one that it should not have.
    #[error("counter \"{}\" is not exact: {detail}", .key.escape_ascii())]
    WrongSum {
        /// The key of the counter whose value is wrong.
        key: Bytes,
        /// A description of the counter's value that no order of the clients' adds explains.
        detail: String,
    },
    /// Replicas that have applied the same index hold different data.
    #[error("region {region_id}: stores {first} and {second} differ at index {index}: {detail}")]
    ReplicasDiffer {
        /// ID of the region.
        region_id: u64,
        /// ID of the first store.
        first: u64,
        /// ID of the second store.
        second: u64,
        /// Applied index of both replicas.
        index: u64,
        /// Description of the difference.
        detail: String,
    },
    /// A log has a gap or is longer than allowed, or the committed parts of two logs differ.
    #[error("region {region_id} on store {store_id}: log: {detail}")]
    Log {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// Description of the problem.
        detail: String,
    },
    /// One batch has stopped all regions of an apply shard for seconds.
    #[error("store {store_id}: an apply shard has applied nothing for {waited:?}")]
    ApplyStalled {
        /// ID of the store.
        store_id: u64,
        /// How long the batch has taken so far.
        waited: std::time::Duration,
    },
    /// Two peers were leader in the same term.
    #[error("region {region_id}: peers {first} and {second} both led in term {term}")]
    TwoLeaders {
        /// ID of the region.
        region_id: u64,
        /// The term.
        term: u64,
        /// The peer that was seen first.
        first: u64,
        /// The peer that was seen second.
        second: u64,
    },
    /// The applied index is higher than the last synced index of the log (rule `apply-after-sync`).
    #[error("region {region_id} on store {store_id}: applied {applied}, synced log ends at {last}")]
    AppliedBeyondLog {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// Applied index in the data engine.
        applied: u64,
        /// Last synced index in the Raft engine.
        last: u64,
    },
    /// A crash has permanently reverted a region change that the store had already published (rule
    /// `commit-before-change`).
    #[error(
        "region {region_id} on store {store_id}: published conf_ver + version {shown}, but \
         restarted with {found}"
    )]
    MembershipTakenBack {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// The sum of `conf_ver` and `version` in the epoch that the store had published.
        shown: u64,
        /// The sum of `conf_ver` and `version` after the crash, or 0 if the region is missing.
        found: u64,
    },
    /// A peer voted for two candidates in a term.
    #[error("region {region_id}: peer {peer} voted for {first} and for {second} in term {term}")]
    VotedTwice {
        /// ID of the region.
        region_id: u64,
        /// The peer that voted.
        peer: u64,
        /// The term.
        term: u64,
        /// The candidate that received the first vote.
        first: u64,
        /// The candidate that received the second vote.
        second: u64,
    },
    /// A leader sent a lower commit index than before.
    #[error("region {region_id}: commit index of term {term} went from {from} back to {to}")]
    CommitWentBack {
        /// ID of the region.
        region_id: u64,
        /// The leader's term.
        term: u64,
        /// The earlier commit index.
        from: u64,
        /// The later, lower commit index.
        to: u64,
    },
    /// Two entries with the same index and term differ, or their preceding entries have different
    /// terms.
    #[error("region {region_id}: two logs differ at index {index} of term {term}")]
    LogsDiffer {
        /// ID of the region.
        region_id: u64,
        /// Index of the entries.
        index: u64,
        /// Term of the entries.
        term: u64,
    },
    /// A leader lacks an entry that was applied in an earlier term.
    #[error(
        "region {region_id}: peer {leader} leads in term {leader_term} with an entry of term \
         {term} at index {index}, where one of term {applied} was applied"
    )]
    LeaderIncomplete {
        /// ID of the region.
        region_id: u64,
        /// Peer ID of the leader.
        leader: u64,
        /// The leader's term.
        leader_term: u64,
        /// Index of the missing entry.
        index: u64,
        /// Term of the leader's entry.
        term: u64,
        /// Term of the entry that was applied.
        applied: u64,
    },
    /// Two stores applied different entries at the same index.
    #[error(
        "region {region_id}: entries {first:?} and {second:?} (store, term) applied at {index}"
    )]
    AppliedDiffer {
        /// ID of the region.
        region_id: u64,
        /// Index of the entries.
        index: u64,
        /// The first store that applied this index, and the term of its entry.
        first: (u64, u64),
        /// The second store, and the term of its entry.
        second: (u64, u64),
    },
    /// A store skipped an index, or applied one twice.
    #[error("region {region_id} on store {store_id}: applied {last}, then {next}")]
    AppliedOutOfOrder {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// The last applied index.
        last: u64,
        /// The index that was applied next.
        next: u64,
    },
    /// A store still holds log entries or snapshot files that it should have deleted.
    #[error("store {store_id} still holds {what}")]
    NotReleased {
        /// ID of the store.
        store_id: u64,
        /// Description of the data.
        what: String,
        /// Whether the data is a snapshot's files.
        file: bool,
    },
    /// A peer has lost a term, a vote or log entries that it had promised to keep. Sending certain
    /// Raft messages promises that this state is persisted (Raft paper, figure 2).
    #[error("region {region_id} on store {store_id}: peer {peer_id} lost durable state: {detail}")]
    PromiseBroken {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// ID of the peer.
        peer_id: u64,
        /// The promised state and the actual state.
        detail: String,
    },
    /// A leader committed an entry that is not on the disks of a majority.
    #[error(
        "region {region_id}: entry {index} is committed in term {term}, but the voters have {disks}"
    )]
    CommitNotHeld {
        /// ID of the region.
        region_id: u64,
        /// Term of the leader.
        term: u64,
        /// Index of the entry.
        index: u64,
        /// The persisted log of each voter, by store.
        disks: String,
    },
    /// A leader's commit index has moved to an entry of an earlier term (Raft paper, 5.4.2).
    #[error("region {region_id}: entry {index} of term {entry_term} is committed in term {term}")]
    CommitOfEarlierTerm {
        /// ID of the region.
        region_id: u64,
        /// Term of the leader.
        term: u64,
        /// Index of the entry.
        index: u64,
        /// Term of the entry.
        entry_term: u64,
    },
    /// A leader committed an entry that a later leader may lack (Raft paper, figure 8).
    #[error(
        "region {region_id}: entry {index} is committed in term {term}, but store {store_id} \
         can be elected without it; the voters have {disks}"
    )]
    CommitNotSafe {
        /// ID of the region.
        region_id: u64,
        /// Term of the leader.
        term: u64,
        /// Index of the entry.
        index: u64,
        /// The store that can be elected without the entry.
        store_id: u64,
        /// The persisted log of each voter, by store.
        disks: String,
    },
    /// A peer became leader while another peer held a lease.
    #[error(
        "region {region_id}: store {leader} leads term {term} while store {holder} holds the \
         lease of term {holder_term}"
    )]
    LeaseBroken {
        /// ID of the region.
        region_id: u64,
        /// The store with the lease.
        holder: u64,
        /// Term of the lease.
        holder_term: u64,
        /// The store that was elected.
        leader: u64,
        /// Term of the new leader.
        term: u64,
    },
    /// A peer campaigned as the target of a leader transfer, but no leader had started such a
    /// transfer. This is unsafe, because a transfer campaign overrides the leader's lease.
    #[error("region {region_id}: peer {peer_id} forces an election in term {term}")]
    ForcedElection {
        /// ID of the region.
        region_id: u64,
        /// ID of the peer.
        peer_id: u64,
        /// The term in which the peer campaigns.
        term: u64,
    },
    /// A read missed entries that some replica had applied before the read arrived.
    #[error(
        "region {region_id}: store {store_id} serves a read at index {applied}, but {required} \
         was already applied"
    )]
    StaleRead {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// Applied index of the store.
        applied: u64,
        /// Highest applied index of all replicas when the read arrived.
        required: u64,
    },
    /// A read was served although the peer had been destroyed or was installing a snapshot.
    #[error("region {region_id}: store {store_id} serves a read from discarded data")]
    ReadOfAbandonedData {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
    },
    /// A write is still waiting to be proposed after its deadline.
    #[error("store {store_id} still holds call {call} after its deadline")]
    KeptPastDeadline {
        /// ID of the store.
        store_id: u64,
        /// ID of the call.
        call: u64,
    },
    /// A write was proposed after its deadline.
    #[error("store {store_id} proposed call {call} after its deadline")]
    ProposedPastDeadline {
        /// ID of the store.
        store_id: u64,
        /// ID of the call.
        call: u64,
    },
    /// The membership in a replica's Raft core differs from its region metadata.
    #[error("region {region_id} on store {store_id}: membership: {detail}")]
    MembershipDiffers {
        /// ID of the region.
        region_id: u64,
        /// ID of the store.
        store_id: u64,
        /// The two memberships that differ.
        detail: String,
    },
    /// Two regions of a store overlap.
    #[error("store {store_id}: regions {first} and {second} overlap")]
    RangesOverlap {
        /// ID of the store.
        store_id: u64,
        /// ID of the first region.
        first: u64,
        /// ID of the second region.
        second: u64,
    },
    /// An invariant of merges is broken.
    #[error("merge: {0}")]
    Merge(String),
    /// The scheduler's region directory has a gap, or differs from the actual regions.
    #[error("the scheduler's directory: {0}")]
    Directory(String),
    /// A store breaks a rule of membership, cluster levels or evacuation.
    #[error("control plane: {0}")]
    ControlPlane(String),
    /// A scheduling step is unsafe, or the final placement of replicas is wrong.
    #[error("scheduling: {0}")]
    Scheduling(String),
    /// A timestamp was allocated twice, or timestamps went backwards: a request's timestamp is
    /// lower than a timestamp allocated before that request began.
    #[error("timestamps: {0}")]
    Timestamps(String),
    /// Peers of two regions can both serve reads of the same key under a lease.
    #[error("stores and regions {first:?} and {second:?} serve the same keys")]
    ServedTwice {
        /// Store and region of the first peer.
        first: (u64, u64),
        /// Store and region of the second peer.
        second: (u64, u64),
    },
    /// A store stopped itself, or could not start from its disk.
    #[error("store {store_id} stopped: {reason}")]
    StoreStopped {
        /// ID of the store.
        store_id: u64,
        /// The reason that the store reported.
        reason: String,
    },
    /// The cluster did not converge in time after all faults were healed.
    #[error("no progress: {0}")]
    NoProgress(String),
    /// During a lasting fault, the cluster took too long to resume service, to diagnose the fault,
    /// or to restore redundancy.
    #[error("liveness: {0}")]
    Liveness(String),
    /// `strata why` said something false or harmful, or its remedies did not heal the cluster.
    #[error("advice: {0}")]
    Advice(String),
    /// A store received a request and never responded.
    #[error("store {store_id} never responded to call {call}")]
    NoResponse {
        /// ID of the store.
        store_id: u64,
        /// ID of the call.
        call: u64,
    },
    /// The simulator itself panicked.
    #[error("the run stopped: {0}")]
    RunStopped(String),
    /// A client received a response that a correct store never sends.
    #[error("unexpected response: {0}")]
    UnexpectedResponse(String),
}
