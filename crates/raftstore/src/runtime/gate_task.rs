//! Drives the gate: executes its actions, and starts the rounds that confirm reads.
//!
//! Requests, and the rounds of other stores, are handled on the thread that has received them. Only
//! the start of a round is left to a task. It runs once the thread has admitted all requests that
//! arrived together, so that they share the round.

use std::sync::Arc;
use std::time::Duration;

use slog::Logger;
use strata_storage::Engine;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval};

use super::Transport;
use super::clock::Clock;
use super::inbox::{Inbox, ShardMail, request_clock_entry, request_weight};
use super::readers::Readers;
use super::threads::stop_process;
use crate::error::Error;
use crate::gate::{Gate, GateAction};
use crate::metrics::StoreMetrics;
use crate::request::pending::PendingRequest;

/// The gate, and everything that its actions reach.
pub(super) struct GateDriver<E: Engine> {
    pub gate: Gate<E>,
    pub clock: Clock,
    pub inboxes: Vec<Inbox>,
    pub readers: Arc<Readers<E>>,
    pub transport: Arc<dyn Transport>,
    pub park_time: Duration,
    pub metrics: Arc<StoreMetrics>,
    pub logger: Logger,
    pub needs_flush: Notify,
}

impl<E: Engine> GateDriver<E> {
    /// Flushes the gate when it asks for that, and on every tick. Runs until the sender of `stop`
    /// is dropped.
    pub async fn run(self: Arc<Self>, tick_interval: Duration, mut stop: oneshot::Receiver<()>) {
        let mut ticks = interval(tick_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = &mut stop => return,
                () = self.needs_flush.notified() => {}
                _ = ticks.tick() => {}
            }
            // The scheduler would run this task right after the first read of a burst.
            yield_now().await;
            self.flush();
        }
    }

    pub fn flush(&self) {
        (self.gate.flush(self.clock.now())).for_each(|action| self.execute(action));
    }

    pub fn execute(&self, action: GateAction<E::Snapshot>) {
        match action {
            GateAction::Reply { reply, result } => reply.deliver(result),
            GateAction::ToShard { shard, pending } => self.to_shard(shard, pending),
            GateAction::Read { snapshot, task } => self.readers.read(Some(snapshot), task),
            GateAction::NeedsClockEntry(task) => {
                request_clock_entry(&self.inboxes[task.shard], task)
            }
            GateAction::Flush => self.needs_flush.notify_one(),
            GateAction::Send {
                to_store_id,
                messages,
            } => self.transport.send(to_store_id, messages),
            GateAction::Fatal(cause) => stop_process(&self.logger, &cause.to_string()),
        }
    }

    fn to_shard(&self, shard: usize, pending: PendingRequest) {
        let weight = request_weight(&pending);
        let refused = self.inboxes[shard].offer(weight, ShardMail::Request(Box::new(pending)));
        if let Err(ShardMail::Request(pending)) = refused {
            self.metrics.requests_busy.increment();
            pending.reply.deliver(Err(Error::ServerIsBusy {
                reason: "the shard's inbox is full",
                backoff_ms: self.park_time.as_millis() as u64,
            }));
        }
    }
}
