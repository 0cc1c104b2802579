//! The cluster level, which determines the commands that stores may send each other.
//!
//! Nodes are upgraded one at a time, so a new kind of log entry or message cannot be used until every
//! store supports it. Each version of StrataKV declares the highest level that it supports. The cluster
//! level is the minimum over all stores and never decreases (see the `scheduler` crate).
//!
//! A store refuses all others that do not support [`FLOOR_LEVEL`], so only what a later level adds
//! needs a check. Log entries of earlier levels can still be on disk, and must still be applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The highest level that this binary supports.
pub const KNOWN_LEVEL: u64 = 17;
/// The lowest level that another store must support: that of version 0.8.0.
pub const FLOOR_LEVEL: u64 = 16;
/// From this level on, stores confirm each other's reads in rounds that all regions share.
pub(crate) const READ_ROUND_LEVEL: u64 = 17;
/// From this level on, the access policy may have tokens and viewers.
pub const TOKEN_LEVEL: u64 = 17;
/// From this level on, transactional keys can expire, and an add gives its TTL to a permanent counter.
pub const EXPIRY_LEVEL: u64 = 17;

/// The cluster level as known to this store. Clones share the value, which rises while the store
/// runs.
#[derive(Clone, Debug)]
pub struct ClusterLevel(Arc<AtomicU64>);

impl Default for ClusterLevel {
    fn default() -> Self {
        Self::new(FLOOR_LEVEL)
    }
}

impl ClusterLevel {
    /// Creates a cluster level with the given initial value.
    #[must_use]
    pub fn new(level: u64) -> Self {
        ClusterLevel(Arc::new(AtomicU64::new(level)))
    }

    /// Returns the current level.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Raises the level. Does nothing if `level` is lower than the current level.
    pub fn raise(&self, level: u64) {
        self.0.fetch_max(level, Ordering::AcqRel);
    }
}
