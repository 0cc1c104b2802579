//! Sizes caches, buffers, queues and thread pools from `server.memory-limit` and the number of
//! CPUs.
//!
//! The caches and the budgets for clients add up to less than three quarters of the limit. The rest
//! is for the binary, the allocator, and the queues that carry a write to the log and to the
//! followers. The HTTP API and held surveys take their budgets from that rest, and from what the
//! caches and the other budgets leave unused. `docs/settings.md` has the table.

use std::ops::Range;

use slog::{Logger, info, warn};

use super::{Config, Setting, Size, file_limit, machine};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The lowest supported memory limit, in bytes. A node under load needs this much.
pub const MEMORY_MIN: u64 = 256 * MIB;
/// The memory limit to assume if none is configured or detected.
const MEMORY_UNKNOWN: u64 = 4 * GIB;
/// Memory reserved for uses other than the block cache. This amount is subtracted from the memory
/// limit before the cache size is computed.
const MEMORY_BASE: u64 = 192 * MIB;
/// Memtables grow from their modest to their largest sizes as the memory limit goes through this
/// range. Below it, the caches and budgets leave no memory for that.
const MEMORY_FOR_MEMTABLES: Range<u64> = 4 * GIB..8 * GIB;

/// The settings that [`fit`] derives, unless the user has set them.
pub(super) const DERIVED_KEYS: &[&str] = &[
    "raft.max-inflight-messages",
    "server.max-connections",
    "storage.background-threads",
    "storage.block-cache-size",
    "storage.flush-log-size",
    "storage.open-files-max",
    "storage.raft-write-buffer-size",
    "storage.write-buffer-size",
    "storage.write-buffers-size-max",
    "store.apply-batch-size",
    "store.apply-shards",
    "store.max-apply-backlog-size",
    "store.read-threads",
    "transport.queue-size",
];

/// The resources available to the process.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    memory_bytes: Option<u64>,
    processors: u64,
    open_files: u64,
}

impl Machine {
    /// Measures this machine, or the limits of this container.
    pub fn detect() -> Self {
        Machine {
            memory_bytes: machine::memory_limit(),
            processors: machine::processors() as u64,
            open_files: file_limit::hard_limit(),
        }
    }
}

/// Memory budgets, in bytes. They are derived from the memory limit and have no settings of their
/// own.
#[derive(Clone, Copy, Debug)]
pub struct Budgets {
    /// Budget for large client requests that are being read or executed.
    pub(crate) requests: u64,
    /// Budget for the buffered data of unary requests that are waiting for memory from the
    /// `requests` budget.
    pub(crate) waiting_requests: u64,
    /// How much a client may send on one HTTP/2 stream before the node reads it.
    pub(crate) stream_window: u64,
    /// Budget for large responses that their clients have not read yet.
    pub(crate) responses: u64,
    /// Budget for the cache of Raft entries, across all regions.
    pub(crate) entry_cache: u64,
    /// Budget for the bodies and responses of the HTTP API, which also sizes those of its watches.
    pub http_api: u64,
    /// Budget for what the HTTP API's waiting requests, watchers and feeds take while nothing changes.
    pub http_waits: u64,
    /// Budget for the surveys that the store holds for the watches of all nodes and clients.
    pub(crate) held_surveys: u64,
    /// Budget for the snapshots that a store with a full disk sends. Such a store takes few writes,
    /// so this is half of the memory that the block cache and the memtables leave.
    pub(crate) snapshots: u64,
}

impl Budgets {
    /// Divides the memory limit of `config`.
    pub fn of(config: &Config) -> Self {
        let limit = match config.server.memory_limit.0 {
            0 => MEMORY_UNKNOWN,
            limit => limit,
        };
        let storage = &config.storage;
        let engine = storage.block_cache_size.0 + storage.write_buffers_size_max.0;
        Budgets {
            requests: (limit / 16).min(4 * GIB),
            // Capped at 1 GiB, because the HTTP/2 connection window must exceed this budget and
            // stay below 2 GiB.
            waiting_requests: (limit / 8).min(GIB),
            stream_window: (limit / 2048).clamp(256 * KIB, 4 * MIB),
            responses: (limit / 8).min(2 * config.store.max_answer_size.0),
            entry_cache: limit / 32,
            http_api: limit / 16,
            http_waits: limit / 3,
            held_surveys: limit / 8,
            snapshots: limit.saturating_sub(MEMORY_BASE + engine) / 2,
        }
    }
}

/// Resolves `server.memory-limit`, and derives the settings that the user has not set. If
/// `is_disk_small` is true, the memtable sizes were already reduced to fit the disk, and must not
/// be increased.
pub fn fit(config: &mut Config, machine: Machine, is_disk_small: bool) {
    if config.server.memory_limit.0 == 0 {
        let detected = machine.memory_bytes.unwrap_or(MEMORY_UNKNOWN);
        config.server.memory_limit.0 = detected.max(MEMORY_MIN) / MIB * MIB;
    }
    derive(config, machine, is_disk_small);
}

