//! Settings of a store, with their units and defaults.

use std::time::Duration;

use crate::held_logs::HELD_LOG_BYTES_MAX;
use crate::level::ClusterLevel;

/// Settings of a store. All sizes in bytes; all tick counts in ticks of `tick_interval`.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Raft shards; which regions belong to each: [`shard_of`](crate::shard_of).
    pub raft_shards: usize,
    /// Apply shards, chosen the same way.
    pub apply_shards: usize,
    /// Most threads that serve scans and checksums; as many serve large batch gets.
    pub read_threads: usize,
    /// Length of a tick.
    pub tick_interval: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Shortest election timeout.
    pub election_ticks: usize,
    /// Longest election timeout.
    pub election_ticks_max: usize,
    /// Ticks pass over peers in which nothing waits. False has every peer see every tick, which
    /// makes no difference but in CPU time; the tests compare.
    pub hibernate: bool,
    /// How far two monotonic clocks may drift apart, in percent.
    pub max_clock_drift_percent: u32,
    /// Leaders read under a lease. False: each read asks a majority, which is right whatever the
    /// clocks do.
    pub lease_reads: bool,
    /// How long a request may wait for a leader or for room.
    pub park_time: Duration,
    /// The level of the cluster, which rises while the store runs.
    pub cluster_level: ClusterLevel,
    /// A region with more bytes on disk is split. 0: none is.
    pub region_split_bytes: u64,
    /// Largest key of a client.
    pub max_key_bytes: usize,
    /// Largest entry.
    pub max_entry_bytes: usize,
    /// Small writes share an entry up to this size.
    pub shared_entry_bytes: usize,
    /// Most commands that share an entry.
    pub shared_entry_commands: usize,
    /// Most commands of those that share an entry whose work may be far larger than they are:
    /// appends write a whole value, compare-and-swaps answer with one.
    pub shared_entry_rewrites: usize,
    /// A batch of applied entries takes no further one from this size on; values in the
    /// answers count.
    pub max_apply_batch_bytes: usize,
    /// Entries of a region that are proposed and not yet committed.
    pub max_uncommitted_bytes: u64,
    /// Committed entries of a region that are held in memory until they are applied; more
    /// are read from the log again. Beyond it a leader takes no writes.
    pub max_apply_backlog_bytes: usize,
    /// Applied entries that all regions together keep in memory for followers that lag.
    pub entry_cache_bytes: u64,
    /// Largest message with entries; one entry always goes.
    pub max_message_bytes: u64,
    /// Messages with entries in flight to one follower.
    pub max_inflight_messages: usize,
    /// Entries in bytes up to which a shard applies a batch itself; larger ones go to an apply
    /// shard's thread. 0: every batch with data goes there.
    pub inline_apply_bytes: usize,
    /// Requests and messages that may wait in the inbox of a shard; each counts once, and
    /// once more for every 4 KiB that it carries.
    pub inbox_capacity: usize,
    /// Log batches of a shard that may be with its log writer.
    pub log_credits: usize,
    /// Batches of a shard that may be with one apply shard.
    pub apply_credits: usize,
    /// Messages for unknown regions that a shard may have with the store FSM; as many may be
    /// held there, and as many peers may wait for their first snapshot.
    pub max_pending_messages: usize,
    /// How long a peer hears of no leader before it asks whether it is a member still.
    pub peer_stale_time: Duration,
    /// Requests of a region that may be parked.
    pub max_parked_requests: usize,
    /// Writes of a region that may wait to be proposed, by size; one always may.
    pub max_queued_write_bytes: usize,
    /// Longest that a write should wait for those of its region before it. A region that would
    /// take longer for them, by how fast it executed writes lately, refuses it at once.
    pub max_write_wait: Duration,
    /// Keys and values in the answer of a scan, a batch scan or a batch get; one pair
    /// always goes. A larger answer is refused, never shortened.
    pub max_response_bytes: usize,
    /// How often a leader reports its region to the scheduler.
    pub report_interval: Duration,
    /// How often the store looks for expired and deleted data, and frees its space.
    pub expiry_interval: Duration,
    /// Longest time until a kv engine that has no log of its own is flushed, so that compacted
    /// entries may go.
    pub flush_interval: Duration,
    /// Bytes by which the logs grow at most until then, where entries wait to go.
    pub flush_log_bytes: u64,
    /// How often a leader asks whether its log shall be compacted.
    pub log_gc_tick_interval: Duration,
    /// Entries of a log beyond which it is compacted though a silent follower lacks some; a
    /// live one that lags holds twice as many.
    pub log_gc_count_limit: u64,
    /// The same by encoded size.
    pub log_gc_size_limit: u64,
    /// Most bytes of log that the store holds for followers that come back by a snapshot, over all
    /// its regions; the free space may allow less.
    pub held_log_bytes_max: u64,
    /// Fewer entries than this are not worth a compaction within the limits.
    pub log_gc_threshold: u64,
    /// How long the sending of a snapshot may take until it counts as failed.
    pub snapshot_send_timeout: Duration,
    /// How long a snapshot that was made is sent to followers, and one that was received
    /// waits to be installed.
    pub snapshot_keep_time: Duration,
    /// Bytes of keys and values per second that are read for all snapshots together; 0: no limit.
    pub snapshot_bytes_per_second: u64,
    /// How often snapshot files that nobody wants are removed.
    pub snapshot_gc_interval: Duration,
    /// A session that a leader of this store opens expires when the region's clock is so
    /// far behind its last use.
    pub session_ttl: Duration,
    /// Most sessions of a region; those not used for the longest time go.
    pub max_sessions_per_region: u32,
    /// Seed of the election timeouts. Different at every start.
    pub seed: u64,
    /// False: the store drops all raft messages both ways and never campaigns, until
    /// it is told that it is admitted.
    pub admitted: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            raft_shards: 2,
            apply_shards: 1,
            read_threads: 4,
            tick_interval: Duration::from_millis(50),
            heartbeat_ticks: 2,
            election_ticks: 8,
            election_ticks_max: 16,
            hibernate: true,
            max_clock_drift_percent: 10,
            lease_reads: true,
            park_time: Duration::from_millis(300),
            cluster_level: ClusterLevel::default(),
            region_split_bytes: 256 << 20,
            max_key_bytes: 8 << 10,
            max_entry_bytes: 8 << 20,
            shared_entry_bytes: 256 << 10,
            shared_entry_commands: 1024,
            shared_entry_rewrites: 32,
            max_apply_batch_bytes: 64 << 20,
            max_uncommitted_bytes: 16 << 20,
            max_apply_backlog_bytes: 16 << 20,
            entry_cache_bytes: 256 << 20,
            max_message_bytes: 1 << 20,
            max_inflight_messages: 256,
            inbox_capacity: 16384,
            log_credits: 2,
            apply_credits: 4,
            inline_apply_bytes: 64 << 10,
            max_pending_messages: 1024,
            peer_stale_time: Duration::from_secs(2 * 3600),
            max_parked_requests: 16_384,
            max_queued_write_bytes: 32 << 20,
            max_write_wait: Duration::from_secs(2),
            max_response_bytes: 256 << 20,
            report_interval: Duration::from_secs(5),
            expiry_interval: Duration::from_secs(10),
            flush_interval: Duration::from_secs(30),
            flush_log_bytes: 96 << 20,
            log_gc_tick_interval: Duration::from_secs(3),
            log_gc_count_limit: 73_728,
            log_gc_size_limit: 72 << 20,
            held_log_bytes_max: HELD_LOG_BYTES_MAX,
            log_gc_threshold: 50,
            snapshot_send_timeout: Duration::from_secs(600),
            snapshot_keep_time: Duration::from_secs(1800),
            snapshot_bytes_per_second: 400 << 20,
            snapshot_gc_interval: Duration::from_secs(60),
            session_ttl: Duration::from_secs(600),
            max_sessions_per_region: 4096,
            seed: 0,
            admitted: true,
        }
    }
}

