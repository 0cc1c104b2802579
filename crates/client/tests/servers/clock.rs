//! Simulated time for tests that run a client and its servers on one thread, over loopback sockets.

use std::time::Duration;

const STEP: Duration = Duration::from_millis(1);
/// Number of times that tasks are polled before the clock advances by one step. This is enough for
/// many round trips per step. A client that retries without backoff therefore exceeds the test's
/// request limit.
const POLLS_PER_STEP: usize = 64;

/// Advances Tokio's paused clock in small steps until the test ends. The clock stands still while
/// the thread is stalled, so a stall causes no timeout.
///
/// Without this task, a paused clock would jump to the next timer whenever all tasks wait for a
/// socket, and every request would time out.
pub fn drive() {
    tokio::spawn(async {
        loop {
            for _ in 0..POLLS_PER_STEP {
                tokio::task::yield_now().await;
            }
            // Sleep in real time too, so that the simulated clock does not outrun the kernel's TCP
            // timers.
            std::thread::sleep(STEP);
            tokio::time::advance(STEP).await;
        }
    });
}
