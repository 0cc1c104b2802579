//! Helpers for the store's background threads: responding to a shard, and stopping the process.

use std::sync::Mutex;

use slog::{Logger, crit};

use super::inbox::Inbox;
use crate::message::job::JobDone;
use crate::message::shard::{ShardEvent, shard_of};

/// Size at which an apply thread stops merging batches.
pub(super) const GATHER_BYTES: usize = 8 << 20;

/// Logs the reason and aborts the process (rule `failed-write-ends-the-process`). The logger must
/// write critical messages synchronously.
pub fn stop_process(logger: &Logger, why: &str) -> ! {
    // Only the first thread that fails acquires this lock. That failure may cause other threads to
    // fail too. Those threads block here, so that they cannot abort the process before the original
    // error is logged.
    static FIRST: Mutex<()> = Mutex::new(());
    let _first = FIRST.lock();
    crit!(logger, "fatal store error, exiting"; "reason" => why);
    std::process::abort()
}

/// Returns the value of a result whose error is fatal.
pub(super) fn or_stop<T>(logger: &Logger, result: Result<T, impl ToString>) -> T {
    result.unwrap_or_else(|error| stop_process(logger, &error.to_string()))
}

/// A guard that stops the process if its thread or task panics, because a panic means that an
/// invariant was broken.
pub(super) struct PanicGuard {
    pub logger: Logger,
    /// The name of the thread or task.
    pub name: String,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            stop_process(&self.logger, &format!("{} panicked", self.name));
        }
    }
}

/// Sends a worker's response to the region's shard.
pub(super) fn send_job_responses(inboxes: &[Inbox], all: impl IntoIterator<Item = JobDone>) {
    for done in all {
        send_event(inboxes, done.region_id(), ShardEvent::JobDone(done));
    }
}

/// Sends an event to the shard of a region.
pub(super) fn send_event(inboxes: &[Inbox], region_id: u64, event: ShardEvent) {
    inboxes[shard_of(region_id, inboxes.len())].event(event);
}