impl StoreOptions {
    /// The shortest election timeout as a duration.
    pub fn election_timeout(&self) -> Duration {
        self.tick_interval * self.election_ticks as u32
    }

    /// Checks that the settings fit together.
    ///
    /// # Errors
    /// One line that names the setting.
    pub fn check(&self) -> Result<(), String> {
        let rules = [
            (self.raft_shards > 0, "raft_shards must be at least 1"),
            (self.apply_shards > 0, "apply_shards must be at least 1"),
            (self.read_threads > 0, "read_threads must be at least 1"),
            (
                self.shared_entry_rewrites > 0 && self.max_apply_batch_bytes > 0,
                "shared_entry_rewrites and max_apply_batch_bytes must be above 0",
            ),
            (
                !self.tick_interval.is_zero(),
                "tick_interval must be above 0",
            ),
            (
                self.heartbeat_ticks > 0,
                "heartbeat_ticks must be at least 1",
            ),
            (
                self.heartbeat_ticks < self.election_ticks,
                "heartbeat_ticks must be below election_ticks",
            ),
            (
                self.election_ticks < self.election_ticks_max,
                "election_ticks must be below election_ticks_max",
            ),
            (
                self.max_clock_drift_percent < 100,
                "max_clock_drift must be below 100 %",
            ),
            (
                self.peer_stale_time >= self.tick_interval * self.election_ticks_max as u32,
                "peer_stale_time must not be below the longest election timeout",
            ),
            (
                self.max_pending_messages > 0,
                "max_pending_messages must be at least 1",
            ),
            (
                !self.log_gc_tick_interval.is_zero(),
                "log_gc_tick_interval must be above 0",
            ),
            (
                self.log_gc_count_limit > 0 && self.log_gc_size_limit > 0,
                "log_gc_count_limit and log_gc_size_limit must be above 0",
            ),
            (
                !self.snapshot_send_timeout.is_zero(),
                "snapshot_send_timeout must be above 0",
            ),
            (
                self.snapshot_send_timeout <= self.snapshot_keep_time,
                "snapshot_keep_time must not be below snapshot_send_timeout",
            ),
            (
                !self.snapshot_gc_interval.is_zero(),
                "snapshot_gc_interval must be above 0",
            ),
            (
                !self.max_write_wait.is_zero(),
                "max_write_wait must be above 0",
            ),
            (self.log_credits > 0, "log_credits must be at least 1"),
            (self.apply_credits > 0, "apply_credits must be at least 1"),
            (
                self.session_ttl >= Duration::from_millis(1),
                "session_ttl must be at least 1 ms",
            ),
            (
                self.max_sessions_per_region > 0,
                "max_sessions_per_region must be at least 1",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, line)) => Err((*line).to_owned()),
            None => Ok(()),
        }
    }
}
