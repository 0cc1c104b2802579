//! Transaction settings. Timeouts and backoff are set in [`crate::Options`].

use crate::Keyspace;
use std::time::Duration;

/// The key space of a client's transactions. API v1 and v2 do not see each other's keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApiVersion {
    /// API v1, the default of TiKV's clients. If the cluster's API v1 mode is still undecided, the
    /// first write makes it transactional.
    #[default]
    V1,
    /// The `DEFAULT` keyspace of API v2.
    V2,
    /// All keyspaces of API v2, for tools such as backups. Keys include their four-byte mode and
    /// keyspace prefix.
    V2AllKeyspaces,
    /// One keyspace of API v2.
    V2Keyspace(Keyspace),
}

/// The fastest commit protocol that a transaction may use. `OnePhase` falls back to `Async`, and
/// `Async` to `TwoPhase`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitMode {
    /// Classic two-phase commit: lock all keys, get a timestamp, and commit the primary key.
    TwoPhase,
    /// The transaction is committed as soon as all keys are locked. Limited to 256 keys with a
    /// total size of 4 KiB.
    Async,
    /// A transaction that fits in one request to one region is committed by that request, without
    /// writing locks.
    #[default]
    OnePhase,
}

/// Settings of a transaction. The default is optimistic, with the fastest commit protocol that applies.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOptions {
    /// Whether to lock each key when it is written or read for update, waiting for other
    /// transactions' locks. Otherwise, conflicts are detected at commit.
    pub pessimistic: bool,
    /// The commit protocol.
    pub commit_mode: CommitMode,
    /// How long locks outlive a client that has stopped sending heartbeats.
    pub lock_ttl: Duration,
    /// Whether to order this commit after every commit that returned before `commit` was called,
    /// including those of concurrent transactions on other keys. This costs async and one-phase
    /// commits one extra timestamp request.
    ///
    /// Regardless of this setting, a transaction sees, and is ordered after, all transactions that
    /// committed before it *began*. This holds because a store picks a commit timestamp that is at
    /// most one above an already allocated timestamp, so no later start timestamp can be lower.
    pub strict_commit_order: bool,
    /// An async or one-phase commit falls back to two phases if its commit timestamp would be later
    /// than the call to `commit` by more than this duration.
    pub commit_window: Duration,
    /// Maximum number of times that [`super::TxnClient::run_with`] runs a transaction that keeps
    /// conflicting.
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
    /// Returns the default options, which use optimistic locking.
    pub fn optimistic() -> Self {
        Self::default()
    }

    /// Returns the default options, but with pessimistic locking.
    pub fn pessimistic() -> Self {
        Self {
            pessimistic: true,
            ..Self::default()
        }
    }

    /// Sets the commit protocol.
    #[must_use]
    pub fn with_commit_mode(mut self, commit_mode: CommitMode) -> Self {
        self.commit_mode = commit_mode;
        self
    }
}
