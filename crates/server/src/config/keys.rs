//! One table of all node settings, with their names, types, defaults, bounds and descriptions.
//!
//! The typed structs, the parser and the sample file `config/strata.toml` are generated from this
//! table. A test compares that file with the table, so they cannot diverge.

use std::collections::BTreeSet;
use std::time::Duration;

use super::value::{ApiV1, LogFormat, LogLevel, RaftEngine, ReadMode, Setting, Size, Switch};

/// Describes one setting for the sample file and the parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// `section.key`.
    pub name: &'static str,
    /// The default, in the form that the setting's parser accepts.
    pub default: &'static str,
    /// The lines of the description.
    pub doc: &'static [&'static str],
    /// Whether the value is written without quotes in TOML.
    pub bare: bool,
}

macro_rules! settings {
    ($($(#[doc = $section_doc:literal])+ $section:ident $struct:ident {
        $($(#[doc = $doc:literal])+ $field:ident: $kind:ty = $key:literal, $default:literal, $least:literal ..= $most:literal;)+
    })+) => {
        /// The settings of a node.
        #[derive(Debug, Clone, PartialEq)]
        pub struct Config {
            $($(#[doc = $section_doc])+ pub $section: $struct,)+
            /// The keys that were set explicitly. Their values are never derived from the machine.
            pub explicit: BTreeSet<&'static str>,
        }

        $(
            $(#[doc = $section_doc])+
            #[derive(Debug, Clone, PartialEq)]
            pub struct $struct {
                $($(#[doc = $doc])+ pub $field: $kind,)+
            }
        )+

        /// All settings, in the order of the sample file.
        pub const KEYS: &[Key] = &[
            $($(Key {
                name: $key,
                default: $default,
                doc: &[$($doc),+],
                bare: <$kind as Setting>::BARE,
            },)+)+
        ];

        /// All sections with their descriptions, in the order of the sample file.
        pub const SECTIONS: &[(&str, &[&str])] = &[
            $((stringify!($section), &[$($section_doc),+]),)+
        ];

        impl Default for Config {
            fn default() -> Self {
                Config {
                    $($section: $struct {
                        $($field: read_default($key, $default),)+
                    },)+
                    explicit: BTreeSet::new(),
                }
            }
        }

        impl Config {
            /// Returns all settings with their values, in the form that [`Self::set`] accepts.
            pub fn values(&self) -> impl Iterator<Item = (&'static Key, String)> {
                KEYS.iter().zip([$($(self.$section.$field.render(),)+)+])
            }

            /// Sets one key from text.
            ///
            /// # Errors
            /// [`SetError::UnknownKey`], or [`SetError::BadValue`] with a description of the
            /// expected value.
            pub fn set(&mut self, key: &str, text: &str) -> Result<(), SetError> {
                match key {
                    $($($key => {
                        self.$section.$field = read_bounded::<$kind>(text, $least, $most)?;
                        self.explicit.insert($key);
                        Ok(())
                    })+)+
                    _ => Err(SetError::UnknownKey),
                }
            }
        }
    };
}

/// Why a key was not set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetError {
    /// No setting has this name.
    UnknownKey,
    /// The text is not a valid value of the setting's type, or is out of bounds.
    BadValue(String),
}

fn read_default<T: Setting>(key: &str, text: &str) -> T {
    T::parse(text).unwrap_or_else(|error| panic!("the default of {key} is wrong: {error}"))
}

fn read_bounded<T: Setting + PartialOrd>(
    text: &str,
    least: &str,
    most: &str,
) -> Result<T, SetError> {
    let value = T::parse(text).map_err(SetError::BadValue)?;
    let least_value = T::parse(least).map_err(SetError::BadValue)?;
    let most_value = T::parse(most).map_err(SetError::BadValue)?;
    if value < least_value || value > most_value {
        return Err(SetError::BadValue(format!(
            "`{text}` is outside the range {least} to {most}"
        )));
    }
    Ok(value)
}

settings! {
    /// Raft consensus settings for each region.
    raft RaftConfig {
        /// Duration of one Raft tick, the unit of election and heartbeat timeouts. Must be the
        /// same on all nodes; see election-ticks.
        tick_interval: Duration = "raft.tick-interval", "50ms", "1ms" ..= "10s";
        /// Ticks without a leader before a replica starts an election. The actual timeout is
        /// randomized between this value and twice this value. Leader leases rely on the other
        /// nodes' election timeout, so nodes with different timeouts reject each other. Change it
        /// only while all nodes are stopped.
        election_ticks: u64 = "raft.election-ticks", "8", "3" ..= "1000";
        /// Ticks between the heartbeats of a leader that awaits a response; at most a third of
        /// election-ticks.
        heartbeat_ticks: u64 = "raft.heartbeat-ticks", "2", "1" ..= "300";
        /// Maximum size of a Raft log entry. Larger writes are rejected with RaftEntryTooLarge.
        max_entry_size: Size = "raft.max-entry-size", "8MiB", "64KiB" ..= "256MiB";
        /// Maximum size of the entries in one append message, unless a single entry is larger.
        max_message_size: Size = "raft.max-message-size", "1MiB", "4KiB" ..= "64MiB";
        /// Maximum number of append messages in flight to each follower of a region.
        max_inflight_messages: u64 = "raft.max-inflight-messages", "256", "1" ..= "65536";
        /// Maximum size of a region's uncommitted proposals. Further writes wait in a queue.
        /// Also limits the entries in flight to a follower that is catching up.
        max_uncommitted_size: Size = "raft.max-uncommitted-size", "16MiB", "1MiB" ..= "4GiB";
        /// Maximum difference in clock rate between two nodes, as a fraction. Leader leases are
        /// shortened by this fraction of the minimum election timeout.
        max_clock_drift: f64 = "raft.max-clock-drift", "0.1", "0.01" ..= "0.5";
        /// `quorum`: a majority confirms every read and timestamp. `lease`: a leader trusts its
        /// clock instead, which saves a round trip. Do not use `lease` on virtual machines that may
        /// be paused, saved or live-migrated: their clocks stop, so reads can be stale afterwards.
        read_mode: ReadMode = "raft.read-mode", "quorum", "lease" ..= "quorum";
        /// A replica without a leader for this long asks its peers whether it is still a member,
        /// and destroys itself if not. It asks the scheduler after 30s.
        peer_stale_time: Duration = "raft.peer-stale-time", "2h", "1m" ..= "24h";
        /// Small writes queued for a region are batched into one entry of up to this size.
        shared_entry_size: Size = "raft.shared-entry-size", "256KiB", "0B" ..= "8MiB";
        /// Maximum number of commands batched into one entry.
        shared_entry_commands: u64 = "raft.shared-entry-commands", "1024", "1" ..= "65536";
        /// Maximum number of appends, adds and compare-and-swaps in one entry. They can cost far
        /// more than their size suggests.
        shared_entry_rewrites: u64 = "raft.shared-entry-rewrites", "32", "1" ..= "1024";
        /// How often a leader checks whether to compact its Raft log. A busy log is checked eight
        /// times as often.
        log_gc_tick_interval: Duration = "raft.log-gc-tick-interval", "3s", "10ms" ..= "1h";
        /// Number of entries above which a log is compacted even if an unresponsive follower still
        /// needs them. For a live follower that lags, twice as many are retained.
        log_gc_count_limit: u64 = "raft.log-gc-count-limit", "73728", "1" ..= "1073741824";
        /// The same limit, by size. A log may exceed it while a follower recovers from a snapshot.
        /// To spare an absent follower a snapshot, the log of a large region may also reach four
        /// times this size for ten minutes. Together, such logs use at most 4 GiB per store, and
        /// at most half of its free space above store.reserve-space.
        log_gc_size_limit: Size = "raft.log-gc-size-limit", "72MiB", "1KiB" ..= "1024GiB";
        /// Minimum number of entries worth compacting while the log is within its limits. A large
        /// entry counts once per 4 KiB.
        log_gc_threshold: u64 = "raft.log-gc-threshold", "50", "0" ..= "1048576";
    }
    /// Threads and queues between the network and the regions.
    store StoreConfig {
        /// Number of shards that regions are divided into, by ID. Each shard runs as a task on the
        /// network threads and has its own log writer thread. 0: one per four CPUs, at least one.
        /// Fewer shards write larger batches and need fewer syncs.
        raft_shards: u64 = "store.raft-shards", "0", "0" ..= "64";
        /// Number of threads that apply the entries that are not applied inline.
        apply_shards: u64 = "store.apply-shards", "1", "1" ..= "64";
        /// Size at which an apply batch stops accepting entries, including the values in
        /// responses.
        apply_batch_size: Size = "store.apply-batch-size", "64MiB", "1KiB" ..= "1GiB";
        /// A batch of committed entries up to this size is applied on a network thread. A larger
        /// batch is passed to an apply thread.
        inline_apply_size: Size = "store.inline-apply-size", "64KiB", "0B" ..= "1MiB";
        /// Maximum number of threads for scans and checksums. The same number serve large batch
        /// gets. Gets have their own pool.
        read_threads: u64 = "store.read-threads", "4", "1" ..= "64";
        /// Capacity of a shard's inbox, in messages and requests. When it is full, requests are
        /// rejected as busy and messages are dropped.
        inbox_messages: u64 = "store.inbox-messages", "16384", "64" ..= "1048576";
        /// Maximum number of batches in flight from a shard to its log writer.
        log_credits: u64 = "store.log-credits", "2", "1" ..= "64";
        /// Maximum number of batches in flight from a shard to one apply thread.
        apply_credits: u64 = "store.apply-credits", "4", "1" ..= "64";
        /// Maximum size of a region's committed entries queued for apply.
        max_apply_backlog_size: Size = "store.max-apply-backlog-size", "16MiB", "1MiB" ..= "4GiB";
        /// Maximum number of requests per region that wait for a leader or for queue capacity.
        max_parked_requests: u64 = "store.max-parked-requests", "16384", "1" ..= "1048576";
        /// Maximum number of pending Raft messages per thread for regions not on this store, and
        /// of replicas waiting for their first snapshot.
        max_pending_messages: u64 = "store.max-pending-messages", "1024", "16" ..= "65536";
        /// Maximum size of a region's writes waiting to be proposed; one write is always allowed.
        /// Further writes are rejected as busy.
        max_queued_write_size: Size = "store.max-queued-write-size", "32MiB", "64KiB" ..= "4GiB";
        /// Maximum expected queueing time of a write, estimated from the region's recent
        /// throughput. A write that would wait longer, or longer than half of its deadline, is
        /// rejected as busy immediately. Up to 512 queued writes are always accepted.
        max_write_wait: Duration = "store.max-write-wait", "2s", "10ms" ..= "1m";
        /// Maximum size of the keys and values in a scan, batch scan or batch get response; a
        /// single pair is always allowed. Larger responses are rejected, never truncated.
        max_answer_size: Size = "store.max-answer-size", "256MiB", "64KiB" ..= "1GiB";
        /// A disk counts as full when less than this is free, and until 1.25 times this is free.
        /// A region rejects writes unless most of its replicas have space. Reads, raw deletes and
        /// range deletions still work. Replicas pause below half of this value. 0B disables it.
        reserve_space: Size = "store.reserve-space", "512MiB", "0B" ..= "1024GiB";
        /// How often free disk space is measured.
        space_check_interval: Duration = "store.space-check-interval", "1s", "10ms" ..= "1h";
        /// How often the node reclaims the space of expired and deleted data.
        expiry_interval: Duration = "store.expiry-interval", "10s", "1s" ..= "24h";
        /// A region is split when its size on disk exceeds this value. Unless this is above
        /// store.max-answer-size, a region is also split before its uncompressed size reaches that.
        /// 0B disables size-based splits.
        region_split_size: Size = "store.region-split-size", "256MiB", "0B" ..= "1024GiB";
        /// A region is split when it receives most of its node's requests, and more than this many
        /// per second. A batch counts as one request. 0 disables load-based splits.
        region_split_load: u64 = "store.region-split-load", "3000", "0" ..= "1000000000";
        /// Maximum size of a key as sent by clients.
        max_key_size: Size = "store.max-key-size", "8KiB", "16B" ..= "64KiB";
    }
    /// Client sessions, which execute a retried write exactly once.
    session SessionConfig {
        /// Idle time after which a session expires, measured by its region's clock, which advances
        /// with writes. A change applies only to new sessions.
        ttl: Duration = "session.ttl", "10m", "1s" ..= "720h";
        /// Maximum number of sessions per region. Opening another evicts the least recently used
        /// one.
        max_per_region: u64 = "session.max-per-region", "4096", "1" ..= "1048576";
    }
    /// Network server: requests, deadlines and connections.
    server ServerConfig {
        /// Memory that the node should use at most. Its caches, buffers and queues are sized from this
        /// value, and clients that send more are slowed down. At least 256MiB. 0B: the limit of the
        /// node's cgroup, or else the machine's memory.
        memory_limit: Size = "server.memory-limit", "0B", "0B" ..= "1048576GiB";
        /// Number of network threads, which handle connections, requests, streams between stores,
        /// Raft and inline apply. 0: one per two CPUs, at least one, leaving the rest for the
        /// store's threads.
        threads: u64 = "server.threads", "0", "0" ..= "256";
        /// How long a request waits for a leader before it is rejected. A request that waits for
        /// queue capacity uses store.max-write-wait if that is longer.
        park_time: Duration = "server.park-time", "300ms", "0ms" ..= "10s";
        /// Deadline for requests that do not specify one.
        default_deadline: Duration = "server.default-deadline", "10m", "10ms" ..= "10m";
        /// Subtracted from a request's deadline so that the response arrives in time. At least
        /// half of the deadline always remains.
        deadline_margin: Duration = "server.deadline-margin", "100ms", "0ms" ..= "10s";
        /// Maximum size of a message from a client or store. It should fit several entries of
        /// raft.max-entry-size.
        max_message_size: Size = "server.max-message-size", "64MiB", "4MiB" ..= "1GiB";
        /// Maximum number of clients' connections. Nodes, probes and management commands have a
        /// reserve. The limit is lowered if the process's open file limit is too low.
        max_connections: u64 = "server.max-connections", "8192", "16" ..= "1048576";
        /// Maximum number of concurrent requests per connection; further ones wait in the client.
        /// The connection is closed if the client cancels more than this many before the node
        /// reads them.
        max_connection_streams: u64 = "server.max-connection-streams", "2048", "16" ..= "65536";
        /// Time allowed at shutdown to transfer leadership and complete in-flight requests.
        shutdown_time: Duration = "server.shutdown-time", "3s", "0ms" ..= "1m";
        /// Host names under which pages and the HTTP API are served without TLS, separated by commas.
        /// IP addresses, localhost and the advertised host are always allowed.
        http_hosts: String = "server.http-hosts", "", "" ..= "\u{10ffff}";
    }
    /// Connections between stores.
    transport TransportConfig {
        /// Maximum number of Raft messages queued for each store; further ones are dropped.
        queue_messages: u64 = "transport.queue-messages", "16384", "16" ..= "1048576";
        /// Maximum size of the Raft messages queued for each store; further ones are dropped.
        queue_size: Size = "transport.queue-size", "64MiB", "1MiB" ..= "4GiB";
        /// Size at which a frame stops accepting messages.
        frame_size: Size = "transport.frame-size", "1MiB", "1KiB" ..= "32MiB";
        /// Initial delay before reconnecting; it doubles up to reconnect-max.
        reconnect_min: Duration = "transport.reconnect-min", "50ms", "1ms" ..= "10s";
        /// Maximum delay before reconnecting.
        reconnect_max: Duration = "transport.reconnect-max", "1s", "10ms" ..= "1m";
        /// Timeout for connecting to another node and completing the handshake.
        handshake_time: Duration = "transport.handshake-time", "2s", "100ms" ..= "1m";
        /// Interval between pings. A connection is closed if a ping gets no response for this
        /// long, or if no ping arrives for five times as long.
        keepalive: Duration = "transport.keepalive", "2s", "100ms" ..= "10m";
    }
    /// TLS for client and peer connections, enabled when all three files are set. The files
    /// are reloaded when they change.
    security SecurityConfig {
        /// Certificates of the CA that signed all node and client certificates (PEM).
        ca_path: String = "security.ca-path", "", "" ..= "\u{10ffff}";
        /// The node's certificate (PEM); must be valid for its advertised host.
        cert_path: String = "security.cert-path", "", "" ..= "\u{10ffff}";
        /// Private key for the certificate (PEM), without a passphrase.
        key_path: String = "security.key-path", "", "" ..= "\u{10ffff}";
        /// A certificate of a public authority (PEM), for users of tokens. The node presents it
        /// for the host names that its own certificate lacks.
        public_cert_path: String = "security.public-cert-path", "", "" ..= "\u{10ffff}";
        /// Private key for the public certificate (PEM), without a passphrase.
        public_key_path: String = "security.public-key-path", "", "" ..= "\u{10ffff}";
        /// Set to `on` while enabling TLS node by node: the node also accepts plaintext
        /// connections, and connects to nodes that do not use TLS yet.
        transition: Switch = "security.transition", "off", "off" ..= "on";
        /// Set to `on` to create a cluster without access control. Used only at bootstrap.
        insecure: Switch = "security.insecure", "off", "off" ..= "on";
    }
    /// Transfer of region snapshots between stores.
    snapshot SnapshotConfig {
        /// Maximum size of a snapshot chunk.
        chunk_size: Size = "snapshot.chunk-size", "1MiB", "4KiB" ..= "1MiB";
        /// Maximum number of snapshots that this node sends concurrently. The same limit applies
        /// to receiving.
        max_concurrent: u64 = "snapshot.max-concurrent", "8", "1" ..= "1024";
        /// Total bandwidth for sending snapshots, in bytes per second. Generation is limited to
        /// four times this rate. 0B means no limit.
        rate_limit: Size = "snapshot.rate-limit", "100MiB", "0B" ..= "1024GiB";
        /// A snapshot that makes no progress for this long is abandoned. Its region retries if it
        /// still needs one.
        send_timeout: Duration = "snapshot.send-timeout", "1m", "1s" ..= "24h";
        /// A stream is closed if the other side sends nothing for this long. The next stream
        /// resumes the transfer.
        stall_time: Duration = "snapshot.stall-time", "10s", "100ms" ..= "10m";
        /// A snapshot that has not arrived after this long is reported as failed. The next attempt
        /// resumes the transfer.
        give_up_time: Duration = "snapshot.give-up-time", "10m", "1s" ..= "24h";
        /// How long a generated snapshot is offered to followers, and how long a received one
        /// waits to be installed; at least snapshot.give-up-time.
        keep_time: Duration = "snapshot.keep-time", "30m", "1s" ..= "24h";
        /// How often unused snapshot files are removed.
        gc_interval: Duration = "snapshot.gc-interval", "1m", "100ms" ..= "1h";
        /// Maximum total size of the snapshot files on this node.
        max_total_size: Size = "snapshot.max-total-size", "64GiB", "1MiB" ..= "1048576GiB";
        /// Maximum number of snapshots being sent or queued; further ones fail immediately.
        max_waiting: u64 = "snapshot.max-waiting", "1024", "1" ..= "65536";
    }
    /// The scheduler: region lookups, IDs and timestamps.
    scheduler SchedulerConfig {
        /// How often a store reports the changes to its active regions.
        report_interval: Duration = "scheduler.report-interval", "5s", "100ms" ..= "10m";
        /// A store that has not reported for this long is considered down, as are its leaders.
        store_down_time: Duration = "scheduler.store-down-time", "15s", "200ms" ..= "1h";
        /// The replicas of a store that is down for this long are rebuilt on other stores.
        max_store_down_time: Duration = "scheduler.max-store-down-time", "10m", "1s" ..= "720h";
        /// How long a store must be healthy before balancing moves leaders or replicas to it.
        balance_delay: Duration = "scheduler.balance-delay", "10s", "100ms" ..= "720h";
        /// How long a region is not merged after a split by size or a restore. The delay is 36
        /// times as long after a split by load, and a sixth as long after the region was hot.
        merge_delay: Duration = "scheduler.merge-delay", "1h", "100ms" ..= "720h";
        /// How long a request waits for the scheduler's leader. A region lookup waits equally long
        /// for the region to have a leader.
        forward_time: Duration = "scheduler.forward-time", "500ms", "10ms" ..= "10s";
        /// How far ahead of the clock timestamps are reserved. After a failover they jump ahead by up
        /// to this much, which shortens the TTL of locks.
        timestamp_window: Duration = "scheduler.timestamp-window", "1s", "100ms" ..= "1m";
    }
    /// The data engine and the Raft engine.
    storage StorageConfig {
        /// Raft log engine for a new data directory: `rocksdb`, or `log`, which uses dedicated
        /// files and is somewhat faster. Use `strata debug convert` to change it later.
        raft_engine: RaftEngine = "storage.raft-engine", "rocksdb", "log" ..= "rocksdb";
        /// Write-ahead log of the data engine. `off`: data lost in a crash is replayed from the
        /// Raft logs, which retain it until it is flushed. `on`: the data engine also writes its
        /// own log, so less is replayed.
        data_log: Switch = "storage.data-log", "off", "off" ..= "on";
        /// With data-log off: maximum time between flushes of the data engine, which allow the
        /// Raft logs to be truncated.
        flush_interval: Duration = "storage.flush-interval", "30s", "100ms" ..= "1h";
        /// Maximum growth of the Raft logs between those flushes.
        flush_log_size: Size = "storage.flush-log-size", "96MiB", "1MiB" ..= "1024GiB";
        /// Size of the data engine's block cache.
        block_cache_size: Size = "storage.block-cache-size", "64MiB", "1MiB" ..= "1024GiB";
        /// Memtable size for each column family of the data engine.
        write_buffer_size: Size = "storage.write-buffer-size", "24MiB", "64KiB" ..= "4GiB";
        /// Maximum total size of the data engine's memtables.
        write_buffers_size_max: Size = "storage.write-buffers-size-max", "128MiB", "1MiB" ..= "64GiB";
        /// Memtable size of the `rocksdb` Raft engine, which may use up to three times as much
        /// memory.
        raft_write_buffer_size: Size = "storage.raft-write-buffer-size", "16MiB", "64KiB" ..= "4GiB";
        /// Size of each file of the `log` Raft engine. The log grows to at least four files
        /// before any is reused. Each file stays open, so with small files, the open file limit
        /// reduces how much log a node can retain for recovering replicas.
        log_file_size: Size = "storage.log-file-size", "8MiB", "64KiB" ..= "1GiB";
        /// Values of at least this size are stored in blob files, which compactions do not rewrite.
        /// With 0B, or on a disk under 4 GiB, new values are stored with their keys.
        min_blob_size: Size = "storage.min-blob-size", "4KiB", "0B" ..= "1GiB";
        /// Maximum number of files that the data engine keeps open. The derived value also depends on
        /// the open file limit.
        open_files_max: u64 = "storage.open-files-max", "1024", "64" ..= "1048576";
        /// Maximum number of concurrent flushes and compactions in the data engine.
        background_threads: u64 = "storage.background-threads", "2", "1" ..= "64";
    }
    /// Defaults for the flags of `strata node` with the same names, as `strata init` writes them. In
    /// a file that sets node.addr, relative paths start at the file's directory.
    node NodeConfig {
        /// The store's ID, or 0 for none. Ignored with --join.
        id: u64 = "node.id", "0", "0" ..= "999999";
        /// Address to listen on.
        addr: String = "node.addr", "", "" ..= "\u{10ffff}";
        /// Address advertised to clients and other nodes. Ignored with --addr.
        advertise_addr: String = "node.advertise-addr", "", "" ..= "\u{10ffff}";
        /// Data directory.
        data_dir: String = "node.data-dir", "", "" ..= "\u{10ffff}";
        /// Nodes that bootstrap the cluster: 1=HOST:PORT,2=HOST:PORT. Ignored with --join.
        initial_cluster: String = "node.initial-cluster", "", "" ..= "\u{10ffff}";
    }
    /// Which clients the cluster serves.
    api ApiConfig {
        /// How API v1 keys are interpreted. `auto`: raw or transactional, decided by the first
        /// client that needs it. `raw`: raw keys only. Used only at bootstrap.
        v1: ApiV1 = "api.v1", "auto", "auto" ..= "raw";
    }
    /// Garbage collection of transactional data.
    gc GcConfig {
        /// How long old versions stay readable, and how long a transaction may run without
        /// heartbeats. Set it to the same value on all nodes, and to at least a minute in production.
        life_time: Duration = "gc.life-time", "3h", "1s" ..= "8760h";
    }
    /// Logging to standard error.
    log LogConfig {
        /// Minimum level to log: error, warning, info or debug.
        level: LogLevel = "log.level", "info", "error" ..= "debug";
        /// Log format: `text` or `json`.
        format: LogFormat = "log.format", "text", "text" ..= "json";
        /// Maximum number of lines queued for a slow log reader; further ones are dropped and
        /// counted.
        queue_lines: u64 = "log.queue-lines", "4096", "64" ..= "1048576";
    }
}
