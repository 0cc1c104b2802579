//! Types that the checkers use: rules, violations, server views and coverage.

use std::time::Duration;

use strata_raft::{Index, Role, Term};

/// One rule that a run can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// At most one leader in a term (5.2).
    ElectionSafety,
    /// A leader never overwrites or deletes entries of its log (5.3).
    LeaderAppendOnly,
    /// Logs that share an entry's index and term are identical up to that entry (5.3).
    LogMatching,
    /// A leader holds every entry committed in earlier terms (5.4).
    LeaderCompleteness,
    /// No two servers apply different entries at one index (5.4.3).
    StateMachineSafety,
    /// A server votes for at most one candidate per term.
    OneVote,
    /// Votes and append responses are sent only after the state that they report is synced.
    PromiseSynced,
    /// A running server's term and commit index never decrease.
    Monotonic,
    /// A committed entry is synced on a quorum. A leader may count replicas to commit an entry only
    /// if the entry is from the leader's own term (5.4.2).
    CommitQuorum,
    /// Entries are applied in order, exactly once, and only if they are synced and committed.
    ApplyOrder,
    /// At the end of a run, every acknowledged command has been applied exactly once.
    Acknowledged,
    /// Replicas that applied the same index have the same state.
    ReplicasEqual,
    /// If the service takes snapshots, the log stays within its size limit.
    LogLimit,
    /// After a restart, the applied index lies between the truncation point and the last index, and
    /// the server still remembers its vote.
    Restart,
    /// A read sees every write that was acknowledged before the read started.
    StaleRead,
    /// No two leaders hold a lease at the same time.
    OneLease,
    /// The group makes progress once all faults are healed.
    Liveness,
}

/// A violation of a rule.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The rule that was violated.
    pub rule: Rule,
    /// Simulated time.
    pub at: Duration,
    /// A description of the servers and entries involved.
    pub detail: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            out,
            "{:?} broken at {:?}: {}",
            self.rule, self.at, self.detail
        )
    }
}

/// The server state that the checkers inspect after each event.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct View {
    /// The server's role.
    pub role: Role,
    /// The server's term.
    pub term: Term,
    /// The server's commit index.
    pub commit: Index,
}

/// Event counts of a run. A test checks these counts to make sure that the run exercised the
/// intended events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Number of leaders elected.
    pub elections: u64,
    /// Number of commands committed.
    pub commands: u64,
    /// Number of server starts.
    pub starts: u64,
    /// Number of snapshots installed.
    pub installs: u64,
    /// Number of membership changes applied, summed over all servers.
    pub conf_changes: u64,
    /// Number of reads completed.
    pub reads: u64,
    /// Number of simulation steps during which a leader held a lease.
    pub leased_steps: u64,
}

impl Coverage {
    fn fields(&self) -> [u64; 7] {
        [
            self.elections,
            self.commands,
            self.starts,
            self.installs,
            self.conf_changes,
            self.reads,
            self.leased_steps,
        ]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: Coverage) {
        self.elections += other.elections;
        self.commands += other.commands;
        self.starts += other.starts;
        self.installs += other.installs;
        self.conf_changes += other.conf_changes;
        self.reads += other.reads;
        self.leased_steps += other.leased_steps;
    }

    /// Returns whether every count is at least as high as in `wanted`.
    pub fn covers(&self, wanted: &Coverage) -> bool {
        self.fields()
            .iter()
            .zip(wanted.fields())
            .all(|(have, want)| *have >= want)
    }
}
