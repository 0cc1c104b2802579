//! Divides the process's open file limit between the engines and the connections.
//!
//! 1. The soft limit is raised to the hard limit before an engine is opened. The log engine keeps
//!    all its files open, and no setting bounds their number. The log grows while a follower is
//!    down, and a restarted node must be able to open all those files again.
//! 2. A share of the limit is reserved for log files. If that share is small, less log is retained
//!    for followers that recover from a snapshot.
//! 3. If too few descriptors remain, the connection limit is lowered. The process exits when an
//!    engine cannot open a file, so connections must not use up the descriptors.

use std::ops::RangeInclusive;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use slog::{Logger, warn};
use strata_raftstore::HELD_LOG_BYTES_MAX;

use crate::config::Config;

/// The log engine gets at most `1 / LOG_PARTS` of all descriptors.
const LOG_PARTS: u64 = 4;
/// Maximum ratio of the size of the log files to their live data.
const LOG_SPACE_AMPLIFICATION: u64 = 2;
/// Number of files in a typical Raft log. This excludes the extra log that is retained while
/// followers recover from a snapshot.
const ORDINARY_LOG_FILES: u64 = 256;
/// Number of descriptors that are needed in addition to those of the engines and connections. They
/// are for open logs, snapshots, streams to other stores, and the async runtime.
const OTHER_FILES: u64 = 512;

/// The bounds of the derived `storage.open-files-max`. The upper one covers 1 TiB of full blob files.
const KV_FILES: RangeInclusive<u64> = 1024..=16_384;
/// The memory limit allows one open file per this many bytes.
const MEMORY_PER_KV_FILE: u64 = 256 << 10;

/// Returns the limit that [`raise`] will set, or 0 if it is unknown.
pub(super) fn hard_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(_, hard)| hard)
}

/// Derives `storage.open-files-max` from half of the descriptors that nothing else may need.
pub(super) fn kv_files(config: &Config, limit: u64) -> u64 {
    let others = config.server.max_connections
        + log_files(limit, config.storage.log_file_size.0)
        + OTHER_FILES;
    let files =
        (limit.saturating_sub(others) / 2).min(config.server.memory_limit.0 / MEMORY_PER_KV_FILE);
    files.clamp(*KV_FILES.start(), *KV_FILES.end())
}

/// Raises the soft open file limit to the hard limit, and returns the new limit. Call this before
/// opening an engine, because RocksDB reads the limit when it opens.
///
/// # Errors
/// The limits cannot be read or raised.
pub fn raise() -> std::io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(hard)
}

/// Returns how many files the log engine may need, given the process's open file `limit`.
fn log_files(limit: u64, file_bytes: u64) -> u64 {
    let held = LOG_SPACE_AMPLIFICATION * HELD_LOG_BYTES_MAX / file_bytes.max(1);
    (limit / LOG_PARTS).min(held + ORDINARY_LOG_FILES)
}

/// Returns how many bytes of Raft log may be retained while followers recover from a snapshot.
/// `limit` is the open file limit.
fn held_log_bytes_of(limit: u64, file_bytes: u64) -> u64 {
    let files = log_files(limit, file_bytes);
    (files / LOG_SPACE_AMPLIFICATION)
        .saturating_mul(file_bytes)
        .min(HELD_LOG_BYTES_MAX)
}

/// Returns how many bytes of Raft log may be retained while followers recover from a snapshot. Uses
/// this process's open file limit.
pub(crate) fn held_log_bytes(config: &Config) -> u64 {
    // If the system does not report a limit, assume that there is none.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    held_log_bytes_of(limit, config.storage.log_file_size.0)
}

/// Returns how many connections fit within the open file `limit`. Connections can always use up to
/// half of the limit, because the engines rarely use all their descriptors.
fn fitted(limit: u64, connections: u64, kv_files: u64, log_files: u64) -> u64 {
    let others = kv_files.saturating_add(log_files + OTHER_FILES);
    connections.min(limit.saturating_sub(others).max(limit / 2))
}

/// Raises the limit of open files, and returns how many connections may be served.
pub fn fit(config: &Config, logger: &Logger) -> u64 {
    let configured = config.server.max_connections;
    if let Err(error) = raise() {
        warn!(logger, "cannot raise the open file limit"; "reason" => %error);
    }
    let Ok((limit, _)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return configured;
    };
    let storage = &config.storage;
    let log_files = log_files(limit, storage.log_file_size.0);
    let connections = fitted(limit, configured, storage.open_files_max, log_files);
    if connections < configured {
        warn!(logger, "the open file limit allows fewer connections than server.max-connections; raise `ulimit \
                       -Hn`";
            "connections" => connections, "open_files" => limit);
    }
    connections
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn data_engine_gets_more_files_if_descriptors_and_memory_are_spare() {
        let files = |limit, memory_mib| {
            let mut config = Config::default();
            config.server.memory_limit.0 = memory_mib * MIB;
            kv_files(&config, limit)
        };
        assert_eq!(files(10_000, 8192), 1024);
        assert_eq!(files(1 << 20, 256), 1024);
        assert_eq!(files(1 << 20, 8192), 16_384);
    }

    #[test]
    fn connection_limit_fits_within_the_open_file_limit() {
        let fit = |limit| fitted(limit, 8192, 1024, log_files(limit, 8 * MIB));
        assert_eq!(fit(1 << 20), 8192);
        assert_eq!(fit(8192), 8192 - 1024 - 1280 - 512);
        assert_eq!(fit(1024), 512, "at least half of the limit");
        assert_eq!(fit(u64::MAX), 8192, "no limit");
    }

    #[test]
    fn low_open_file_limit_reduces_the_retained_log() {
        assert_eq!(held_log_bytes_of(1 << 20, 8 * MIB), HELD_LOG_BYTES_MAX);
        assert_eq!(held_log_bytes_of(u64::MAX, 64 << 10), HELD_LOG_BYTES_MAX);
        assert_eq!(held_log_bytes_of(1024, 8 * MIB), 1024 * MIB);
        assert_eq!(held_log_bytes_of(1024, 64 << 10), 8 * MIB);
        assert_eq!(held_log_bytes_of(u64::MAX, 0), 0);
    }

    #[test]
    fn soft_open_file_limit_is_raised_to_the_hard_limit() {
        let config = Config::default();
        let logger = Logger::root(slog::Discard, slog::o!());
        let connections = fit(&config, &logger);
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!((soft, raise().unwrap()), (hard, hard));
        assert!(connections <= config.server.max_connections);
        assert!(
            connections <= soft,
            "{connections} connections, {soft} files"
        );
    }
}
