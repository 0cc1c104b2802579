//! Runs a Raft shard as a task on the network runtime.
//!
//! 1. Mail or the next tick wakes the task.
//! 2. The task first yields to all other ready tasks and to the network poll, so that requests that
//!    arrive together are proposed together.
//! 3. It passes the mail to the shard, followed by a tick if one is due.
//! 4. It flushes the shard and executes its actions. Small batches are applied inline (see
//!    `applier`), their results are passed back immediately, and the shard is flushed again.
//!
//! A shard is a task rather than a thread, to avoid switches between threads. A write passes
//! through a shard twice on the leader and once on each follower. Each time, it comes from the
//! network and returns to the network. Every switch to another thread needs a wakeup, and with
//! three nodes on two CPUs, wakeups cost as much as the work itself.
//!
//! Because the task shares its thread with network I/O, it must never block for long. Log writes,
//! client reads, reads of old log entries and large apply batches run on other threads. The task
//! itself reads only three things from disk: the terms of individual entries, newly committed
//! entries that are no longer cached, and the few records of a new peer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::channel::Sender;
use strata_storage::{Engine, on_shared_thread};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::applier::{Applier, ApplyMail, Inline, ThreadWork};
use super::clock::Clock;
use super::inbox::{ShardMail, request_weight};
use super::log_writer::LogMail;
use super::mailbox::{MailReceiver, MailSender};
use super::readers::Readers;
use super::threads::PanicGuard;
use super::{ReportSink, Transport, clock};
use crate::message::apply::ApplyTask;
use crate::message::job::RegionJob;
use crate::message::shard::{ShardAction, ShardEvent};
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::shard::Shard;
use crate::time::Ticker;

/// Maximum number of inbox items that a shard handles before it calls `Shard::flush`.
const DRAIN_MAILS: usize = 1024;

/// A Raft shard's access to one apply shard. Inline batches use the apply shard directly, and all
/// other batches go through the apply thread.
pub(super) struct ApplyLane<E: Engine> {
    pub applier: Arc<Applier<E>>,
    pub thread: Sender<ApplyMail>,
    /// Number of batches from this Raft shard that the apply thread has not completed yet.
    pub on_thread: usize,
}

/// The task that runs a Raft shard.
pub(super) struct ShardTask<E: Engine> {
    pub index: usize,
    pub shard: Shard<E>,
    pub mails: MailReceiver<ShardMail>,
    pub waiting: Arc<AtomicUsize>,
    pub waits_for_log: Arc<AtomicBool>,
    pub clock: Clock,
    pub tick_interval: Duration,
    /// Maximum size of the entries in a batch that is applied inline.
    pub inline_apply_bytes: usize,
    pub log: MailSender<LogMail>,
    pub apply: Vec<ApplyLane<E>>,
    pub readers: Arc<Readers<E>>,
    pub store: Sender<StoreRequest>,
    pub region_jobs: Sender<RegionJob>,
    pub log_gc: Sender<RegionJob>,
    pub transport: Arc<dyn Transport>,
    pub reports: Arc<dyn ReportSink>,
    pub metrics: Arc<StoreMetrics>,
    /// Ends the process if a step panics.
    pub _guard: PanicGuard,
    /// Dropped with the task, to signal that the task has finished.
    pub _ended: Sender<()>,
}

impl<E: Engine> ShardTask<E> {
    /// Runs until a `Stop` arrives.
    pub async fn run(mut self) {
        let mut ticker = Ticker::new(self.tick_interval, clock::monotonic());
        let mut tick = std::pin::pin!(sleep(self.tick_interval));
        let mut mails = VecDeque::new();
        loop {
            if mails.is_empty() {
                tokio::select! {
                    biased;
                    () = self.mails.arrival() => {}
                    () = tick.as_mut() => {}
                }
            }
            // Yield to other tasks first, unless a tick is due.
            if !ticker.wait(clock::monotonic()).is_zero() {
                yield_now().await;
            }
            self.mails.take(&mut mails);
            if !on_shared_thread(|| self.step(&mut ticker, &mut mails)) {
                return;
            }
            if tick.is_elapsed() {
                let next = Instant::now() + ticker.wait(clock::monotonic());
                tick.as_mut().reset(next);
            }
        }
    }

    /// Handles mail and any due tick, then flushes the shard. Returns false if the task must stop.
    fn step(&mut self, ticker: &mut Ticker, mails: &mut VecDeque<ShardMail>) -> bool {
        let count = mails.len().min(DRAIN_MAILS);
        for mail in mails.drain(..count) {
            if !self.take(mail) {
                return false;
            }
        }
        let now = self.clock.now();
        if let Some(due) = ticker.take(now.monotonic) {
            for _ in 0..due.ticks {
                self.shard.handle(now, ShardEvent::Tick);
            }
            self.metrics.ticks_missed.add(due.missed);
        }
        while self.flush() {}
        let waits = self.shard.waits_for_log();
        self.waits_for_log.store(waits, Ordering::SeqCst);
        true
    }

