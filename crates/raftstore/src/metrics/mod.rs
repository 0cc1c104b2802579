//! Counters and histograms of a store, as plain atomics; the server renders them.

pub(crate) mod histogram;
pub(crate) mod key_samples;
pub(crate) mod progress;
pub(crate) mod samples;
pub(crate) mod write_stages;

use std::mem::DropGuard;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::metrics::key_samples::KeySamples;
use crate::metrics::progress::ShardProgress;
use crate::metrics::write_stages::WriteStages;

/// A thread-safe counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to the counter.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Adds one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Start times of operations in progress, by the driver's clock.
#[derive(Debug, Default)]
pub struct InProgress(Mutex<Vec<Duration>>);

impl InProgress {
    /// Registers an operation, which ends when the guard is dropped.
    pub(crate) fn begin(&self, at: Duration) -> impl Drop + '_ {
        self.0.lock().push(at);
        DropGuard::new(&self.0, move |begun| {
            let mut begun = begun.lock();
            if let Some(position) = begun.iter().position(|other| *other == at) {
                begun.swap_remove(position);
            }
        })
    }

    /// Returns the start time of the oldest operation in progress.
    pub fn oldest(&self) -> Option<Duration> {
        self.0.lock().iter().min().copied()
    }
}

macro_rules! store_metrics {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// Counters and histograms of a store since its start.
        #[derive(Debug, Default)]
        pub struct StoreMetrics {
            $($(#[doc = $doc])* pub $name: Counter,)*
            /// Latency of each stage of a write.
            pub write_stages: WriteStages,
            /// Samples of the keys that are read and written.
            pub key_samples: KeySamples,
            /// Raft engine syncs that are in progress.
            pub log_syncs_in_progress: InProgress,
            /// What the Raft shards are waiting for.
            pub progress: ShardProgress,
        }

        impl StoreMetrics {
            /// Returns the name, help text and value of every counter, in a fixed order.
            pub fn snapshot(&self) -> Vec<(&'static str, &'static str, u64)> {
                vec![$((stringify!($name), concat!($($doc),*).trim(), self.$name.get()),)*]
            }
        }
    };
}

store_metrics! {
    /// Non-empty entries proposed by leaders on this store.
    proposals,
    /// Client commands in proposed entries.
    proposed_commands,
    /// Entries proposed only to advance a region's clock.
    clock_proposals,
    /// Entries applied.
    applied_entries,
    /// Client sessions opened, on all replicas of this store.
    sessions_opened,
    /// Client sessions that expired, on all replicas of this store.
    sessions_expired,
    /// Client sessions evicted because a region exceeded its session count or size limit.
    sessions_evicted,
    /// Retried session operations served from the session table.
    session_repeats,
    /// Apply batches written to the data engine.
    apply_batches,
    /// Apply batches handled by apply threads rather than inline.
    apply_batches_on_threads,
    /// Batches written to the raft engine.
    log_batches,
    /// Raft engine batches that were synced.
    log_syncs,
    /// Bytes of entries appended to logs.
    log_bytes,
    /// Raft messages handed to the transport.
    messages_sent,
    /// Raft messages received from the network.
    messages_received,
    /// Raft messages dropped: the inbox was full.
    messages_dropped_full,
    /// Raft messages dropped: unknown region or peer, or addressed to another store.
    messages_dropped_unknown,
    /// Raft messages dropped: rejected by the Raft core as malformed or inconsistent.
    messages_dropped_refused,
    /// Raft messages dropped: the store is not admitted.
    messages_dropped_not_admitted,
    /// Raft messages dropped: the sender is no longer a member, and is notified.
    messages_dropped_removed,
    /// Raft messages held: a live region covers the range of the peer that they would create.
    messages_held,
    /// Raft messages dropped: held for too long, or evicted by newer ones.
    messages_dropped_held,
    /// Requested membership changes proposed by leaders on this store.
    peer_change_proposals,
    /// Membership changes applied.
    peer_changes,
    /// Splits proposed by leaders of this store.
    split_proposals,
    /// Splits applied.
    splits,
    /// Merges applied.
    merges_total,
    /// Merges that were abandoned after their source had frozen, on all replicas of this store.
    merges_abandoned_total,
    /// Peers created by a message.
    peers_created,
    /// Peers that this store has started to destroy.
    peers_destroyed,
    /// Times a leaderless or frozen peer asked whether it is still a member.
    stale_checks,
    /// Reads served under a lease.
    reads_lease,
    /// Reads served without a lease or a read index, because a majority has confirmed the leader or
    /// a write will.
    reads_confirmed,
    /// Rounds in which this store has asked another to confirm its leaders.
    read_rounds,
    /// Point reads that missed the caches and went to a reader thread.
    reads_cache_miss_total,
    /// Reads served after a read index.
    reads_index,
    /// Read index reads served by a replica other than the leader.
    reads_replica,
    /// Read index rounds.
    read_index_rounds,
    /// Requests that waited for a leader or for queue capacity.
    requests_parked,
    /// Requests rejected as busy.
    requests_busy,
    /// Writes rejected because the disk is nearly full.
    requests_disk_full,
    /// Writes accepted at a limited rate, because flushes or compactions lagged.
    writes_throttled_total,
    /// Requests that exceeded their deadline or were cancelled.
    requests_dropped,
    /// Elections won by peers of this store.
    elections_won,
    /// Vote and pre-vote requests ignored because a leader may hold a lease.
    votes_withheld,
    /// Appends that replaced entries of an earlier leader.
    log_conflicts,
    /// Region heartbeats reported.
    region_heartbeats,
    /// CompactLog entries proposed by leaders of this store.
    log_compactions_proposed,
    /// Deletions of compacted entries, counted per region.
    logs_deleted,
    /// Reads of log entries that the entry cache had evicted, for a lagging follower or for apply.
    log_fetches_total,
    /// Compactions started to free the space of expired or deleted values.
    reclaim_compactions_total,
    /// Logged failures to free the space of expired or deleted values.
    reclaim_failures_total,
    /// Snapshots generated.
    snapshots_generated,
    /// Snapshots that could not be generated.
    snapshots_failed,
    /// Milliseconds spent generating snapshots.
    snapshot_generate_ms,
    /// Milliseconds spent installing snapshots.
    snapshot_install_ms,
    /// Snapshots handed to the transport.
    snapshots_sent,
    /// Snapshots rejected after they were fully received.
    snapshots_refused,
    /// Snapshot installations started.
    snapshots_begun,
    /// Snapshot installations completed.
    snapshots_installed,
    /// Admin commands that changed nothing.
    admin_refused,
    /// Ticks dropped because they were late.
    ticks_missed,
    /// Ticks of individual peers. A sleeping peer gets none.
    peer_ticks,
    /// Times that a peer has fallen asleep with nothing left to do.
    peer_sleeps_total,
}
