//! What the threads beside the shards share: how they respond to a shard, and how they end the process.

use std::sync::Mutex;

use slog::{Logger, crit};

use super::inbox::Inbox;
use crate::message::job::JobDone;
use crate::message::shard::{ShardEvent, shard_of};

/// Bytes at which a log writer or an apply shard stops gathering batches.
pub(super) const GATHER_BYTES: usize = 8 << 20;

/// Ends the process (rule `failed-write-ends-the-process`) and logs the reason. The logger must
/// write a critical line before it returns.
pub fn stop_process(logger: &Logger, why: &str) -> ! {
    // Later failures are consequences of the first, whose line must be complete before the abort.
    static FIRST: Mutex<()> = Mutex::new(());
    let _first = FIRST.lock();
    crit!(logger, "fatal store error, exiting"; "reason" => why);
    std::process::abort()
}

/// Ends the process when the thread or task that holds it panics: an invariant was broken.
pub(super) struct PanicGuard {
    pub logger: Logger,
    /// The thread's, or the task's.
    pub name: String,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            stop_process(&self.logger, &format!("{} panicked", self.name));
        }
    }
}

/// Sends the answer of a worker to the region's shard.
pub(super) fn answer_job(inboxes: &[Inbox], done: JobDone) {
    let shard = shard_of(done.region_id(), inboxes.len());
    inboxes[shard].event(ShardEvent::JobDone(done));
}
