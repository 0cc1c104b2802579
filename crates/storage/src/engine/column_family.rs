//! The two kinds of engine, and the column families of each.

use std::fmt;

/// One of a node's two engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EngineKind {
    /// Data and apply state, in the directory `kv`.
    Kv,
    /// Logs and hard states, in the directory `raft`.
    Raft,
}

impl EngineKind {
    /// Returns this engine's column families, in a fixed order.
    #[must_use]
    pub fn column_families(self) -> &'static [Cf] {
        match self {
            Self::Kv => &[
                Cf::Default,
                Cf::Lock,
                Cf::Write,
                Cf::Raft,
                Cf::Raw,
                Cf::Raw2,
                Cf::Default2,
                Cf::Lock2,
                Cf::Write2,
                Cf::Journal,
                Cf::Expiry,
                Cf::Expiry2,
            ],
            Self::Raft => &[Cf::RaftLog],
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kv => "kv",
            Self::Raft => "raft",
        })
    }
}

/// A column family: a separate ordered map within an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cf {
    /// Data engine: region and store state records, and the system region's data.
    Raft,
    /// Data engine: raw keys of API v1.
    Raw,
    /// Data engine: raw keys of API v2.
    Raw2,
    /// Data engine: long values of API v1 transactions.
    Default,
    /// Data engine: locks of API v1 transactions.
    Lock,
    /// Data engine: commit and rollback records of API v1 transactions.
    Write,
    /// Data engine: long values of API v2 transactions.
    Default2,
    /// Data engine: locks of API v2 transactions.
    Lock2,
    /// Data engine: commit and rollback records of API v2 transactions.
    Write2,
    /// Data engine: the keys that recent log entries have changed. It is local to the store.
    Journal,
    /// Data engine: the versions of API v1 transactions that expire.
    Expiry,
    /// Data engine: the versions of API v2 transactions that expire.
    Expiry2,
    /// The Raft engine's only column family: logs and hard states.
    RaftLog,
}

impl Cf {
    /// The column families that are partitioned into regions by key.
    pub const DATA: [Cf; 10] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Raw,
        Cf::Raw2,
        Cf::Default2,
        Cf::Lock2,
        Cf::Write2,
        Cf::Expiry,
        Cf::Expiry2,
    ];

    /// Returns the name of the column family, as used in RocksDB.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Raw => "raw",
            Self::Raw2 => "raw2",
            Self::Default | Self::RaftLog => "default",
            Self::Lock => "lock",
            Self::Write => "write",
            Self::Default2 => "default2",
            Self::Lock2 => "lock2",
            Self::Write2 => "write2",
            Self::Journal => "journal",
            Self::Expiry => "expiry",
            Self::Expiry2 => "expiry2",
        }
    }

    /// Returns the engine that contains this column family.
    #[must_use]
    pub fn engine(self) -> EngineKind {
        match self {
            Self::RaftLog => EngineKind::Raft,
            _ => EngineKind::Kv,
        }
    }

    /// Returns whether this column family holds user data, rather than logs or state records.
    /// The journal counts, so that its deleted records are reclaimed in the same way.
    pub(crate) fn holds_user_data(self) -> bool {
        !matches!(self, Self::Raft | Self::RaftLog)
    }

    /// Returns whether the column family is created in RocksDB only when its first key is written.
    /// Creation is delayed because earlier releases cannot open a database that contains it.
    pub(crate) fn is_created_on_demand(self) -> bool {
        matches!(
            self,
            Self::Default2
                | Self::Lock2
                | Self::Write2
                | Self::Journal
                | Self::Expiry
                | Self::Expiry2
        )
    }

    /// Returns this column family's index in [`EngineKind::column_families`].
    pub(crate) fn position(self) -> usize {
        match self {
            Self::Default | Self::RaftLog => 0,
            Self::Lock => 1,
            Self::Write => 2,
            Self::Raft => 3,
            Self::Raw => 4,
            Self::Raw2 => 5,
            Self::Default2 => 6,
            Self::Lock2 => 7,
            Self::Write2 => 8,
            Self::Journal => 9,
            Self::Expiry => 10,
            Self::Expiry2 => 11,
        }
    }
}

impl fmt::Display for Cf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.engine(), self.name())
    }
}
