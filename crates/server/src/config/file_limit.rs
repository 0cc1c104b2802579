//! Shares the file descriptors that this process may have.
//!
//! Raise   Raises the soft limit to the hard one before an engine is opened. The log engine keeps all its
//!         files open, and no setting bounds their number: a log that has grown while a follower was down
//!         must open again in a new process.
//! Log     Reserves a part of the limit for files of the log. If that part is small, less log is held for
//!         followers that catch up by a snapshot.
//! Fit     Serves fewer connections if too few descriptors remain. An engine that cannot open a file ends
//!         the process, so connections must not use up its descriptors.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use slog::{Logger, warn};
use strata_raftstore::HELD_LOG_BYTES_MAX;

use crate::config::Config;

/// The log engine gets at most one of this many parts of all descriptors.
const LOG_PARTS: u64 = 4;
/// Most bytes of log files for each live byte in them.
const LOG_FILLING: u64 = 2;
/// Files of an ordinary log, beside what is held for snapshots.
const ORDINARY_LOG_FILES: u64 = 256;
/// Descriptors beside those of engines and connections: logs that are written, snapshots,
/// streams to other stores, the runtime's own.
const OTHER_FILES: u64 = 512;

/// Raises the soft limit of open files to the hard one; returns what it is then. To be called
/// before an engine is opened: RocksDB looks at the limit then, too.
///
/// # Errors
/// The system does not tell the limits, or does not raise them.
pub fn raise() -> std::io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(hard)
}

/// Files that the log engine may need; `limit`: files that the process may have open.
fn log_files(limit: u64, file_bytes: u64) -> u64 {
    let held = LOG_FILLING * HELD_LOG_BYTES_MAX / file_bytes.max(1);
    (limit / LOG_PARTS).min(held + ORDINARY_LOG_FILES)
}

/// Bytes of log that may be held for snapshots if `limit` files may be open.
fn held_log_bytes_of(limit: u64, file_bytes: u64) -> u64 {
    let files = log_files(limit, file_bytes);
    (files / LOG_FILLING)
        .saturating_mul(file_bytes)
        .min(HELD_LOG_BYTES_MAX)
}

/// Bytes of log that this process may hold for snapshots, by the files that it may have open.
pub(crate) fn held_log_bytes(config: &Config) -> u64 {
    // A system that does not report a limit enforces none.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    held_log_bytes_of(limit, config.storage.log_file_size.0)
}

/// Connections that fit. They get at least half of the limit, as engines rarely use all their descriptors.
fn fitted(limit: u64, connections: u64, kv_files: u64, log_files: u64) -> u64 {
    let others = kv_files.saturating_add(log_files + OTHER_FILES);
    connections.min(limit.saturating_sub(others).max(limit / 2))
}

/// Raises the limit of open files, and returns how many connections may be served.
pub(crate) fn fit(config: &Config, logger: &Logger) -> u64 {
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
    fn connections_fit_into_the_files_that_may_be_open() {
        let fit = |limit| fitted(limit, 8192, 1024, log_files(limit, 8 * MIB));
        assert_eq!(fit(1 << 20), 8192);
        assert_eq!(fit(8192), 8192 - 1024 - 1280 - 512);
        assert_eq!(fit(1024), 512, "half at least");
        assert_eq!(fit(u64::MAX), 8192, "no limit");
    }

    #[test]
    fn less_log_is_held_where_few_files_may_be_open() {
        assert_eq!(held_log_bytes_of(1 << 20, 8 * MIB), HELD_LOG_BYTES_MAX);
        assert_eq!(held_log_bytes_of(u64::MAX, 64 << 10), HELD_LOG_BYTES_MAX);
        assert_eq!(held_log_bytes_of(1024, 8 * MIB), 1024 * MIB);
        assert_eq!(held_log_bytes_of(1024, 64 << 10), 8 * MIB);
        assert_eq!(held_log_bytes_of(u64::MAX, 0), 0);
    }

    #[test]
    fn the_limit_of_this_process_is_raised() {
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
