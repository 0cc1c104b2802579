//! Settings of a transaction. Timeouts and backoff are those of [`crate::Options`].

use std::time::Duration;

/// The key space of a client's transactions. API v1 and v2 do not see each other's keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApiVersion {
    /// API v1, the default of TiKV's clients. Its first write makes an undecided cluster's API v1
    /// transactional.
    #[default]
    V1,
    /// The `DEFAULT` keyspace of API v2.
    V2,
    /// All keyspaces of API v2, for tools such as backups. Keys include their four bytes of mode and keyspace.
    V2AllKeyspaces,
}

/// The fastest commit protocol that a transaction may use. Each falls back to the one before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitMode {
    /// Lock all keys, get a timestamp, commit the primary key.
    TwoPhase,
    /// The transaction is committed once all keys are locked. For at most 256 keys of 4 KiB in total.
    Async,
    /// A transaction that fits one request to one region is committed by that request, without locks.
    #[default]
    OnePhase,
}

/// Settings of a transaction. The default is optimistic, with the fastest commit protocol that applies.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOptions {
    /// Lock each key when it is written or read for update, and wait for other transactions' locks.
    /// Otherwise conflicts are detected by the commit.
    pub pessimistic: bool,
    /// The commit protocol.
    pub commit_mode: CommitMode,
    /// How long locks outlive a client that has stopped sending heartbeats.
    pub lock_ttl: Duration,
    /// Order this commit after every commit that returned before `commit` was called, even one of a
    /// concurrent transaction on other keys. Costs async and one-phase commits one more timestamp.
    ///
    /// A transaction always sees, and is ordered after, those that were committed before it *began*: a
    /// store's commit timestamp is at most one above a timestamp that was already allocated, so no later
    /// start timestamp is below it.
    pub strict_commit_order: bool,
    /// An async or one-phase commit whose timestamp would lie more than this after the call of `commit`
    /// falls back to two phases.
    pub commit_window: Duration,
    /// How often [`super::TxnClient::run_with`] runs a transaction that keeps conflicting.
    pub attempts: u32,
}

impl Default for TxnOptions {
    fn default() -> Self {
        Self {
            pessimistic: false,
            commit_mode: CommitMode::default(),
            lock_ttl: Duration::from_secs(3),
            strict_commit_order: false,
            commit_window: Duration::from_secs(2),
            attempts: 64,
        }
    }
}

impl TxnOptions {
    /// The defaults.
    pub fn optimistic() -> Self {
        Self::default()
    }

    /// The defaults, with pessimistic locking.
    pub fn pessimistic() -> Self {
        Self {
            pessimistic: true,
            ..Self::default()
        }
    }

    /// These options with another commit protocol.
    #[must_use]
    pub fn with_commit_mode(mut self, commit_mode: CommitMode) -> Self {
        self.commit_mode = commit_mode;
        self
    }
}
