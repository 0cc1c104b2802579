//! Limits the pages that scans have in flight.
//!
//! A page's size is unknown until it has arrived. Reserving the maximum would refuse many small
//! scans, so they take turns instead.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum size of a store's page.
const PAGE_BYTES: usize = 4 << 20;
/// A read that takes longer probably waits for a lock or a leader, and must not block the others.
const TURN_TIME: Duration = Duration::from_millis(500);

pub(crate) struct Scans(Semaphore);

impl Scans {
    pub(crate) fn new(memory_bytes: usize) -> Self {
        Self(Semaphore::new(memory_bytes.div_ceil(PAGE_BYTES)))
    }

    /// Runs a read. The limits on requests and watchers bound the queue.
    pub(crate) async fn run<T>(&self, read: impl Future<Output = T>) -> T {
        let turn = self.0.acquire().await;
        let mut read = pin!(read);
        if let Ok(result) = timeout(TURN_TIME, &mut read).await {
            return result;
        }
        drop(turn);
        read.await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_scan_delays_the_next_one_for_one_turn() {
        let scans = Scans::new(PAGE_BYTES);
        let began = Instant::now();
        let ((), waited) = futures::future::join(
            scans.run(sleep(20 * TURN_TIME)),
            scans.run(async { began.elapsed() }),
        )
        .await;
        assert_eq!(waited, TURN_TIME);
    }
}
