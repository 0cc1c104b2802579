//! Faults that are built in on purpose, to see whether the checkers find them.
//!
//! Plant   A test plants one [`Fault`] and plays clusters under the simulator.
//! Break   The place in the code that keeps the rule asks [`planted!`](crate::planted!), one
//!         line with the rule beside it, and breaks it.
//! Find    The checkers that all runs share must report something within a few seeds.
//!
//! All of this is there only with the cargo feature `planted-faults`, which nothing turns on
//! but the tests of `strata-sim` and `strata-txn`. Without it the macro is the constant `false`, so that what
//! is released holds neither the faults nor the question.
//!
//! The crates have no globals, and this is one: the fault of this thread. The faults lie so
//! deep that handing a switch down to them would change the code that is to be tested. It is
//! allowed here because it exists in test builds only, and because a simulated cluster lives
//! in one thread: what a thread plants is planted in its own clusters and in no others.
//!
//! Elsewhere: faults of what drives the core, such as disks that lie (`planted` in `strata-sim`).

use std::cell::Cell;
use std::marker::PhantomData;

/// Declares the faults, with the words in which tests and tables name them.
macro_rules! faults {
    ($($(#[doc = $doc:literal])+ $fault:ident = $name:literal,)+
     ; $($(#[doc = $scripted_doc:literal])+ $scripted:ident = $scripted_name:literal,)+) => {
        /// A rule that is broken.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault {
            $($(#[doc = $doc])+ $fault,)+
            $($(#[doc = $scripted_doc])+ $scripted,)+
        }

        impl Fault {
            /// All that the simulator must find.
            pub const ALL: &'static [Fault] = &[$(Fault::$fault),+];
            /// The others, which the scripted tests of `strata-txn` must find.
            pub const SCRIPTED: &'static [Fault] = &[$(Fault::$scripted),+];

            /// A few words.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Fault::$fault => $name,)+
                    $(Fault::$scripted => $scripted_name,)+
                }
            }
        }
    };
}

faults! {
    /// A follower answers an append before its entries are synced.
    AcknowledgeBeforeSync = "acknowledge before sync",
    /// A replica forgets its vote when it starts.
    VoteTwiceAfterRestart = "vote twice after restart",
    /// A leader reads under its lease although it has told a transferee to campaign.
    LeaseReadAfterTransfer = "lease read after a transfer",
    /// A snapshot is made without the region's sessions.
    SnapshotWithoutSessions = "skip the session table in a snapshot",
    /// Compacted entries go before the kv engine holds durably where the log begins.
    LogDeletedBeforeDurable = "delete the log before the data engine is durable",
    /// A leader commits an entry of an earlier term because a quorum has it.
    OldTermCommittedByCounting = "commit an old-term entry by counting",
    /// A snapshot at or before the commit index replaces the log.
    StaleSnapshotApplied = "apply a stale snapshot",
    /// The Raft core keeps its old membership when it takes a snapshot.
    ConfStateIgnored = "ignore the conf state",
    /// A leader lets the log be deleted up to its end, applied or not.
    CompactAboveApplied = "compact above applied",
    /// A leader counts its own entries towards a commit before they are synced.
    OwnLogCountedBeforeSync = "count the local log before its sync",
    /// Committed entries are applied before they are synced here.
    AppliedBeforeOwnSync = "apply before the local sync",
    /// A replica votes at once after its start, whatever lease it supports.
    LeaseForgottenAfterRestart = "forget the lease after a restart",
    /// The lease runs from the answers of a quorum, not from the sending of the round.
    LeaseFromAnswer = "lease measured from the response time",
    /// Missed ticks are made up for in a burst, and promises are counted in ticks.
    TickBurst = "burst of missed ticks",
    /// A replica campaigns at the request of a leader of an earlier term.
    LateTimeoutNow = "TimeoutNow accepted late",
    /// A read does not look again once it has its engine snapshot.
    ReadWithoutSecondCheck = "read without the second generation check",
    /// Requests wait, and are proposed, whatever their deadline.
    ProposedPastDeadline = "propose a parked request past its deadline",
    /// A compare-and-swap does not see what its batch holds already.
    CasPastPendingBatch = "CAS ignores the pending batch",
    /// Commands judge and set expiry by their store's clock.
    ExpiryByLocalClock = "expiry by the local clock",
    /// An operation of a session that is gone opens it again.
    UnknownSessionAsNew = "unknown session treated as new",
    /// A change of peers is acted on before its commit index is synced.
    ConfChangeNotSynced = "conf change applied before its commit index is synced",
    /// An install leaves the raft engine as it was.
    SnapshotMetaInOneEngine = "snapshot metadata in only one engine",
    /// A peer that a message creates begins without term and vote.
    VoteForgottenAtCreation = "vote forgotten when a peer is created by a message",
    /// The kv engine flushes its state records ahead of its data.
    AppliedAheadOfData = "applied index ahead of data after a flush",
    /// A snapshot's index is older than the data in it.
    SnapshotIndexFromMemory = "snapshot's index taken from memory",
    /// A stream goes on behind the parts of another snapshot, and the whole is not compared.
    ResumeOntoForeignParts = "resume from another snapshot's partial files",
    /// The worker reports a clear before it runs it.
    LateClear = "late clear deletes a new peer's data",
    /// A leader gives out read indices before it has committed an entry of its term.
    ReadIndexBeforeOwnTerm = "ReadIndex before the current term's entry",
    /// A store with a new folder takes part before it is admitted.
    WipedStoreVotes = "a wiped store votes",
    /// Entries that were truncated stay in the entry cache.
    TruncatedKeptInMemory = "truncated entries stay in memory",
    /// A region that is split off begins with no clock.
    ClockLostBySplit = "clock lost by a split",
    /// A message creates a peer although another region covers its range.
    CoveredRangeIgnored = "peer created in a covered range",
    /// A region's new range takes all of the older ones that it overlaps out of the scheduler's directory.
    UncoveredRangeDropped = "directory drops what a report does not cover",
    /// The scheduler promotes a learner without waiting for its snapshot.
    PromotedBeforeCatchUp = "promotion before catch-up",
    /// A move gives up the old voter before it adds the new one.
    RemovedBeforeAdded = "removal before addition",
    /// A leader changes its peers although the request was planned for another epoch.
    StepWithoutEpochCheck = "step without its epoch check",
    /// The scheduler gives out timestamps without confirming that it still leads.
    TimestampWithoutLease = "timestamp without a lease",
    /// Changes are proposed in a later term than that of their snapshot.
    ChangesInAnotherTerm = "changes proposed in another term",
    /// Latches and in-flight locks are released at the caller's deadline, while the entry lives on.
    LatchesReleasedAtDeadline = "latches released at the deadline",
    /// A command takes its snapshot before it holds its latches.
    SnapshotBeforeLatches = "snapshot before the latches",
    /// A read leaves `max_ts` as it is.
    ReadWithoutMaxTs = "read does not raise max_ts",
    /// A read does not wait for in-flight locks.
    ReadIgnoresInFlight = "read ignores in-flight locks",
    /// A read takes its snapshot before it waits for in-flight locks.
    SnapshotBeforeInFlightWait = "snapshot before the wait for in-flight locks",
    /// A prewrite reads `max_ts` when it arrives, before it enters its locks in the table.
    MaxTsBeforeInFlight = "max_ts read before the locks are in flight",
    /// A new leader serves transactions without asking region 1.
    NewLeaderNotSynced = "new leader without a timestamp or safe points",
    /// A timestamp far in the future raises `max_ts`.
    FutureTimestampAccepted = "future timestamp accepted",
    /// A transaction that started before the safe point acquires a lock.
    LockBelowSafePoint = "lock below the safe point",
    /// A leader looks for old locks while earlier commands are in flight.
    RoundWithoutBarrier = "locks resolved before earlier commands finish",
    /// Versions are deleted up to the point of a round that is not complete.
    CollectedBeforeRoundEnds = "versions deleted before the round is complete",
    /// A delete marker is removed while an older version is kept.
    MarkerDeletedFirst = "delete marker removed first",
    /// A read before the GC safe point is served.
    ReadBelowSafePoint = "read below the safe point",
    /// The rollback of a missing lock leaves no record.
    RollbackWithoutRecord = "rollback without a record",
    /// KvBatchRollback and KvCleanup remove a prewritten lock without settling its transaction.
    RollbackTrustsCaller = "rollback trusts its caller",
    /// KvResolveLock rolls a prewritten lock back without settling its transaction.
    ResolveTrustsCaller = "lock resolution trusts its caller",
    /// A lock request keeps waiting after its transaction has rolled it back.
    WaiterSurvivesRollback = "waiter survives its rollback",
    /// The maximum timestamp in a client's status check expires a live transaction.
    MaximumExpiresLiveLock = "a client's GC expires a live lock",
    ;
    /// Changes are proposed whatever the region's version has become since their snapshot.
    ChangesInAnotherVersion = "changes proposed in another region version",
    /// In-flight locks are removed when their changes are proposed, not when they are applied.
    InFlightRemovedBeforeApply = "in-flight locks removed before apply",
    /// Status checks, existence checks and pessimistic locks do not raise `max_ts`.
    ObservedWithoutMaxTs = "timestamp observed without raising max_ts",
    /// A request that waits for a lock releases its latch first, and enqueues afterwards.
    EnqueuedAfterLatch = "waiter enqueued after releasing its latch",
    /// A read is checked against the GC safe point that was known before its snapshot.
    SafePointBeforeSnapshot = "safe point read before the snapshot",
    /// A rollback at or below the transaction safe point leaves a record.
    RollbackBelowSafePoint = "rollback recorded below the safe point",
}

thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
    static WALL_MS: Cell<u64> = const { Cell::new(0) };
}

/// A fault is planted in this thread while this lives.
#[must_use]
#[derive(Debug)]
pub struct Planting {
    before: Option<Fault>,
    /// It belongs to its thread.
    _here: PhantomData<*const ()>,
}

/// Plants a fault in this thread, or none, in the place of what is planted.
pub fn plant(fault: Option<Fault>) -> Planting {
    Planting {
        before: PLANTED.replace(fault),
        _here: PhantomData,
    }
}

impl Drop for Planting {
    fn drop(&mut self) {
        PLANTED.set(self.before);
    }
}

/// True if this fault is planted in this thread. Code asks through [`planted!`](crate::planted!).
#[must_use]
pub fn is_planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

/// Shows the wall clock of the store that is stepped to code that must not know it.
pub fn show_wall_ms(wall_ms: u64) {
    WALL_MS.set(wall_ms);
}

/// What was shown last, in milliseconds.
#[must_use]
pub fn wall_ms() -> u64 {
    WALL_MS.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_is_planted_in_its_own_thread_and_for_a_time() {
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
    fn faults_are_those_that_the_checkers_must_find() {
        assert_eq!(Fault::ALL.len(), 56);
        let mut names: Vec<_> = Fault::ALL.iter().map(|fault| fault.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 56, "two faults of one name: {names:?}");
    }
}
