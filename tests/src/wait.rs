//! Waiting for conditions.

use std::future::Future;
use std::time::{Duration, Instant};

/// Maximum time that a test waits for one condition. This only serves to detect a hang.
pub const DEADLINE: Duration = Duration::from_secs(120);

const PAUSE: Duration = Duration::from_millis(20);

/// Calls `ask` repeatedly until it returns `Ok`.
///
/// # Panics
/// After [`DEADLINE`], with `what` and the last `Err`.
pub async fn eventually<T, E, F, Fut>(what: &str, mut ask: F) -> T
where
    E: std::fmt::Debug,
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T, E>>,
{
    let until = Instant::now() + DEADLINE;
    loop {
        match ask().await {
            Ok(response) => return response,
            Err(last) if Instant::now() >= until => {
                panic!("waited {DEADLINE:?} for {what}; last: {last:?}")
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Like [`eventually`], for a function that is not async.
///
/// # Panics
/// See [`eventually`].
pub async fn eventually_sync<T, E: std::fmt::Debug>(
    what: &str,
    mut ask: impl FnMut() -> Result<T, E>,
) -> T {
    eventually(what, || std::future::ready(ask())).await
}
