//! Cleanup that a caller need not wait for: committing secondary keys and releasing locks.
//!
//! It only saves others time. If it fails or never runs, whoever meets the locks resolves them.

use super::TxnClient;
use futures::channel::oneshot;
use parking_lot::Mutex;

/// Cleanups of one client in the background. Beyond that, callers do their own, which slows them down.
const TASKS_MAX: usize = 4096;

/// The cleanups that are running.
#[derive(Default)]
pub(super) struct Background(Mutex<State>);

#[derive(Default)]
struct State {
    running: usize,
    /// Dropped when nothing is running.
    waiters: Vec<oneshot::Sender<()>>,
}

/// Counts a task until it ends or is dropped.
struct Running(TxnClient);

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.0.background().0.lock();
        state.running -= 1;
        if state.running == 0 {
            state.waiters.clear();
        }
    }
}

impl TxnClient {
    /// Starts a cleanup in the background, or returns it if too many are running.
    pub(super) fn try_clean_up<F>(&self, task: F) -> Option<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        {
            let mut state = self.background().0.lock();
            if state.running >= TASKS_MAX {
                return Some(task);
            }
            state.running += 1;
        }
        let running = Running(self.clone());
        self.backend().spawn(Box::pin(async move {
            task.await;
            drop(running);
        }));
        None
    }

    /// Runs a cleanup, in the background if possible.
    pub(super) async fn clean_up(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(task) = self.try_clean_up(Box::pin(task)) {
            task.await;
        }
    }

    /// Waits until finished transactions have released their locks, which they do in the background.
    ///
    /// Call it before the process exits. Commits are durable without it, but other clients may have to
    /// wait for their locks to expire.
    pub async fn flush(&self) {
        let (waiter, idle) = oneshot::channel();
        {
            let mut state = self.background().0.lock();
            if state.running == 0 {
                return;
            }
            state.waiters.retain(|waiter| !waiter.is_canceled());
            state.waiters.push(waiter);
        }
        let _ = idle.await;
    }
}
