//! Logs failed TLS handshakes. A rejected client receives only an alert code, so the node's log is the
//! one place that has the cause.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use slog::{Logger, debug, warn};

/// Minimum time between two warnings: anyone who can reach the port can fail a handshake.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the rate of warnings across all connections of a port.
#[derive(Default)]
pub(crate) struct HandshakeLog {
    last_warning: Mutex<Option<Instant>>,
}

impl HandshakeLog {
    pub(crate) fn failed(&self, logger: &Logger, remote: SocketAddr, error: &io::Error) {
        if self.should_warn(error.kind(), Instant::now()) {
            warn!(logger, "TLS handshake failed"; "remote" => %remote, "reason" => %error);
        } else {
            debug!(logger, "connection setup failed"; "remote" => %remote, "reason" => %error);
        }
    }

    fn should_warn(&self, kind: io::ErrorKind, now: Instant) -> bool {
        let mut last = self.last_warning.lock();
        // Other kinds are closed or reset connections, which health checks cause routinely.
        let warns = kind == io::ErrorKind::InvalidData
            && last.is_none_or(|last| now.duration_since(last) >= WARNING_INTERVAL);
        if warns {
            *last = Some(now);
        }
        warns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_errors_warn_and_at_a_limited_rate() {
        let (log, start) = (HandshakeLog::default(), Instant::now());
        assert!(!log.should_warn(io::ErrorKind::ConnectionReset, start));
        let warns = |second: &u64| {
            log.should_warn(
                io::ErrorKind::InvalidData,
                start + Duration::from_secs(*second),
            )
        };
        assert_eq!((0..25).filter(warns).collect::<Vec<_>>(), [0, 10, 20]);
    }
}
