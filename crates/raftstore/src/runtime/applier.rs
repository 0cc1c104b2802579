//! Applies entries, on the shard's own task or on an apply thread.
//!
//! The shard's task applies small batches inline. This avoids waking a thread, and gives the shard
//! the result immediately. However, the task shares its thread with network I/O, so it must not
//! compute for long, wait for the disk, or be stalled by RocksDB. A batch therefore goes to the
//! apply thread if it is large, if an entry requires a read, or if the engine would stall the
//! write.
//!
//! The apply thread takes batches in order, several at a time, and reports its progress to the
//! shards.
//!
//! Invariant: a region's tasks are applied in the order in which its Raft shard emits them. While
//! the apply thread has an unfinished batch from a Raft shard, that shard's later batches also go
//! to the thread instead of being applied inline. Batches from other Raft shards may be applied in
//! between, because they belong to other regions and share no data.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::Receiver;
use parking_lot::Mutex;
use slog::Logger;
use strata_storage::Engine;

use super::clock;
use super::inbox::Inbox;
use super::readers::Readers;
use super::threads::{GATHER_BYTES, or_stop};
use crate::apply::ApplyShard;
use crate::fatal::ApplyError;
use crate::message::apply::{Applied, ApplyOutput, ApplyTask};
use crate::message::shard::{ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::metrics::write_stages::BatchTimes;
use crate::request::timeline::Stage;

/// A batch that has been executed but not written.
pub(super) struct Computed {
    begun: Duration,
    output: ApplyOutput,
}

/// Work for an apply thread.
pub(super) enum ThreadWork {
    /// Apply these tasks.
    Tasks(Vec<ApplyTask>),
    /// Write this batch, then apply its remaining tasks.
    Write(Box<Computed>),
}

/// Work that a shard sends to an apply thread.
pub(super) struct ApplyMail {
    pub shard: usize,
    pub work: ThreadWork,
}

/// Result of [`Applier::apply_inline`].
pub(super) enum Inline {
    /// The tasks were applied inline.
    Applied(Vec<Applied>),
    /// The apply thread must do the remaining work.
    Left(ThreadWork),
}

/// An apply shard with everything needed to run it. It is shared by the apply thread and the tasks
/// of the Raft shards.
pub(super) struct Applier<E: Engine> {
    pub shard: Mutex<ApplyShard>,
    /// Maximum size of an inline batch.
    pub inline_batch_bytes: usize,
    pub kv: E,
    pub readers: Arc<Readers<E>>,
    pub metrics: Arc<StoreMetrics>,
    pub logger: Logger,
}

impl<E: Engine> Applier<E> {
    /// Applies tasks on the calling thread, unless that would block.
    pub fn apply_inline(&self, tasks: Vec<ApplyTask>) -> Inline {
        // If the lock is held, the apply thread or another Raft shard is using this apply shard.
        let Some(mut shard) = self.shard.try_lock() else {
            return Inline::Left(ThreadWork::Tasks(tasks));
        };
        let begun = clock::monotonic();
        let result = shard.apply_quick(&self.kv, tasks, self.inline_batch_bytes);
        let computed = self.computed(begun, result);
        drop(shard);
        if !self.write_at_once(&computed) {
            return Inline::Left(ThreadWork::Write(Box::new(computed)));
        }
        Inline::Applied(self.finish(computed).0)
    }

    fn write_at_once(&self, computed: &Computed) -> bool {
        or_stop(&self.logger, computed.output.write_at_once(&self.kv))
    }

    fn compute(&self, tasks: Vec<ApplyTask>) -> Computed {
        let begun = clock::monotonic();
        self.readers.prefetch(&tasks);
        let result = self.shard.lock().apply(&self.kv, tasks);
        self.computed(begun, result)
    }

    fn computed(&self, begun: Duration, result: Result<ApplyOutput, ApplyError>) -> Computed {
        let output = or_stop(&self.logger, result);
        for (reply, _) in &output.replies {
            reply.timeline.enter(Stage::ApplyWrite, begun);
        }
        Computed { begun, output }
    }

    fn write(&self, computed: &Computed) {
        or_stop(&self.logger, computed.output.write(&self.kv));
    }

    /// Finishes a batch that has been written: delivers its replies and passes its reads to the
    /// readers. Returns the regions' progress and the remaining tasks.
    fn finish(&self, computed: Computed) -> (Vec<Applied>, Vec<ApplyTask>) {
        let Computed { begun, output } = computed;
        // Record the latencies of the write stages only if clients are waiting for writes in this
        // batch. On a follower, no client is waiting.
        let written = (!output.writes.is_empty()).then(clock::monotonic);
        for (reply, result) in output.replies {
            reply.timeline.enter(Stage::Done, written.unwrap_or(begun));
            reply.deliver(result);
        }
        if let Some(written) = written {
            let times = BatchTimes {
                begun,
                written,
                responded: clock::monotonic(),
            };
            let stages = &self.metrics.write_stages;
            stages.record_batch(&output.writes, &times);
        }
        for task in output.reads {
            self.readers.read(None, task);
        }
        (output.applied, output.rest)
    }
}

/// The thread of an apply shard.
pub(super) struct ApplyThread<E: Engine> {
    pub index: usize,
    pub applier: Arc<Applier<E>>,
    pub works: Receiver<ApplyMail>,
    pub inboxes: Vec<Inbox>,
}

impl<E: Engine> ApplyThread<E> {
    pub fn run(self) {
        strata_storage::mark_shared_thread();
        let mut next = None;
        while let Some(first) = next.take().or_else(|| self.works.recv().ok()) {
            match first.work {
                ThreadWork::Tasks(tasks) => next = self.gather(first.shard, tasks),
                ThreadWork::Write(computed) => {
                    let mut batches = vec![0; self.inboxes.len()];
                    batches[first.shard] = 1;
                    self.apply_all(ThreadWork::Write(computed), &batches);
                }
            }
        }
    }

    /// Applies `tasks` together with further tasks from the queue. If the queue yields an already
    /// executed batch (`ThreadWork::Write`), gathering stops. That batch is returned, and the
    /// caller must handle it next.
    fn gather(&self, shard: usize, mut tasks: Vec<ApplyTask>) -> Option<ApplyMail> {
        let mut batches = vec![0; self.inboxes.len()];
        batches[shard] = 1;
        let mut bytes: usize = tasks.iter().map(ApplyTask::bytes).sum();
        let mut other = None;
        while bytes < GATHER_BYTES
            && other.is_none()
            && let Ok(mail) = self.works.try_recv()
        {
            match mail.work {
                ThreadWork::Tasks(more) => {
                    batches[mail.shard] += 1;
                    bytes += more.iter().map(ApplyTask::bytes).sum::<usize>();
                    tasks.extend(more);
                }
                ThreadWork::Write(_) => other = Some(mail),
            }
        }
        self.apply_all(ThreadWork::Tasks(tasks), &batches);
        other
    }

    /// Applies and writes engine batches until no task remains.
    ///
    /// `work` may combine several batches that the Raft shards submitted, and `batches[i]` is the
    /// number that came from shard `i`. The submitted batches are reported as complete only after
    /// the last write.
    fn apply_all(&self, mut work: ThreadWork, batches: &[usize]) {
        let none = vec![0; batches.len()];
        loop {
            let computed = match work {
                ThreadWork::Tasks(tasks) => self.applier.compute(tasks),
                ThreadWork::Write(computed) => *computed,
            };
            self.applier.metrics.apply_batches_on_threads.increment();
            self.applier.write(&computed);
            let (applied, rest) = self.applier.finish(computed);
            let done = rest.is_empty();
            self.report_progress(applied, if done { batches } else { &none });
            if done {
                return;
            }
            work = ThreadWork::Tasks(rest);
        }
    }

    /// Reports to each Raft shard how far its regions have been applied, and how many of its
    /// batches are complete.
    fn report_progress(&self, applied: Vec<Applied>, batches: &[usize]) {
        let mut regions: Vec<Vec<_>> = batches.iter().map(|_| Vec::new()).collect();
        for applied in applied {
            regions[shard_of(applied.region_id, batches.len())].push(applied);
        }
        for ((inbox, regions), batches) in self.inboxes.iter().zip(regions).zip(batches) {
            if *batches > 0 || !regions.is_empty() {
                let apply_shard = self.index;
                inbox.event(ShardEvent::Applied {
                    apply_shard,
                    batches: *batches,
                    regions,
                });
            }
        }
    }
}
