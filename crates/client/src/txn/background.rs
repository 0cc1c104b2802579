//! Cleanup that the caller does not need to wait for: committing secondary keys and releasing
//! locks.
//!
//! Cleanup is not needed for correctness; it only saves time for other clients. If it fails or
//! never runs, the next transaction that encounters the locks resolves them.

use super::backend::Backend;
use tokio::sync::watch;

/// Maximum number of background cleanups per client. Beyond that, callers run their cleanup inline,
/// which applies backpressure.
const TASKS_MAX: usize = 4096;

/// Tracks the running cleanups. Each holds a receiver until it ends or is dropped.
#[derive(Default)]
pub(super) struct Background(watch::Sender<()>);

impl Background {
    /// Starts a cleanup in the background. If too many cleanups are running, returns `task` to the
    /// caller without starting it.
    pub(super) fn try_start<F>(&self, backend: &dyn Backend, task: F) -> Option<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let running = self.0.subscribe();
        if self.0.receiver_count() > TASKS_MAX {
            return Some(task);
        }
        backend.spawn(Box::pin(async move {
            task.await;
            drop(running);
        }));
        None
    }

    /// Waits until no cleanup is running.
    pub(super) async fn flush(&self) {
        self.0.closed().await;
    }
}
