//! The list of faults, and the switch that plants one on the current thread.

use std::cell::Cell;
use std::marker::PhantomData;

/// Declares the faults, each with the name that tests and tables use for it.
macro_rules! faults {
    ($($(#[doc = $doc:literal])+ $fault:ident = $name:literal,)+
     ; $($(#[doc = $directed_doc:literal])+ $directed:ident = $directed_name:literal,)+
     ; $($(#[doc = $scripted_doc:literal])+ $scripted:ident = $scripted_name:literal,)+) => {
        /// A deliberate violation of one rule.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault {
            $($(#[doc = $doc])+ $fault,)+
            $($(#[doc = $directed_doc])+ $directed,)+
            $($(#[doc = $scripted_doc])+ $scripted,)+
        }

        impl Fault {
            /// The faults that the simulator must detect.
            pub const ALL: &'static [Fault] = &[$(Fault::$fault),+];
            /// The faults that each have a dedicated simulator scenario, which must detect the
            /// fault.
            pub const DIRECTED: &'static [Fault] = &[$(Fault::$directed),+];
            /// The remaining faults, which the scripted tests of `strata-txn` must detect.
            pub const SCRIPTED: &'static [Fault] = &[$(Fault::$scripted),+];

            /// Returns a short description of the fault.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Fault::$fault => $name,)+
                    $(Fault::$directed => $directed_name,)+
                    $(Fault::$scripted => $scripted_name,)+
                }
            }
        }
    };
}

faults! {
    /// A follower acknowledges an append before its entries are synced.
    AcknowledgeBeforeSync = "acknowledge before sync",
    /// A replica forgets its vote when it starts.
    VoteTwiceAfterRestart = "vote twice after restart",
    /// A leader keeps serving lease reads after it has asked another peer to take over leadership.
    LeaseReadAfterTransfer = "lease read after a transfer",
    /// A snapshot omits the region's sessions.
    SnapshotWithoutSessions = "skip the session table in a snapshot",
    /// Compacted entries are deleted before the new truncated index is durable in the data engine.
    LogDeletedBeforeDurable = "delete the log before the data engine is durable",
    /// A leader commits an entry of an earlier term merely because a quorum has it (Raft paper,
    /// figure 8).
    OldTermCommittedByCounting = "commit an old-term entry by counting",
    /// A snapshot at or below the commit index replaces the log.
    StaleSnapshotApplied = "apply a stale snapshot",
    /// The Raft core keeps its old membership when it restores a snapshot.
    ConfStateIgnored = "ignore the conf state",
    /// An apply shard flushes the data engine itself when it destroys a peer or begins an install.
    FlushOnApplyThread = "flush on the apply thread",
    /// A leader compacts its entire log, including unapplied entries.
    CompactAboveApplied = "compact above applied",
    /// A leader counts itself towards the quorum for entries that it has not synced yet.
    OwnLogCountedBeforeSync = "count the local log before its sync",
    /// Committed entries are applied before they are synced locally.
    AppliedBeforeOwnSync = "apply before the local sync",
    /// A replica votes immediately after a restart, although a leader may still hold a lease that
    /// is based on this replica's earlier heartbeat response.
    LeaseForgottenAfterRestart = "forget the lease after a restart",
    /// The lease starts when a quorum responds, instead of when the heartbeats were sent.
    LeaseFromResponse = "lease measured from the response time",
    /// Missed ticks are replayed in a burst. In addition, a replica counts ticks to decide how long
    /// to withhold its vote, instead of using the clock.
    TickBurst = "burst of missed ticks",
    /// A replica obeys a `TimeoutNow` from a leader of an earlier term, and campaigns.
    LateTimeoutNow = "TimeoutNow accepted late",
    /// A read is not validated again after it takes its engine snapshot.
    ReadWithoutSecondCheck = "read without the second generation check",
    /// A request that is waiting for a leader is still proposed after its deadline has passed.
    ProposedPastDeadline = "propose a parked request past its deadline",
    /// A compare-and-swap does not see earlier writes in its batch.
    CasPastPendingBatch = "CAS ignores the pending batch",
    /// Commands check and set expiry times using their store's local clock.
    ExpiryByLocalClock = "expiry by the local clock",
    /// An operation on an expired session reopens the session.
    UnknownSessionAsNew = "unknown session treated as new",
    /// A membership change is applied before its commit index is synced.
    ConfChangeNotSynced = "conf change applied before its commit index is synced",
    /// Installing a snapshot does not update the Raft engine.
    SnapshotMetaInOneEngine = "snapshot metadata in only one engine",
    /// When a Raft message causes a peer to be created, the peer does not load its saved term and
    /// vote.
    VoteForgottenAtCreation = "vote forgotten when a peer is created by a message",
    /// The data engine does not flush its column families atomically. After a crash, the applied
    /// index is ahead of the data.
    AppliedAheadOfData = "applied index ahead of data after a flush",
    /// A snapshot's index is older than the data in it.
    SnapshotIndexFromMemory = "snapshot's index taken from memory",
    /// A snapshot transfer resumes from partial files that belong to a different snapshot. The
    /// resulting files are not verified.
    ResumeOntoForeignParts = "resume from another snapshot's partial files",
    /// The region worker reports a range as cleared before it clears it.
    LateClear = "late clear deletes a new peer's data",
    /// A leader returns read indexes before it has committed an entry of its term.
    ReadIndexBeforeOwnTerm = "ReadIndex before the current term's entry",
    /// A store whose data directory was wiped takes part in Raft before the cluster has admitted
    /// it.
    WipedStoreVotes = "a wiped store votes",
    /// Entries that were truncated stay in the entry cache.
    TruncatedKeptInMemory = "truncated entries stay in memory",
    /// After a split, the new region's clock starts at 0, instead of at the parent region's clock.
    ClockLostBySplit = "clock lost by a split",
    /// A store creates a peer for an incoming Raft message, although another region on the store
    /// covers the peer's range.
    CoveredRangeIgnored = "peer created in a covered range",
    /// A reported range overlaps only part of a region in the scheduler's directory. The scheduler
    /// drops that whole region, instead of keeping the part outside the reported range.
    UncoveredRangeDropped = "directory drops what a report does not cover",
    /// The scheduler promotes a learner without waiting for its snapshot.
    PromotedBeforeCatchUp = "promotion before catch-up",
    /// Moving a replica removes the old voter before it adds the new one.
    RemovedBeforeAdded = "removal before addition",
    /// A leader executes a membership change although the scheduler planned it for another region
    /// epoch.
    StepWithoutEpochCheck = "step without its epoch check",
    /// The scheduler allocates timestamps without confirming that it is still the leader.
    TimestampWithoutLease = "timestamp without a lease",
    /// A handshake is accepted although the store's incarnation shows that its data directory was
    /// replaced.
    IncarnationNotChecked = "incarnation not checked",
    /// A second process of a store is accepted while the first one is connected.
    CloneAccepted = "clone accepted",
    /// A store takes part in Raft although it runs on an older copy of its data directory.
    RevertNotDetected = "revert not detected",
    /// The cluster level is raised without waiting for the stores that have not reported yet.
    LevelIgnoresSilentStores = "level raised without the silent stores",
    /// A store that is shutting down transfers its leaders to other stores that are also shutting
    /// down.
    EvacuatedToStoppingStore = "leaders evacuated to a stopping store",
    /// A finding about a node or a link names the next node instead. Its remedy stays right.
    AnotherStoreBlamed = "finding names another store",
    /// A salvage is the first remedy for an outage, although the stopped nodes can be started.
    SalvageAdvisedFirst = "salvage advised first",
    /// Full disks get no finding.
    FullDiskUnreported = "full disk not reported",
    /// A node that runs with the flags of another cluster gets the advice for a stopped one.
    ForeignNodeStarted = "start advised for a running node",
    /// When the network link between two stores is cut, both stores keep their region leaders
    /// instead of transferring them to other stores.
    LeadersStayAtCutLink = "leaders stay at a cut link",
    /// A transactional command's writes are proposed even if the term has changed since the command
    /// took its snapshot.
    ChangesInAnotherTerm = "changes proposed in another term",
    /// A command releases its latches and in-flight locks at the caller's deadline, although its
    /// Raft entry is still pending.
    LatchesReleasedAtDeadline = "latches released at the deadline",
    /// A command takes its snapshot before it holds its latches.
    SnapshotBeforeLatches = "snapshot before the latches",
    /// A read does not raise `max_ts`.
    ReadWithoutMaxTs = "read does not raise max_ts",
    /// A read does not wait for in-flight locks.
    ReadIgnoresInFlight = "read ignores in-flight locks",
    /// A read takes its snapshot before it waits for in-flight locks.
    SnapshotBeforeInFlightWait = "snapshot before the wait for in-flight locks",
    /// A prewrite reads `max_ts` on arrival, before it has registered its locks as in flight.
    MaxTsBeforeInFlight = "max_ts read before the locks are in flight",
    /// A new leader serves transactions without fetching a timestamp and the safe points from
    /// region 1.
    NewLeaderNotSynced = "new leader without a timestamp or safe points",
    /// A timestamp far in the future raises `max_ts`.
    FutureTimestampAccepted = "future timestamp accepted",
    /// A transaction that started before the safe point acquires a lock.
    LockBelowSafePoint = "lock below the safe point",
    /// Before GC, a leader scans for old locks without first waiting for earlier commands to
    /// finish.
    RoundWithoutBarrier = "locks resolved before earlier commands finish",
    /// GC deletes versions up to a new safe point too early: the round of lock resolution for that
    /// safe point has not finished yet.
    CollectedBeforeRoundEnds = "versions deleted before the round is complete",
    /// GC removes a key's delete marker, but keeps an older version of the key.
    MarkerDeletedFirst = "delete marker removed first",
    /// A read is served although its timestamp is below the GC safe point.
    ReadBelowSafePoint = "read below the safe point",
    /// Rolling back a key that has no lock writes no rollback record.
    RollbackWithoutRecord = "rollback without a record",
    /// KvBatchRollback and KvCleanup remove a prewritten lock without checking whether its
    /// transaction has committed.
    RollbackTrustsCaller = "rollback trusts its caller",
    /// KvResolveLock rolls a prewritten lock back without checking whether its transaction has
    /// committed.
    ResolveTrustsCaller = "lock resolution trusts its caller",
    /// A lock request stays in the wait queue after its transaction has been rolled back.
    WaiterSurvivesRollback = "waiter survives its rollback",
    /// A client that runs GC sends a transaction status check with the maximum timestamp. The check
    /// expires the lock of a transaction that is still running.
    MaximumExpiresLiveLock = "a client's GC expires a live lock",
    ;
    /// The change feed resolves a timestamp without raising `max_ts`.
    FeedWithoutMaxTs = "feed without max_ts",
    /// The change feed resolves a timestamp at which a stored lock may commit.
    FeedIgnoresLock = "feed ignores a lock",
    /// The change feed uses a journal that lacks some entries.
    FeedIgnoresGap = "feed ignores a gap",
    /// The change feed reads a region without waiting for commits in flight.
    FeedIgnoresInFlight = "feed ignores a commit in flight",
    /// A survey omits that a leader has a commit in flight.
    SurveyIgnoresInFlight = "survey ignores a commit in flight",
    /// A region counts as quiet on its leader's word alone.
    SurveyOfLeaderAlone = "survey of the leader alone",
    /// The change feed omits versions after the round's timestamp, which its cursor passes.
    FeedFiltersByToTs = "feed filters by to_ts",
    /// An erased range is copied while the erasure is still pending.
    RecopyWithoutLatch = "recopy without the latch",
    /// A watcher of the HTTP API that resumes within a batch also gets the batch's earlier lines.
    WatcherGetsWholeBatch = "watcher gets the whole batch",
    /// A shared feed of the HTTP API rules out changes from before it began.
    FeedKnowsEarlierTime = "feed knows the time before it began",
    /// A conditional write does not lock the keys that it only checks.
    CheckWithoutLock = "check without a lock",
    /// A version check accepts any version of an existing key.
    VersionNotCompared = "version not compared",
    /// A lock check accepts the token of an earlier holder.
    TokenNotCompared = "token not compared",
    /// A read returns a key that has expired, until the key is deleted.
    ExpiredKeyRead = "read of an expired key",
    /// A transaction commits although a key that it has checked or renewed has expired meanwhile.
    CommitAfterExpiry = "commit after expiry",
    /// A new leader does not look for the keys that must expire.
    ExpiryForgottenAtElection = "expiry forgotten at an election",
    /// A sleeping leader keeps its lease, although it has stopped sending periodic heartbeats.
    QuietLeaderKeepsLease = "keep the lease while asleep",
    /// A peer goes to sleep (hibernates) although it has no leader.
    LeaderlessPeerSleeps = "sleep without a leader",
    /// Sleeping leaders and followers do not wake up when they receive a vote request.
    VoteRequestDoesNotWake = "vote request does not wake",
    /// A sleeping follower considers its leader alive even if the leader's store has restarted with
    /// a new boot number. In addition, vote requests do not wake the follower.
    BootNumberIgnored = "boot number ignored",
    /// A store considers its link to another store to be working, even if the other store echoes
    /// only outdated pulses (liveness messages). In addition, vote requests do not wake sleeping
    /// peers.
    EchoIgnored = "echo of a pulse ignored",
    /// Balancing moves replicas to a store regardless of the store's free space. It also ignores
    /// recent moves that do not appear in the store's reports yet. In addition, no replicas are
    /// moved off a full store.
    DiskSpaceIgnored = "disk space ignored by moves",
    /// Access control is enabled although a store has not confirmed that it can enforce it.
    AccessEnabledUnconfirmed = "access control enabled without all stores",
    /// A client's timestamp raises `max_ts` for keys outside its writable grants.
    MaxTsNotConfined = "max_ts raised beyond the grants",
    /// A damaged store is removed before the remaining replicas have verified their files.
    RebuiltWithoutVerification = "store rebuilt from unverified replicas",
    /// The source of a merge is sealed once a majority of its replicas has confirmed the merge,
    /// instead of all replicas.
    SealedByMajority = "source sealed by a majority",
    /// A read is served from a region that is frozen for a merge. The read was admitted before the
    /// freeze, and the frozen state is not checked a second time.
    FrozenCheckedTooEarly = "freeze checked before the engine snapshot",
    /// A replica confirms a merge without flushing the data engine.
    ConfirmedBeforeFlush = "merge confirmed before the flush",
    /// A replica of the source region confirms a merge too early: the target's replica on the same
    /// store has not applied `Expect` yet.
    ConfirmedWithoutTarget = "merge confirmed without the target",
    /// The source of a merge applies `Thaw` although it has already applied `Seal`.
    ThawedAfterSeal = "thaw after the seal",
    /// The target of a merge abandons the merge attempt too early: the source can still apply
    /// `Seal` for that attempt.
    ReleasedTooEarly = "target released too early",
    /// The source of a merge is destroyed as soon as the range of the target's snapshot is
    /// reserved, instead of when that snapshot is installed.
    SourceRemovedBeforeInstall = "source removed before the install",
    /// A snapshot of a merge target does not record that the target is expecting a merge.
    SnapshotWithoutExpectation = "snapshot without the expected merge",
    /// Applying `Seal` rewrites the source's region record, although `Absorb` may already have
    /// replaced that record with a tombstone.
    SealWritesRecord = "seal writes the region record",
    /// The target of a merge absorbs a source that was sealed for a different merge attempt. That
    /// attempt involved a different version of the target.
    TargetVersionIgnored = "target version not compared",
    /// The source replica of a merge is destroyed before the target replica on the same store has
    /// absorbed it.
    SourceRemovedWhileExpected = "source removed while it is expected",
    /// A replica concludes that its region was absorbed in a merge as soon as any newer region
    /// overlaps its range.
    MergedByAnyOverlap = "any overlap proves a merge",
    /// A peer that is frozen for a merge asks the scheduler whether its region was absorbed only if
    /// it has no leader.
    OnlyLeaderlessPeersAsk = "only leaderless peers ask",
    /// The target keeps its client sessions when it absorbs the source.
    SessionsSurviveMerge = "sessions survive a merge",
    /// The merged region keeps the target's region clock, although the source's clock is later.
    TargetClockKept = "source's clock lost by a merge",
    /// A region's clock keeps advancing while the region is frozen for a merge.
    ClockRunsWhileFrozen = "clock runs while frozen",
    /// A write is executed although an earlier log entry has frozen the region for a merge.
    WrittenWhileFrozen = "write executed while frozen",
    /// The merged region's version is derived from the target's version alone, although the
    /// source's version is higher.
    SourceVersionIgnored = "source's version lost by a merge",
    /// Regions merge across a protected boundary.
    ProtectedBoundaryIgnored = "protected boundary merged",
    /// A store confirms the term of a leader although its own peer is in a later one.
    RoundIgnoresTerm = "round ignores the term",
    /// A round also confirms the reads that arrived after it was sent.
    ReadJoinsEarlierRound = "read joins an earlier round",
    /// A new leader serves confirmed reads before it has applied an entry of its own term.
    ServesBeforeOwnTerm = "serve before an entry of its own term",
    ;
    /// A transactional command's writes are proposed even if the region's version has changed since
    /// it took its snapshot.
    ChangesInAnotherVersion = "changes proposed in another region version",
    /// In-flight locks are removed when their Raft entry is proposed, instead of when it is
    /// applied.
    InFlightRemovedBeforeApply = "in-flight locks removed before apply",
    /// Status checks, existence checks and pessimistic locks do not raise `max_ts`.
    ObservedWithoutMaxTs = "timestamp observed without raising max_ts",
    /// A request that must wait for a lock releases its latch before it joins the wait queue,
    /// instead of afterwards.
    EnqueuedAfterLatch = "waiter enqueued after releasing its latch",
    /// A read loads the GC safe point before it takes its snapshot. The read's timestamp may
    /// therefore be checked against an outdated safe point.
    SafePointBeforeSnapshot = "safe point read before the snapshot",
    /// A rollback at or below the transaction safe point writes a rollback record.
    RollbackBelowSafePoint = "rollback recorded below the safe point",
    /// After its region has absorbed another region, a leader does not fetch a new timestamp from
    /// region 1.
    WidenedRegionNotSynced = "merged region served without a new timestamp",
    /// A merge widens a region while GC searches it for locks. The GC round counts the added range
    /// as resolved, although it has not searched that range.
    WidenedRangeResolved = "merged range reported as resolved without a search",
    /// A command that writes nothing responds from a snapshot that no majority has confirmed.
    TentativeSnapshotTrusted = "tentative snapshot trusted",
    /// An application's lock ends at its expiry time, although its holder could not renew it.
    LockCountsOutage = "a lock counts an outage",
}

impl Fault {
    /// The faults of [`Fault::ALL`] that few seeds detect, and a script of `strata-raft` must.
    pub const RARE_IN_RAFT: &[Fault] = &[
        Fault::StaleSnapshotApplied,
        Fault::LeaseForgottenAfterRestart,
        Fault::LeaseFromResponse,
        Fault::TickBurst,
        Fault::LateTimeoutNow,
    ];
    /// The faults of [`Fault::ALL`] that few seeds detect, and a script of `strata-raftstore` must.
    pub const RARE_IN_RAFTSTORE: &[Fault] = &[
        Fault::UnknownSessionAsNew,
        Fault::VoteForgottenAtCreation,
        Fault::StepWithoutEpochCheck,
        Fault::ChangesInAnotherTerm,
        Fault::LatchesReleasedAtDeadline,
    ];
    /// The faults of [`Fault::ALL`] that few seeds detect, and a script of `strata-txn` must.
    pub const RARE_IN_TXN: &[Fault] = &[
        Fault::NewLeaderNotSynced,
        Fault::RoundWithoutBarrier,
        Fault::RollbackTrustsCaller,
        Fault::ResolveTrustsCaller,
        Fault::WaiterSurvivesRollback,
        Fault::MaximumExpiresLiveLock,
    ];
}

thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
    static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

/// A guard that keeps a fault planted on this thread until it is dropped.
#[must_use]
#[derive(Debug)]
pub struct Planting {
    before: Option<Fault>,
    /// Makes the guard `!Send`.
    _not_send: PhantomData<*const ()>,
}

/// Plants a fault on this thread, replacing the current one. `None` removes it.
pub fn plant(fault: Option<Fault>) -> Planting {
    Planting {
        before: PLANTED.replace(fault),
        _not_send: PhantomData,
    }
}

impl Drop for Planting {
    fn drop(&mut self) {
        PLANTED.set(self.before);
    }
}

/// Runs each test without its fault, and then with it.
///
/// # Panics
/// Unless `tests` lists exactly `faults`, and each test fails only with its fault.
pub fn assert_tests_detect(faults: &[Fault], tests: &[(Fault, fn())]) {
    assert_eq!(
        Vec::from_iter(tests.iter().map(|(fault, _)| *fault)),
        faults
    );
    for &(fault, test) in tests {
        test();
        let _planting = plant(Some(fault));
        let outcome = std::panic::catch_unwind(test);
        assert!(outcome.is_err(), "{fault:?} is not detected");
    }
}

/// Returns whether this fault is planted on this thread. Use it through
/// [`planted!`](crate::planted!).
#[must_use]
pub fn is_planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

/// Makes the current store's wall-clock time available to planted faults, which read it with
/// `wall_ms`. The faults are in code that normally has no access to the wall clock.
pub fn show_wall_ms(wall_ms: u64) {
    WALL_MS.set(wall_ms);
}

/// Returns the time that was last passed to `show_wall_ms`, in milliseconds.
#[must_use]
pub fn wall_ms() -> u64 {
    WALL_MS.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_stays_planted_until_its_guard_is_dropped() {
        assert!(!crate::planted!(LateClear));
        {
            let _planting = plant(Some(Fault::LateClear));
            assert!(crate::planted!(LateClear) && !crate::planted!(TickBurst));
            {
                let _nothing = plant(None);
                assert!(!crate::planted!(LateClear));
            }
            assert!(crate::planted!(LateClear));
        }
        assert!(!crate::planted!(LateClear));
    }

    #[test]
    fn simulator_faults_have_unique_names() {
        assert_eq!(Fault::ALL.len(), 67);
        let mut names: Vec<_> = Fault::ALL.iter().map(|fault| fault.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 67, "two faults of one name: {names:?}");
    }
}