/// Logs the result of [`fit`].
pub fn log(config: &Config, machine: Machine, logger: &Logger) {
    let limit = config.server.memory_limit;
    if let Some(allowed) = machine.memory_bytes.filter(|bytes| *bytes < limit.0) {
        warn!(logger, "the system allows less memory than the node is sized for, so it may be killed under \
                       load; provide more memory, or lower server.memory-limit";
            "allowed" => Size(allowed / MIB * MIB).render(), "memory_limit" => limit.render(),
            "minimum" => Size(MEMORY_MIN).render());
    }
    let (budgets, storage) = (Budgets::of(config), &config.storage);
    info!(logger, "sized for the memory limit and the CPUs";
        "compaction_threads" => storage.background_threads,
        "read_threads" => config.store.read_threads,
        "apply_threads" => config.store.apply_shards,
        "responses_mib" => budgets.responses / MIB,
        "requests_mib" => budgets.requests / MIB,
        "entry_cache_mib" => budgets.entry_cache / MIB,
        "raft_memtable_mib" => storage.raft_write_buffer_size.0 / MIB,
        "memtables_mib" => storage.write_buffers_size_max.0 / MIB,
        "block_cache_mib" => storage.block_cache_size.0 / MIB,
        "cpus" => machine.processors,
        "memory_limit_mib" => config.server.memory_limit.0 / MIB);
}

