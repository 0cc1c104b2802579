//! The level of the cluster: which commands its stores may send each other.
//!
//! Nodes are upgraded one by one, so what a release adds to the log waits until every store knows it.
//! A release names the highest level that it knows; the first release names none, which is level 0. The
//! cluster's level is the lowest of all stores' and never falls (crate `scheduler`).
//!
//! | level | adds |
//! |---|---|
//! | 1 | raw writes of the empty key |
//! | 2 | splits of regions; region 1's command for several regions, with its records by key; a limit for the answers that sessions keep |
//! | 3 | region 1's store list; stores join and leave, and replicas move, those of region 1 included |
//! | 4 | transactions: `ChangesCommand`, the column families of API v2 in snapshots, region 1's GC state |
//! | 5 | restores: `LoadCommand`, region 1's restore marker |
//! | 6 | rollback records that point to the key's last change; the cluster ID that clients see |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The highest level that this program knows.
pub const KNOWN_LEVEL: u64 = 6;
/// From this level on the empty key can be written: earlier stores refuse it when they apply.
pub const EMPTY_KEY_LEVEL: u64 = 1;
/// From this level on regions can be split: earlier programs do not know the command.
pub const SPLIT_LEVEL: u64 = 2;
/// From this level on replicas move: earlier versions know only the bootstrap stores.
pub const MEMBERSHIP_LEVEL: u64 = 3;
/// From this level on the leader can propose changes that it has computed, which transactions need.
pub const TRANSACTION_LEVEL: u64 = strata_storage::TRANSACTION_LEVEL;
/// From this level on backups can be restored: earlier versions cannot write absolute expiry times.
pub const RESTORE_LEVEL: u64 = 5;
/// From this level on a rollback record may point to the key's last change.
pub const ROLLBACK_POINTER_LEVEL: u64 = 6;
/// From this level on region 1 can hold a random cluster ID for clients.
pub const CLIENT_CLUSTER_ID_LEVEL: u64 = 6;

/// The level as this store has heard of it. It is shared, as it rises while the store runs.
#[derive(Clone, Debug, Default)]
pub struct ClusterLevel(Arc<AtomicU64>);

impl ClusterLevel {
    /// A level from which to begin.
    #[must_use]
    pub fn new(level: u64) -> Self {
        ClusterLevel(Arc::new(AtomicU64::new(level)))
    }

    /// The level in force.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Raises it; a lower one is left where it is.
    pub fn raise(&self, level: u64) {
        self.0.fetch_max(level, Ordering::AcqRel);
    }
}
