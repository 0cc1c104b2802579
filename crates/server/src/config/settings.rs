//! Converts the node's settings into options for the store and the engines.
//!
//! An explicit `store.raft-shards` is limited to 64. If the setting is 0, the number of shards is
//! derived from the number of CPUs and has no limit. A machine with more than 256 CPUs can
//! therefore get more than 64 shards.

use strata_raftstore::{ClusterLevel, StoreOptions, TransferOptions};
use strata_storage::{EngineOptions, RaftEngineKind};

use crate::config::file_limit::held_log_bytes;
use crate::config::machine::processors;
use crate::config::sizing::Budgets;
use crate::config::{Config, RaftEngine, ReadMode, SnapshotConfig, Switch};

/// Default number of CPUs per Raft shard. A shard runs on the network threads and also has its own
/// log writer thread.
const PROCESSORS_PER_RAFT_SHARD: usize = 4;
/// Default number of CPUs per network thread.
const PROCESSORS_PER_NETWORK_THREAD: usize = 2;

/// Returns the number of network threads to use on this machine.
#[must_use]
pub fn network_threads(config: &Config) -> usize {
    let configured = config.server.threads;
    threads(configured, PROCESSORS_PER_NETWORK_THREAD, processors())
}

/// Returns the configured number of threads. If that is 0, returns one thread per `processors_each`
/// CPUs, but at least one thread.
fn threads(configured: u64, processors_each: usize, processors: usize) -> usize {
    match configured {
        0 => (processors / processors_each).max(1),
        configured => configured as usize,
    }
}

/// Snapshots may be generated this many times faster than they may be sent. With equal rates, a
/// follower would wait twice as long for its snapshot, and the leader would retain the log for all
/// that time. Without any limit, generation would take a CPU away from writes.
const GENERATION_RATE_FACTOR: u64 = 4;

/// Returns the rate limit for generating snapshots, in bytes per second. 0 means no limit.
fn generation_rate(config: &SnapshotConfig) -> u64 {
    config.rate_limit.0.saturating_mul(GENERATION_RATE_FACTOR)
}

/// Builds the store's options. `seed` must differ on each start. `admitted` says whether the store
/// participates in its cluster right away. `cluster_level` may increase later.
pub fn store_options(
    config: &Config,
    seed: u64,
    admitted: bool,
    cluster_level: ClusterLevel,
) -> StoreOptions {
    let (raft, store) = (&config.raft, &config.store);
    StoreOptions {
        raft_shards: threads(store.raft_shards, PROCESSORS_PER_RAFT_SHARD, processors()),
        apply_shards: store.apply_shards as usize,
        read_threads: store.read_threads as usize,
        tick_interval: raft.tick_interval,
        heartbeat_ticks: raft.heartbeat_ticks as usize,
        election_ticks: raft.election_ticks as usize,
        election_ticks_max: raft.election_ticks as usize * 2,
        sleep: true,
        sweep_interval: StoreOptions::default().sweep_interval,
        // Round up, because a larger drift gives a shorter lease, which is safer.
        max_clock_drift_percent: (raft.max_clock_drift * 100.0).ceil() as u32,
        lease_reads: raft.read_mode == ReadMode::Lease,
        park_time: config.server.park_time,
        cluster_level,
        region_split_bytes: store.region_split_size.0,
        max_key_bytes: store.max_key_size.bytes(),
        max_entry_bytes: raft.max_entry_size.bytes(),
        shared_entry_bytes: raft.shared_entry_size.bytes(),
        shared_entry_commands: raft.shared_entry_commands as usize,
        shared_entry_rewrites: raft.shared_entry_rewrites as usize,
        max_apply_batch_bytes: store.apply_batch_size.bytes(),
        max_uncommitted_bytes: raft.max_uncommitted_size.0,
        max_apply_backlog_bytes: store.max_apply_backlog_size.bytes(),
        entry_cache_bytes: Budgets::of(config).entry_cache,
        subscription_bytes: Budgets::of(config).held_surveys as usize,
        max_message_bytes: raft.max_message_size.0,
        max_inflight_messages: raft.max_inflight_messages as usize,
        inbox_capacity: store.inbox_messages as usize,
        log_credits: store.log_credits as usize,
        apply_credits: store.apply_credits as usize,
        inline_apply_bytes: store.inline_apply_size.bytes(),
        peer_stale_time: raft.peer_stale_time,
        max_pending_messages: store.max_pending_messages as usize,
        max_parked_requests: store.max_parked_requests as usize,
        max_queued_write_bytes: store.max_queued_write_size.bytes(),
        max_write_wait: store.max_write_wait,
        max_response_bytes: store.max_answer_size.bytes(),
        expiry_interval: store.expiry_interval,
        flush_interval: config.storage.flush_interval,
        flush_log_bytes: config.storage.flush_log_size.0,
        log_gc_tick_interval: raft.log_gc_tick_interval,
        log_gc_count_limit: raft.log_gc_count_limit,
        log_gc_size_limit: raft.log_gc_size_limit.0,
        held_log_bytes_max: held_log_bytes(config),
        log_gc_threshold: raft.log_gc_threshold,
        snapshot_send_timeout: config.snapshot.give_up_time,
        snapshot_keep_time: config.snapshot.keep_time,
        snapshot_bytes_per_second: generation_rate(&config.snapshot),
        snapshot_gc_interval: config.snapshot.gc_interval,
        snapshot_memory_bytes: Budgets::of(config).snapshots,
        reserve_bytes: store.reserve_space.0,
        report_interval: config.scheduler.report_interval,
        session_ttl: config.session.ttl,
        max_sessions_per_region: u32::try_from(config.session.max_per_region).unwrap_or(u32::MAX),
        seed,
        admitted,
        reverted: None,
    }
}

