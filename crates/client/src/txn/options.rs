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
    /// Whether to lock each key as soon as it is written or read for update. If another transaction
    /// holds the lock, the call waits. Without this option, conflicts are detected at commit.
    pub pessimistic: bool,
    /// The commit protocol.
    pub commit_mode: CommitMode,
    /// How long a transaction's locks stay valid after its client has stopped sending heartbeats.
    pub lock_ttl: Duration,
    /// Whether a transaction's commit timestamp must be later than that of every commit that
    /// returned before this transaction called `commit`. That includes the commits of concurrent
    /// transactions on other keys. An async or one-phase commit needs one extra timestamp request
    /// for this guarantee.
    ///
    /// Regardless of this setting, a transaction sees all transactions that committed before it
    /// *began*, and is ordered after them. This holds because a commit timestamp that a store picks
    /// is at most one above the latest allocated timestamp. Any start timestamp that is allocated
    /// later is therefore at least as high as that commit timestamp.
    pub strict_commit_order: bool,
    /// Limits the timestamp of an async or one-phase commit to this long after the call to
    /// `commit`. If the timestamp would be later, the commit falls back to two phases.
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
