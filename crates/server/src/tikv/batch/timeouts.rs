//! Computes the remaining timeout of a batched command at the moment that it starts.

use std::time::{Duration, Instant};

use strata_proto::kvrpcpb;

use super::MEMORY_WAIT_MAX;

/// Timeout for a command that does not specify one. It is below the 30-second timeout of Go
/// clients.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(25);
/// Longest timeout that a client can request.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A command's arrival time (`begun`) and start time (`now`).
#[derive(Clone, Copy)]
pub(super) struct Start {
    pub(super) begun: Instant,
    pub(super) now: Instant,
}

impl Start {
    /// Returns the remainder of the command's timeout.
    pub(super) fn time_left(self, context: Option<&kvrpcpb::Context>) -> Duration {
        match self.now - self.begun {
            waited if waited >= MEMORY_WAIT_MAX => Duration::ZERO,
            waited => requested_timeout(context)
                .unwrap_or(DEFAULT_TIMEOUT)
                .saturating_sub(waited),
        }
    }
}

/// Returns the timeout that the client specified for its command, if any.
pub(super) fn requested_timeout(context: Option<&kvrpcpb::Context>) -> Option<Duration> {
    match context.map_or(0, |context| context.max_execution_duration_ms) {
        0 => None,
        requested => Some(Duration::from_millis(requested).min(TIMEOUT_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_memory_reduces_the_remaining_timeout() {
        let seconds_left = |waited, timeout: u64| {
            let begun = Instant::now();
            let context = kvrpcpb::Context {
                max_execution_duration_ms: timeout * 1000,
                ..Default::default()
            };
            let now = begun + Duration::from_secs(waited);
            Start { begun, now }.time_left(Some(&context)).as_secs()
        };
        assert_eq!(
            [seconds_left(0, 0), seconds_left(9, 0), seconds_left(10, 0)],
            [25, 16, 0]
        );
        assert_eq!([seconds_left(3, 20), seconds_left(3, 2)], [17, 0]);
    }
}