/// Builds the options for snapshot transfers.
pub(crate) fn transfer_options(config: &SnapshotConfig) -> TransferOptions {
    TransferOptions {
        chunk_bytes: config.chunk_size.bytes(),
        stall_time: config.stall_time,
        send_timeout: config.send_timeout,
        ..TransferOptions::default()
    }
}

/// Builds the options for both engines.
pub fn engine_options(config: &Config) -> EngineOptions {
    let storage = &config.storage;
    EngineOptions {
        kv_wal: storage.data_log == Switch::On,
        block_cache_bytes: storage.block_cache_size.bytes(),
        kv_memtable_bytes: storage.write_buffer_size.bytes(),
        kv_memtables_bytes_max: storage.write_buffers_size_max.bytes(),
        blob_bytes_min: Some(storage.min_blob_size.0).filter(|bytes| *bytes > 0),
        raft_engine: match storage.raft_engine {
            RaftEngine::Log => RaftEngineKind::Log,
            RaftEngine::RocksDb => RaftEngineKind::RocksDb,
        },
        raft_memtable_bytes: storage.raft_write_buffer_size.bytes(),
        log_file_bytes: storage.log_file_size.bytes(),
        open_files_max: i32::try_from(storage.open_files_max).unwrap_or(i32::MAX),
        background_jobs: i32::try_from(storage.background_threads).unwrap_or(i32::MAX),
        small_disk_bytes: None,
        reserve_bytes: config.store.reserve_space.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn default_thread_counts_depend_on_the_cpus() {
        let found = [1, 2, 3, 4, 8, 64].map(|processors| threads(0, 4, processors));
        assert_eq!(found, [1, 1, 1, 1, 2, 16]);
        assert_eq!(threads(0, 2, 5), 2);
        assert_eq!(threads(7, 4, 2), 7, "the configured value is used");
        let mut config = Config::default();
        config.server.threads = 3;
        config.store.raft_shards = 5;
        assert_eq!(network_threads(&config), 3);
        assert_eq!(
            store_options(&config, 0, true, ClusterLevel::default()).raft_shards,
            5
        );
    }

    #[test]
    fn defaults_match_the_default_store_options() {
        let ours = store_options(&Config::default(), 0, true, ClusterLevel::default());
        let theirs = StoreOptions {
            // The defaults of these options depend on the machine, so exclude them from the
            // comparison.
            raft_shards: ours.raft_shards,
            held_log_bytes_max: ours.held_log_bytes_max,
            entry_cache_bytes: ours.entry_cache_bytes,
            subscription_bytes: ours.subscription_bytes,
            snapshot_memory_bytes: ours.snapshot_memory_bytes,
            ..StoreOptions::default()
        };
        ours.check().unwrap();
        assert_eq!(format!("{ours:?}"), format!("{theirs:?}"));
        let mut unlimited = Config::default().snapshot;
        unlimited.rate_limit.0 = 0;
        assert_eq!(generation_rate(&unlimited), 0, "no limit");
        assert_eq!(ours.election_timeout(), Duration::from_millis(400));
        assert_eq!(ours.max_clock_drift_percent, 10);
        assert_eq!(
            transfer_options(&Config::default().snapshot),
            TransferOptions::default()
        );
    }
}
