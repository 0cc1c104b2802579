//! Cleanup that the caller does not need to wait for: committing secondary keys and releasing
//! locks.
//!
//! Cleanup is not needed for correctness; it only saves time for other clients. If it fails or
//! never runs, the next transaction that encounters the locks resolves them.

use super::backend::Backend;
use futures::channel::oneshot;
use parking_lot::Mutex;
use std::sync::Arc;

/// Maximum number of background cleanups per client. Beyond that, callers run their cleanup inline,
/// which applies backpressure.
const TASKS_MAX: usize = 4096;

/// Tracks the running cleanups.
#[derive(Default)]
pub(super) struct Background(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    running: usize,
    /// One sender for each waiting `flush` call. When the last cleanup ends, the senders are
    /// dropped, which wakes those calls.
    waiters: Vec<oneshot::Sender<()>>,
}

/// A guard that counts a task as running until the task ends or is dropped.
struct Running(Arc<Mutex<State>>);

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.running -= 1;
        if state.running == 0 {
            state.waiters.clear();
        }
    }
}

impl Background {
    /// Starts a cleanup in the background. If too many cleanups are running, returns `task` to the
    /// caller without starting it.
    pub(super) fn try_start<F>(&self, backend: &dyn Backend, task: F) -> Option<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        {
            let mut state = self.0.lock();
            if state.running >= TASKS_MAX {
                return Some(task);
            }
            state.running += 1;
        }
        let running = Running(self.0.clone());
        backend.spawn(Box::pin(async move {
            task.await;
            drop(running);
        }));
        None
    }

    /// Waits until no cleanup is running.
    pub(super) async fn flush(&self) {
        let (waiter, idle) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.running == 0 {
                return;
            }
            state.waiters.retain(|waiter| !waiter.is_canceled());
            state.waiters.push(waiter);
        }
        let _ = idle.await;
    }
}
