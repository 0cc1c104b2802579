//! Simulated time for tests that run a client and its servers on one thread, over loopback sockets.

use std::time::Duration;

const STEP: Duration = Duration::from_millis(1);
/// Number of times that tasks are polled before the clock advances by one step. This leaves time
/// for many round trips, so that a client that retries without backoff is caught by the test's
/// request limit.
const POLLS_PER_STEP: usize = 64;

/// Advances Tokio's paused clock in small steps until the test ends, so a stalled thread causes no timeout.
///
/// On its own, a paused clock jumps to the next timer whenever all tasks wait for a socket, which would
/// time out every request.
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
