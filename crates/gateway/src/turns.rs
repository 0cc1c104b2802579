//! Limits the reads in flight, and so the memory of their results.
//!
//! A result's size is unknown until it has arrived. Reserving the maximum would refuse many small
//! reads, so they take turns instead.

use std::pin::pin;
use std::time::Duration;

use strata_client::internal::Environment;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::problem::{Code, Result};

/// Maximum size of a store's page, and of a value that was written over HTTP.
const RESULT_BYTES: usize = 4 << 20;
/// A read that takes longer probably waits for a lock or a leader, and must not block the others.
const TURN_TIME: Duration = Duration::from_millis(500);
/// How long a read may wait for its turn.
const WAIT_TIME_MAX: Duration = Duration::from_secs(15);

pub(crate) struct Turns {
    free: Semaphore,
    environment: Environment,
}

impl Turns {
    pub(crate) fn new(environment: &Environment, count: usize) -> Self {
        Self {
            free: Semaphore::new(count),
            environment: environment.clone(),
        }
    }

    /// Returns as many turns as results fit in this memory.
    pub(crate) fn within(environment: &Environment, memory_bytes: usize) -> Self {
        Self::new(environment, memory_bytes.div_ceil(RESULT_BYTES))
    }

    /// Waits for a turn, which lasts until it is dropped. The limits on requests and watchers bound the
    /// queue.
    pub(crate) async fn take(&self) -> Result<SemaphorePermit<'_>> {
        match self
            .environment
            .timeout(WAIT_TIME_MAX, self.free.acquire())
            .await
        {
            Some(turn) => Ok(turn.expect("the semaphore is never closed")),
            None => Err(Code::Unavailable.because("the node is serving too many reads: try again")),
        }
    }

    /// Runs a read in a turn of at most [`TURN_TIME`].
    pub(crate) async fn run<T>(&self, read: impl Future<Output = T>) -> Result<T> {
        let turn = self.take().await?;
        let mut read = pin!(read);
        if let Some(result) = self.environment.timeout(TURN_TIME, &mut read).await {
            return Ok(result);
        }
        drop(turn);
        Ok(read.await)
    }
}

/// The memory that is reserved while the Rust client lists a history. It covers one response from a
/// store, the listed commits, and the number of deletions of each commit.
pub(crate) const HISTORY_BYTES: usize = 4 << 20;

/// Limits the histories in progress.
///
/// Each one holds its memory until it ends, which can take many seconds. A few of them would exhaust the
/// budget, and even a put of one byte would be refused. Together they therefore get half of it, and the
/// others wait. Those of prefixes are the slow ones, so they leave one turn to those of keys.
pub(crate) struct HistoryTurns {
    pub(crate) all: Turns,
    pub(crate) prefixes: Turns,
}

impl HistoryTurns {
    pub(crate) fn within(environment: &Environment, memory_bytes: usize) -> Self {
        let count = (memory_bytes / 2 / HISTORY_BYTES).max(1);
        Self {
            all: Turns::new(environment, count),
            prefixes: Turns::new(environment, (count - 1).max(1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_scan_delays_the_next_one_for_one_turn() {
        let scans = Turns::new(&Environment::default(), 1);
        let began = Instant::now();
        let (blocked, waited) = futures::future::join(
            scans.run(sleep(20 * TURN_TIME)),
            scans.run(async { began.elapsed() }),
        )
        .await;
        blocked.unwrap();
        assert_eq!(waited.unwrap(), TURN_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn scan_that_gets_no_turn_is_unavailable() {
        let scans = Turns::new(&Environment::default(), 1);
        let turn = scans.free.acquire().await.unwrap();
        let began = Instant::now();
        let refused = timeout(2 * WAIT_TIME_MAX, scans.run(async {})).await;
        assert_eq!(refused.unwrap().unwrap_err().code, Code::Unavailable);
        assert_eq!(began.elapsed(), WAIT_TIME_MAX);

        drop(turn);
        scans.run(async {}).await.unwrap();
    }
}
