//! Timeout, backoff and retry settings of a client.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Client settings. `Options::default()` is suitable for tools and tests.
#[derive(Debug, Clone)]
pub struct Options {
    /// Timeout of a whole operation, including all attempts and backoff. Default: 10 s.
    pub operation_timeout: Duration,
    /// Timeout of a single request. It is sent as `grpc-timeout`, and the client waits another 250
    /// ms for the store's own timeout error. For reads and writes, that wait restarts whenever a
    /// large message to or from the store makes progress. Default: 2 s.
    pub attempt_timeout: Duration,
    /// Timeout for opening a connection. Default: 1 s.
    pub connect_timeout: Duration,
    /// Initial backoff between attempts. It doubles after each pause. Default: 4 ms.
    pub pause_min: Duration,
    /// Maximum backoff between attempts. Default: 400 ms.
    pub pause_max: Duration,
    /// Whether to retry a put or delete whose response was lost. It may then be executed twice, and
    /// overwrite another client's write in between, but never after the call has succeeded. A
    /// compare-and-swap is never retried after a lost response. Default: true.
    pub repeat_unknown_writes: bool,
    /// Number of connections to each store. One connection handles tens of thousands of requests
    /// per second. Small transactional requests share a stream on one of the connections. When the
    /// client is busy, raw calls on single keys also share a stream. Default: 1.
    pub connections_per_store: usize,
    /// Seed of the random generator that adds jitter to the backoff. Default: random, so that
    /// identical processes do not retry in step.
    pub seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            operation_timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            pause_min: Duration::from_millis(4),
            pause_max: Duration::from_millis(400),
            repeat_unknown_writes: true,
            connections_per_store: 1,
            seed: RandomState::new().hash_one(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_seeds_differ() {
        assert_ne!(Options::default().seed, Options::default().seed);
    }
}
