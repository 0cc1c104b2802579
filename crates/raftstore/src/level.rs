//! The cluster level, which determines the commands that stores may send each other.
//!
//! Nodes are upgraded one at a time, so a new kind of log entry cannot be used until every store
//! supports it. Each version of StrataKV declares the highest level that it supports. Version 0.1.0
//! declares none, which counts as level 0. The cluster level is the minimum over all stores and
//! never decreases (see the `scheduler` crate).
//!
//! | level | adds |
//! |---|---|
//! | 1 | raw writes of the empty key |
//! | 2 | region splits; region 1's multi-region command, with its records by key; a limit on the responses that sessions retain |
//! | 3 | region 1's store list; stores join and leave, and replicas move, those of region 1 included |
//! | 4 | transactions: `ChangesCommand`, the column families of API v2 in snapshots, region 1's GC state |
//! | 5 | restores: `LoadCommand`, region 1's restore marker |
//! | 6 | rollback records that point to the key's last change; the cluster ID that clients see |
//! | 7 | pulses between stores, and the decisions that rely on them |
//! | 8 | idle regions sleep |
//! | 9 | region merges |
//! | 10 | region 1's access policy, with users and keyspaces; the owners of sessions |
//! | 11 | detection of reverted data directories; the comparison of replicas; region 1's record of erasures; the choice of a common name; blob files; the journal; measurements in pulses |
//! | 12 | region 1's record of eras; restores of separate ranges, which quotas do not stop |
//! | 13 | fragments of large messages; region 1's record of leader zones |
//! | 14 | region 1's switch for the HTTP API; commit timestamps in scans |
//! | 15 | region 1's record of clock readings |
//! | 16 | counters: `AddCommand`, and its result in sessions |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The highest level that this binary supports.
pub const KNOWN_LEVEL: u64 = 16;
/// Minimum level for writing the empty key. Older stores refuse such writes when they apply them.
pub const EMPTY_KEY_LEVEL: u64 = 1;
/// Minimum level for region splits. Older binaries do not know the command.
pub const SPLIT_LEVEL: u64 = 2;
/// Minimum level for moving replicas. Older versions know only the stores that the cluster was
/// bootstrapped with.
pub const MEMBERSHIP_LEVEL: u64 = 3;
/// Minimum level for transactions. They replicate engine writes that the leader has computed
/// (`ChangesCommand`), which older versions cannot apply.
pub const TRANSACTION_LEVEL: u64 = strata_storage::TRANSACTION_LEVEL;
/// Minimum level for restoring backups. Older versions cannot write absolute expiry times.
pub const RESTORE_LEVEL: u64 = 5;
/// Minimum level at which a transaction's rollback record may store a pointer to the last change of
/// its key.
pub const ROLLBACK_POINTER_LEVEL: u64 = 6;
/// Minimum level at which region 1 can store the random cluster ID that is reported to clients.
pub const CLIENT_CLUSTER_ID_LEVEL: u64 = 6;
/// Minimum level for pulses, the keep-alive messages between stores. An older version would close
/// the stream when it received a pulse.
pub const PULSE_LEVEL: u64 = 7;
/// Minimum level at which idle regions sleep. A sleeping leader sends no heartbeats, so followers
/// on an older version would start an election.
pub const SLEEP_LEVEL: u64 = 8;
/// Minimum level for region merges. Older versions do not know the commands.
pub const MERGE_LEVEL: u64 = 9;
/// Minimum level for users and keyspaces. Older versions would not enforce them.
pub const ACCESS_LEVEL: u64 = 10;
/// Minimum level for detecting reverted data directories. Older versions do not record their runs.
pub const WITNESS_LEVEL: u64 = 11;
/// Minimum level for comparing replicas at a log index. Older versions do not know the command.
pub const VERIFY_LEVEL: u64 = 11;
/// Minimum level for the record of erasures. Older versions delete ranges without recording them.
pub const ERASURE_LEVEL: u64 = 11;
/// Minimum level for the change feed. Older versions cannot open a data engine with a journal.
pub const FEED_LEVEL: u64 = 11;
/// Minimum level for the reports of continuous backups. Older versions do not know the command.
pub const BACKUP_REPORT_LEVEL: u64 = 11;
/// Minimum level for using a certificate's last common name. Older versions use the first.
pub const COMMON_NAME_LEVEL: u64 = 11;
/// Minimum level for measurements in pulses. Older versions share them only in their summaries.
pub const HEALTH_LEVEL: u64 = 11;
/// Minimum level for usage and quotas. Older versions drop quotas from the access policy.
pub const USAGE_LEVEL: u64 = 11;
/// Minimum level for telling the histories of copies apart. Older versions record no eras.
pub const HISTORY_LEVEL: u64 = 12;
/// Minimum level for restores of separate ranges. Older versions keep one marker, and apply quotas.
pub const SCOPED_RESTORE_LEVEL: u64 = 12;
/// Minimum level that a store must support to receive a message in fragments.
pub const FRAGMENT_LEVEL: u64 = 13;
/// Minimum level for leader zones. Older versions do not know the command.
pub const LEADER_ZONE_LEVEL: u64 = 13;
/// Minimum level for the HTTP API. Older versions omit commit timestamps from scans.
pub const HTTP_API_LEVEL: u64 = 14;
/// Minimum level for converting dates to timestamps. Older versions record no clock readings.
pub const CLOCK_RECORD_LEVEL: u64 = 15;
/// Minimum level for adding to a counter. Older versions do not know the command.
pub const COUNTER_LEVEL: u64 = 16;

/// The cluster level as known to this store. Clones share the value, which rises while the store
/// runs.
#[derive(Clone, Debug, Default)]
pub struct ClusterLevel(Arc<AtomicU64>);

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