    /// Flushes the shard and executes its actions. Returns true if a batch was applied inline, in
    /// which case there may be more to flush.
    fn flush(&mut self) -> bool {
        let mut applied_inline = false;
        // Send messages and log batches before applying, because other stores and threads are
        // waiting for them.
        let mut to_apply = Vec::new();
        for action in self.shard.flush(self.clock.now()) {
            match action {
                ShardAction::Apply { apply_shard, tasks } => to_apply.push((apply_shard, tasks)),
                action => self.execute_action(action),
            }
        }
        for (apply_shard, tasks) in to_apply {
            applied_inline |= self.apply(apply_shard, tasks);
        }
        applied_inline
    }

    /// Applies tasks inline or passes them to the apply thread. Returns whether they were applied
    /// inline.
    fn apply(&mut self, apply_shard: usize, tasks: Vec<ApplyTask>) -> bool {
        let lane = &mut self.apply[apply_shard];
        let small = || tasks.iter().map(ApplyTask::bytes).sum::<usize>() <= self.inline_apply_bytes;
        let outcome = if lane.on_thread == 0 && small() {
            lane.applier.apply_inline(tasks)
        } else {
            Inline::Left(ThreadWork::Tasks(tasks))
        };
        match outcome {
            Inline::Applied(regions) => {
                let event = ShardEvent::Applied {
                    apply_shard,
                    batches: 1,
                    regions,
                };
                self.shard.handle(self.clock.now(), event);
                true
            }
            Inline::Left(work) => {
                lane.on_thread += 1;
                let shard = self.index;
                // A closed channel means that the store is stopping, as in `execute_action`.
                drop(lane.thread.send(ApplyMail { shard, work }));
                false
            }
        }
    }

    fn take(&mut self, mail: ShardMail) -> bool {
        match mail {
            ShardMail::Messages(weight, messages) => {
                self.release(weight);
                let now = self.clock.now();
                for message in messages {
                    self.shard
                        .handle(now, ShardEvent::Message(Box::new(message)));
                }
            }
            ShardMail::Request(pending) => {
                self.release(request_weight(&pending));
                self.shard
                    .handle(self.clock.now(), ShardEvent::Request(pending));
            }
            ShardMail::NeedsClockEntry(read) => {
                self.release(1);
                let event = ShardEvent::NeedsClockEntry(read);
                self.shard.handle(self.clock.now(), event);
            }
            ShardMail::Event(event) => {
                if let ShardEvent::Applied {
                    apply_shard,
                    batches,
                    ..
                } = &event
                {
                    let on_thread = &mut self.apply[*apply_shard].on_thread;
                    let left = on_thread.checked_sub(*batches);
                    *on_thread = left.unwrap_or_else(|| {
                        panic!("the apply thread completed {batches} batches, but had {on_thread}")
                    });
                }
                self.shard.handle(self.clock.now(), event);
            }
            ShardMail::Stop => return false,
        }
        true
    }

    /// Subtracts the weight of a dequeued item from the inbox's total, which frees capacity for new
    /// items.
    fn release(&self, weight: usize) {
        let waiting = self.waiting.fetch_sub(weight, Ordering::Relaxed);
        assert!(
            weight <= waiting,
            "dequeued mail of weight {weight}, but the inbox weighs {waiting}"
        );
    }

    fn execute_action(&self, action: ShardAction) {
        // A closed channel means that the store is stopping. Dropping an action is then safe: it
        // has the same effect as a crash, and a dropped `Reply` still sends an error to its client.
        match action {
            ShardAction::Send {
                to_store_id,
                messages,
            } => {
                self.transport.send(to_store_id, messages);
            }
            ShardAction::WriteLog(batch) => {
                let handed_over = clock::monotonic();
                drop(self.log.send(LogMail { batch, handed_over }));
            }
            ShardAction::Apply { apply_shard, tasks } => {
                unreachable!(
                    "{} tasks for apply shard {apply_shard}: see flush",
                    tasks.len()
                )
            }
            ShardAction::Read(task) => self.readers.read(None, task),
            ShardAction::FetchLog(fetch) => self.readers.fetch_log(fetch),
            ShardAction::Reply { reply, result } => reply.deliver(result),
            ShardAction::Report(reports) => self.reports.report(reports),
            ShardAction::ProposeSplit(split) => self.reports.request_split(split),
            ShardAction::Job(job) if job.is_for_log_gc() => drop(self.log_gc.send(job)),
            ShardAction::Job(job) => drop(self.region_jobs.send(job)),
            ShardAction::SendSnapshot {
                to_store_id,
                message,
            } => self.transport.send_snapshot(to_store_id, *message),
            ShardAction::Store(request) => drop(self.store.send(request)),
        }
    }
}
