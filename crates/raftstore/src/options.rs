//! Settings of a store, with their units and defaults.

use std::time::Duration;

use crate::held_logs::HELD_LOG_BYTES_MAX;
use crate::level::ClusterLevel;
use crate::reverted::Reverted;

/// A peer without a leader waits at most this long before asking the scheduler whether the peer has
/// been removed. The time is short because a stale peer occupies disk space, and may block the
/// creation of a new peer in its range.
const STALE_TIME_MAX: Duration = Duration::from_secs(30);

/// Settings of a store. Sizes are in bytes, and each tick lasts `tick_interval`.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Number of Raft shards. [`shard_of`](crate::shard_of) assigns regions to them.
    pub raft_shards: usize,
    /// Number of apply shards. Regions are assigned to them in the same way as to Raft shards.
    pub apply_shards: usize,
    /// Maximum number of threads for scans and checksums. The pool for large batch gets has the
    /// same size.
    pub read_threads: usize,
    /// Length of a tick.
    pub tick_interval: Duration,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Minimum election timeout, in ticks.
    pub election_ticks: usize,
    /// Maximum election timeout, in ticks.
    pub election_ticks_max: usize,
    /// Whether idle regions sleep. Tests turn this off to keep regions awake.
    pub sleep: bool,
    /// How often each sleeping leader sends a heartbeat, measures its region and reports it.
    pub sweep_interval: Duration,
    /// Maximum drift between two monotonic clocks, in percent.
    pub max_clock_drift_percent: u32,
    /// Whether leaders serve reads under a lease. If false, each read is confirmed by a majority,
    /// which is correct regardless of clock behaviour.
    pub lease_reads: bool,
    /// How long a request may wait for a leader or for queue capacity.
    pub park_time: Duration,
    /// The highest feature level that all stores support. It can rise while the store runs.
    pub cluster_level: ClusterLevel,
    /// Size on disk above which a region is split. 0 disables splits by size.
    pub region_split_bytes: u64,
    /// Maximum size of a client's key.
    pub max_key_bytes: usize,
    /// Maximum size of an entry.
    pub max_entry_bytes: usize,
    /// Maximum size of an entry into which several small writes are combined.
    pub shared_entry_bytes: usize,
    /// Maximum number of commands that share an entry.
    pub shared_entry_commands: usize,
    /// Maximum number of appends and compare-and-swaps that share an entry. These commands can cost
    /// far more than their size suggests, because they write or return a whole value.
    pub shared_entry_rewrites: usize,
    /// An apply batch accepts no more entries once it reaches this size. The size includes the
    /// values in the batch's responses.
    pub max_apply_batch_bytes: usize,
    /// Maximum size of a region's proposed but uncommitted entries.
    pub max_uncommitted_bytes: u64,
    /// Maximum size of a region's committed entries that wait in memory to be applied. Entries
    /// beyond the limit are read back from the log later. A leader accepts no writes while its
    /// backlog is over the limit.
    pub max_apply_backlog_bytes: usize,
    /// Total size of the persisted entries that all regions cache for apply and lagging followers.
    pub entry_cache_bytes: u64,
    /// The memory for the subscriptions of feeds, and for the surveys that wait for them.
    pub subscription_bytes: usize,
    /// Maximum size of an append message. A message can always carry at least one entry.
    pub max_message_bytes: u64,
    /// Maximum number of append messages in flight to one follower.
    pub max_inflight_messages: usize,
    /// Maximum size of the entries that a Raft shard applies on its own task. Larger batches go to
    /// an apply shard's thread. If this is 0, every batch that contains data goes to that thread.
    pub inline_apply_bytes: usize,
    /// Capacity of a shard's inbox. Each request or message counts as one unit, plus one for every
    /// 4 KiB of payload.
    pub inbox_capacity: usize,
    /// Maximum number of batches that a shard may have outstanding at its log writer.
    pub log_credits: usize,
    /// Maximum number of batches that a shard may have outstanding at one apply shard.
    pub apply_credits: usize,
    /// A limit on each of these three numbers:
    ///
    /// * Messages for unknown regions that one shard has outstanding at the store FSM.
    /// * Messages that the store FSM holds back until their range is free.
    /// * Peers that wait for their first snapshot.
    pub max_pending_messages: usize,
    /// How long a peer goes without hearing from a leader before it checks whether it is still a
    /// member.
    pub peer_stale_time: Duration,
    /// Maximum number of requests in each of a region's three wait queues. The queues hold requests
    /// that wait for a leader, reads that wait for a read index, and writes that wait to be
    /// proposed.
    pub max_parked_requests: usize,
    /// Maximum total size of a region's writes that wait to be proposed. An empty queue accepts a
    /// write of any size.
    pub max_queued_write_bytes: usize,
    /// Maximum time that a write should wait for earlier writes to its region. The write is refused
    /// immediately if the region's recent throughput predicts a longer wait.
    pub max_write_wait: Duration,
    /// Maximum size of the keys and values in the response to a scan, batch scan or batch get. A
    /// single pair is always allowed. A larger response is refused, never truncated.
    pub max_response_bytes: usize,
    /// How often a leader reports its region to the scheduler.
    pub report_interval: Duration,
    /// How often the store looks for expired and deleted data, and frees its space.
    pub expiry_interval: Duration,
    /// Maximum time between flushes of the data engine while compacted log entries are waiting to
    /// be deleted. The limit applies only if the engine has no WAL. In that case, the entries can
    /// be deleted only after a flush.
    pub flush_interval: Duration,
    /// If the data engine has no WAL and the Raft logs grow by this many bytes, the engine is
    /// flushed even before `flush_interval` has passed.
    pub flush_log_bytes: u64,
    /// How often a leader checks whether its log should be compacted.
    pub log_gc_tick_interval: Duration,
    /// Once a log has more than this many entries, it is compacted even if an unresponsive follower
    /// still needs some of them. For a responsive but lagging follower, the log can grow to twice
    /// this limit.
    pub log_gc_count_limit: u64,
    /// Like `log_gc_count_limit`, but for the log's encoded size.
    pub log_gc_size_limit: u64,
    /// Maximum total size of the logs that the store retains for followers recovering from a
    /// snapshot. Low free space can reduce the limit.
    pub held_log_bytes_max: u64,
    /// While a log is within its limits, it is compacted only if at least this many entries can be
    /// removed.
    pub log_gc_threshold: u64,
    /// How long a snapshot transfer may go without progress before it is treated as failed.
    pub snapshot_send_timeout: Duration,
    /// How long a generated snapshot remains available for sending, and how long a received
    /// snapshot may wait to be installed.
    pub snapshot_keep_time: Duration,
    /// Total rate at which keys and values are read for snapshots, in bytes per second. 0 means no
    /// limit.
    pub snapshot_bytes_per_second: u64,
    /// How often unused snapshot files are removed.
    pub snapshot_gc_interval: Duration,
    /// Maximum total size of the generated snapshots that are kept in memory for lack of disk space.
    pub snapshot_memory_bytes: u64,
    /// The free space below which the disk counts as full. Generated snapshots avoid this space.
    pub reserve_bytes: u64,
    /// How long a session may be idle before it expires, as measured by the region clock. Applies
    /// to sessions that this store's leaders open.
    pub session_ttl: Duration,
    /// Maximum number of sessions per region. The least recently used sessions are evicted.
    pub max_sessions_per_region: u32,
    /// Seed for the randomized election timeouts. It differs on every start.
    pub seed: u64,
    /// Whether the store starts out admitted to its cluster. Until it is admitted, it drops all
    /// incoming and outgoing Raft messages and never campaigns.
    pub admitted: bool,
    /// Ends the admission once it is marked. `None` for a store without a control plane, which only
    /// counts the messages that show lost entries.
    pub reverted: Option<Reverted>,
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
            sleep: true,
            sweep_interval: Duration::from_secs(600),
            max_clock_drift_percent: 10,
            lease_reads: false,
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
            subscription_bytes: crate::subscriptions::BYTES_DEFAULT,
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
            snapshot_memory_bytes: 256 << 20,
            reserve_bytes: 512 << 20,
            session_ttl: Duration::from_secs(600),
            max_sessions_per_region: 4096,
            seed: 0,
            admitted: true,
            reverted: None,
        }
    }
}

impl StoreOptions {
    /// Returns the minimum election timeout as a duration.
    pub fn election_timeout(&self) -> Duration {
        self.tick_interval * self.election_ticks as u32
    }

    /// Returns how long a peer without a leader waits before asking the scheduler whether the peer
    /// has been removed.
    pub(crate) fn stale_time(&self) -> Duration {
        self.peer_stale_time.min(STALE_TIME_MAX)
    }

    /// Checks that the settings are valid and consistent.
    ///
    /// # Errors
    /// A one-line message that names the invalid setting.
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
