//! Applies entries, on the shard's own task or on an apply thread.
//!
//! Inline   The shard's task applies small batches itself: no thread is woken, and the shard has the result
//!          at once. The task shares its thread with the network, so it must not compute for long, wait for
//!          the disk, or be stalled by RocksDB. A batch goes to the apply thread if it is large, if an entry
//!          reads, if the batch must be synced, or if the engine would stall the write.
//! Thread   Takes batches in order, several at a time, and reports the progress to the shards.
//!
//! Invariant: the tasks of a region are applied in the order in which its shard hands them out. While the
//! apply thread has a batch of a shard, the shard's next batches go there, too. Batches of other shards may
//! be applied in between: they belong to other regions, and use no data of these.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::Receiver;
use parking_lot::Mutex;
use slog::Logger;
use strata_storage::Engine;

use super::clock;
use super::inbox::Inbox;
use super::readers::Readers;
use super::threads::{GATHER_BYTES, stop_process};
use crate::apply::{ApplyFault, ApplyShard};
use crate::message::apply::{Applied, ApplyOutput, ApplyTask};
use crate::message::shard::{ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::metrics::write_stages::BatchTimes;

/// A batch that is executed but not written.
pub(super) struct Computed {
    begun: Duration,
    output: ApplyOutput,
}

/// Work for an apply thread.
pub(super) enum ThreadWork {
    /// Apply these.
    Tasks(Vec<ApplyTask>),
    /// Write this batch, then apply its remaining tasks.
    Write(Box<Computed>),
}

/// Work of a shard for an apply thread.
pub(super) struct ApplyMail {
    pub shard: usize,
    pub work: ThreadWork,
}

/// Result of [`Applier::apply_inline`].
pub(super) enum Inline {
    /// They are applied.
    Applied(Vec<Applied>),
    /// Not applied: work for the apply thread.
    Left(ThreadWork),
}

/// An apply shard with its engine, readers and metrics.
pub(super) struct Applier<E: Engine> {
    pub shard: Mutex<ApplyShard>,
    /// Limit of an inline batch in bytes.
    pub inline_batch_bytes: usize,
    pub kv: E,
    pub readers: Arc<Readers<E>>,
    pub metrics: Arc<StoreMetrics>,
    pub logger: Logger,
}

impl<E: Engine> Applier<E> {
    /// Applies tasks if that does not block.
    pub fn apply_inline(&self, tasks: Vec<ApplyTask>) -> Inline {
        // Locked: the apply thread or another raft shard applies.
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
        match computed.output.write_at_once(&self.kv) {
            Ok(written) => written,
            Err(error) => stop_process(&self.logger, &error.to_string()),
        }
    }

    fn compute(&self, tasks: Vec<ApplyTask>) -> Computed {
        let begun = clock::monotonic();
        self.readers.prefetch(&tasks);
        let result = self.shard.lock().apply(&self.kv, tasks);
        self.computed(begun, result)
    }

    fn computed(&self, begun: Duration, result: Result<ApplyOutput, ApplyFault>) -> Computed {
        match result {
            Ok(output) => Computed { begun, output },
            Err(fault) => stop_process(&self.logger, &fault.to_string()),
        }
    }

    fn write(&self, computed: &Computed) {
        if let Err(error) = computed.output.write(&self.kv) {
            stop_process(&self.logger, &error.to_string());
        }
    }

    /// Handles a written batch: delivers replies and reads, and returns the regions' progress and the
    /// remaining tasks.
    fn finish(&self, computed: Computed) -> (Vec<Applied>, Vec<ApplyTask>) {
        let Computed { begun, output } = computed;
        // Batches of followers have no replies, so their times are not recorded.
        let written = (!output.writes.is_empty()).then(clock::monotonic);
        for (reply, result) in output.replies {
            reply.deliver(result);
        }
        if let Some(written) = written {
            let times = BatchTimes {
                begun,
                written,
                answered: clock::monotonic(),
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
        let mut next = None;
        while let Some(first) = next.take().or_else(|| self.works.recv().ok()) {
            match first.work {
                ThreadWork::Tasks(tasks) => next = self.gather(first.shard, tasks),
                ThreadWork::Write(computed) => {
                    let mut batches = vec![0; self.inboxes.len()];
                    batches[first.shard] = 1;
                    self.work_off(ThreadWork::Write(computed), &batches);
                }
            }
        }
    }

    /// Applies tasks together with the next ones in the queue. Returns the first mail that is of another
    /// kind.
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
        self.work_off(ThreadWork::Tasks(tasks), &batches);
        other
    }

    /// Applies and writes batch by batch until no task remains. The shards get their credits back with the
    /// last one.
    fn work_off(&self, mut work: ThreadWork, batches: &[usize]) {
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
            self.tell(applied, if done { batches } else { &none });
            if done {
                return;
            }
            work = ThreadWork::Tasks(rest);
        }
    }

    /// Sends the shards the progress of their regions, and the number of their batches that are done.
    fn tell(&self, applied: Vec<Applied>, batches: &[usize]) {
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
