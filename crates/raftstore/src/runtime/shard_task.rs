//! A raft shard as a task of the network's runtime.
//!
//! Wake     By mail or by the next tick.
//! Gather   The task first yields to all others that are ready, and to the network's poll. So requests that
//!          arrive together are proposed together.
//! Step     Hands the mail to the shard, then a tick if one is due.
//! Flush    Carries out the shard's actions. Small batches are applied here (see `applier`) and their
//!          results handed in at once, after which the shard is flushed again.
//!
//! Why a task and no thread: a write passes a shard twice on the leader and once on each follower, each time
//! from the network and back to it. Every switch to another thread needs a wake-up, and with three nodes on
//! two processors these cost as much as the work itself. So nothing here may block for long: log writes,
//! clients' reads, reads of old log entries and large apply batches have threads of their own. The only reads
//! here are of single terms, of newly committed entries that the cache has evicted, and of the few records of
//! a peer that is created.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::channel::Sender;
use strata_storage::Engine;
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

/// Most mails that a shard handles before it flushes.
const DRAIN_MAILS: usize = 1024;

/// An apply shard: for batches applied here, and its thread for all others.
pub(super) struct ApplyLane<E: Engine> {
    pub applier: Arc<Applier<E>>,
    pub thread: Sender<ApplyMail>,
    /// Batches of this raft shard that the thread has not answered.
    pub on_thread: usize,
}

/// The task of a raft shard.
pub(super) struct ShardTask<E: Engine> {
    pub index: usize,
    pub shard: Shard<E>,
    pub mails: MailReceiver<ShardMail>,
    pub waiting: Arc<AtomicUsize>,
    pub waits_for_log: Arc<AtomicBool>,
    pub clock: Clock,
    pub tick_interval: Duration,
    /// Entries in bytes up to which a batch is applied here.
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
    /// Dropped with the task, which signals its end.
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
            // A due tick does not wait for other tasks.
            if !ticker.wait(clock::monotonic()).is_zero() {
                yield_now().await;
            }
            self.mails.take(&mut mails);
            if !self.step(&mut ticker, &mut mails) {
                return;
            }
            if tick.is_elapsed() {
                let next = Instant::now() + ticker.wait(clock::monotonic());
                tick.as_mut().reset(next);
            }
        }
    }

    /// Handles mail and a due tick, then flushes. False: the task must end.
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

    /// Flushes the shard and carries out its actions. True: a batch was applied here, so there may be more
    /// to flush.
    fn flush(&mut self) -> bool {
        let mut applied_inline = false;
        // Messages and log batches first: others wait for them.
        let mut to_apply = Vec::new();
        for action in self.shard.flush(self.clock.now()) {
            match action {
                ShardAction::Apply { apply_shard, tasks } => to_apply.push((apply_shard, tasks)),
                action => self.carry_out(action),
            }
        }
        for (apply_shard, tasks) in to_apply {
            applied_inline |= self.apply(apply_shard, tasks);
        }
        applied_inline
    }

    /// Applies tasks here or hands them to the thread. True: here.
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
                // A closed channel means that the store is stopping, as in `carry_out`.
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
                        panic!("{batches} batches came back of {on_thread} with the thread")
                    });
                }
                self.shard.handle(self.clock.now(), event);
            }
            ShardMail::Stop => return false,
        }
        true
    }

    /// Subtracts mail that was taken from the weight of the inbox.
    fn release(&self, weight: usize) {
        let waiting = self.waiting.fetch_sub(weight, Ordering::Relaxed);
        assert!(
            weight <= waiting,
            "mail of weight {weight} leaves an inbox that counts {waiting}"
        );
    }

    fn carry_out(&self, action: ShardAction) {
        // A closed channel means that the store is stopping. Lost actions are as after a crash, and dropped
        // replies answer their clients.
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
            ShardAction::Job(job @ RegionJob::GcLog { .. }) => drop(self.log_gc.send(job)),
            ShardAction::Job(job) => drop(self.region_jobs.send(job)),
            ShardAction::SendSnapshot {
                to_store_id,
                message,
            } => self.transport.send_snapshot(to_store_id, *message),
            ShardAction::Store(request) => drop(self.store.send(request)),
        }
    }
}