fn derive(config: &mut Config, machine: Machine, is_disk_small: bool) {
    let processors = machine.processors;
    let kv_files = file_limit::kv_files(config, machine.open_files);
    let Config {
        raft,
        store,
        transport,
        storage,
        explicit,
        server,
        ..
    } = config;
    let limit = server.memory_limit.0;
    let share = |parts: u64, most: u64| (limit / parts).min(most) / MIB * MIB;
    let extra = |most: u64| {
        let Range { start, end } = MEMORY_FOR_MEMTABLES;
        most / MIB * (limit.clamp(start, end) - start) / (end - start) * MIB
    };
    // Allow at most one thread per 128 MiB of memory, because each thread may hold a large
    // response, batch or compaction buffer.
    let threads = |wanted: u64| wanted.min(limit / (128 * MIB));
    let set = |key: &str, setting: &mut u64, value: u64| {
        assert!(DERIVED_KEYS.contains(&key), "{key} is not listed");
        if !explicit.contains(key) {
            *setting = value;
        }
    };
    set(
        "storage.open-files-max",
        &mut storage.open_files_max,
        kv_files,
    );
    // The default disk reserve must cover this total.
    let memtables = share(8, 256 * MIB) + extra(256 * MIB);
    // If only one of the two memtable settings is explicit, derive the other from it.
    let memtables = if explicit.contains("storage.write-buffers-size-max") {
        storage.write_buffers_size_max.0
    } else if explicit.contains("storage.write-buffer-size") {
        memtables.max(2 * storage.write_buffer_size.0)
    } else {
        memtables
    };
    for (key, setting, value) in [
        (
            "storage.write-buffers-size-max",
            &mut storage.write_buffers_size_max.0,
            memtables,
        ),
        (
            "storage.write-buffer-size",
            &mut storage.write_buffer_size.0,
            ((memtables * 3 / 16 + extra(memtables / 16)) / MIB).max(1) * MIB,
        ),
        (
            "storage.raft-write-buffer-size",
            &mut storage.raft_write_buffer_size.0,
            share(64, 32 * MIB) + extra(352 * MIB),
        ),
        // Entries can be deleted only after a flush of the data engine. With the largest sizes, two
        // flushes come before the Raft memtable is full, so most entries never reach a table.
        (
            "storage.flush-log-size",
            &mut storage.flush_log_size.0,
            96 * MIB + extra(64 * MIB),
        ),
    ] {
        let most = if is_disk_small { *setting } else { u64::MAX };
        set(key, setting, value.min(most));
    }
    for (key, setting, value) in [
        (
            "storage.block-cache-size",
            &mut storage.block_cache_size.0,
            (limit - MEMORY_BASE) / 4 / MIB * MIB,
        ),
        (
            "store.apply-batch-size",
            &mut store.apply_batch_size.0,
            share(32, 64 * MIB),
        ),
        (
            "store.max-apply-backlog-size",
            &mut store.max_apply_backlog_size.0,
            share(64, 16 * MIB),
        ),
        (
            "transport.queue-size",
            &mut transport.queue_size.0,
            share(8, 64 * MIB),
        ),
        // An idle connection takes up to half of this much.
        (
            "server.max-connections",
            &mut server.max_connections,
            (limit / (64 * KIB)).min(8192),
        ),
        // This setting bounds how much a leader reads from its log for a lagging follower, and how
        // much the follower buffers.
        (
            "raft.max-inflight-messages",
            &mut raft.max_inflight_messages,
            (limit / (32 * MIB)).min(256),
        ),
        (
            "store.apply-shards",
            &mut store.apply_shards,
            threads((processors / 8).clamp(1, 8)),
        ),
        (
            "store.read-threads",
            &mut store.read_threads,
            threads((processors / 2).clamp(4, 32)),
        ),
        (
            "storage.background-threads",
            &mut storage.background_threads,
            // One thread flushes. With two more, a long compaction does not hold up level 0. A small
            // disk has space for only one compaction.
            threads((processors / 2).clamp(if is_disk_small { 2 } else { 3 }, 16)),
        ),
    ] {
        set(key, setting, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::volume;

    fn sized(mut config: Config, memory: Option<u64>, processors: u64, disk: u64) -> Config {
        let machine = Machine {
            memory_bytes: memory,
            processors,
            open_files: 0,
        };
        let is_disk_small = volume::fit(&mut config, disk);
        fit(&mut config, machine, is_disk_small);
        config.check().unwrap();
        config
    }

    fn default_on(memory: u64, processors: u64) -> Config {
        sized(Config::default(), Some(memory), processors, u64::MAX)
    }

    #[test]
    fn caches_and_budgets_leave_a_quarter_of_the_limit_free() {
        for limit in [MEMORY_MIN, 300 * MIB + 1, GIB, 7 * GIB, 8 * GIB, 256 * GIB] {
            let config = default_on(limit, 64);
            let (budgets, storage) = (Budgets::of(&config), &config.storage);
            let total = storage.block_cache_size.0
                + storage.write_buffers_size_max.0
                + 3 * storage.raft_write_buffer_size.0
                + budgets.requests
                + budgets.waiting_requests
                + budgets.responses
                + budgets.entry_cache;
            assert!(
                (limit / 4..limit / 4 * 3).contains(&total),
                "{total} of {limit}"
            );
        }
    }

    #[test]
    fn a_large_server_gets_a_large_cache_and_more_threads() {
        let threads = |config: Config| {
            (
                config.store.apply_shards,
                config.store.read_threads,
                config.storage.background_threads,
            )
        };
        let large = default_on(256 * GIB, 64);
        assert!(large.storage.block_cache_size.0 > 60 * GIB);
        assert_eq!(threads(large), (8, 32, 16));
        assert_eq!(threads(default_on(8 * GIB, 2)), (1, 4, 3));
        assert_eq!(threads(default_on(MEMORY_MIN, 64)), (2, 2, 2));
    }

    #[test]
    fn memtables_grow_with_memory() {
        let sizes = |memory| {
            let storage = default_on(memory, 2).storage;
            [
                storage.write_buffer_size,
                storage.flush_log_size,
                storage.raft_write_buffer_size,
            ]
            .map(|size| size.0 / MIB)
        };
        assert_eq!(sizes(MEMORY_MIN), [6, 96, 4]);
        assert_eq!(sizes(4 * GIB), [48, 96, 32]);
        assert_eq!(sizes(6 * GIB), [84, 128, 208]);
        assert_eq!(sizes(256 * GIB), [128, 160, 384]);
    }

    #[test]
    fn explicit_setting_is_kept_even_if_it_equals_the_default() {
        let mut config = Config::default();
        for key in crate::config::KEYS {
            config.set(key.name, key.default).unwrap();
        }
        config.set("server.memory-limit", "256MiB").unwrap();
        assert_eq!(sized(config.clone(), Some(256 * GIB), 64, u64::MAX), config);
    }

    #[test]
    fn unset_memtable_setting_is_derived_from_the_explicit_one() {
        let sizes = |key| {
            let mut config = Config::default();
            config.set(key, "64MiB").unwrap();
            let storage = sized(config, Some(MEMORY_MIN), 2, u64::MAX).storage;
            [storage.write_buffer_size, storage.write_buffers_size_max].map(|size| size.0 / MIB)
        };
        assert_eq!(sizes("storage.write-buffer-size"), [64, 128]);
        assert_eq!(sizes("storage.write-buffers-size-max"), [12, 64]);
    }

    #[test]
    fn too_little_or_unknown_memory_still_gives_a_valid_configuration() {
        assert_eq!(default_on(64 * MIB, 1), default_on(MEMORY_MIN, 1));
        let unknown = sized(Config::default(), None, 1, u64::MAX);
        assert_eq!(unknown, default_on(MEMORY_UNKNOWN, 1));
    }

    /// Omits a large disk with more memory, where the engines shrink their memtables at run time.
    #[test]
    fn disk_reserve_covers_the_data_and_raft_memtables_together() {
        for (memory, disk) in [
            (256 * GIB, 64 * MIB),
            (256 * GIB, GIB),
            (256 * GIB, 4 * GIB - 1),
            (MEMORY_FOR_MEMTABLES.start, 4 * GIB),
        ] {
            let config = sized(Config::default(), Some(memory), 2, disk);
            let storage = &config.storage;
            let total = storage.write_buffers_size_max.0 + 3 * storage.raft_write_buffer_size.0;
            assert!(total <= config.store.reserve_space.0, "{disk}: {total}");
        }
    }

    #[test]
    fn disk_reserve_covers_the_data_memtables_even_with_much_memory() {
        for disk in [64 * MIB, GIB, 4 * GIB] {
            let config = sized(Config::default(), Some(256 * GIB), 2, disk);
            let memtables = config.storage.write_buffers_size_max;
            assert!(
                memtables <= config.store.reserve_space,
                "{disk}: {memtables:?}"
            );
        }
    }
}
