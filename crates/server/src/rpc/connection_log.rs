//! Logs why the node has closed a connection. The client sees at most a TLS alert code, so only the
//! node's log shows the cause.

use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use slog::{Logger, debug, warn};

use crate::warning_limit::WarningLimit;

/// Limits the rate of warnings across all connections of a port.
#[derive(Default)]
pub(crate) struct ConnectionLog {
    handshakes: WarningLimit,
    evictions: WarningLimit,
}

impl ConnectionLog {
    pub(crate) fn failed(&self, logger: &Logger, remote: SocketAddr, error: &io::Error) {
        if self.warns_of_failure(error.kind(), Instant::now()) {
            warn!(logger, "TLS handshake failed"; "remote" => %remote, "reason" => %error);
        } else {
            debug!(logger, "connection setup failed"; "remote" => %remote, "reason" => %error);
        }
    }

    pub(crate) fn evicted(&self, logger: &Logger, remote: SocketAddr) {
        if self.evictions.allows(Instant::now()) {
            warn!(logger, "too many connections: closing the oldest without a client certificate or beyond server.max-connections";
                "remote" => %remote);
        }
    }

    fn warns_of_failure(&self, kind: io::ErrorKind, now: Instant) -> bool {
        // Warn only about TLS errors. Any other error means that the connection was closed or
        // reset, which health checks do routinely.
        kind == io::ErrorKind::InvalidData && self.handshakes.allows(now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn tls_errors_cause_rate_limited_warnings() {
        let (log, start) = (ConnectionLog::default(), Instant::now());
        assert!(!log.warns_of_failure(io::ErrorKind::ConnectionReset, start));
        let warns = |second: &u64| {
            log.warns_of_failure(
                io::ErrorKind::InvalidData,
                start + Duration::from_secs(*second),
            )
        };
        assert_eq!((0..25).filter(warns).collect::<Vec<_>>(), [0, 10, 20]);
    }
}
