//! Turns the effects that `Shard::flush` collects into actions, and tracks the log and apply
//! batches in flight.
//!
//! * Messages that need no sync are sent immediately. A store that is not admitted sends none.
//! * The log records of all peers form one batch. The batch is due as soon as one of its records
//!   must be synced, and otherwise on the next tick. A due batch is emitted only if fewer than
//!   `log_credits` batches are in flight. The [`LogQueue`] tracks those batches.
//! * Apply tasks wait in their apply shard's [`ApplyQueue`]. They are emitted as one batch whenever
//!   fewer than `apply_credits` batches are in flight.
//! * Snapshots are sent with their files, or reported as failed if the store is not admitted.
//!
//! Because the number of batches in flight is limited, a slow log writer or apply shard receives
//! larger batches instead of more batches. Memory is limited per region, not across all regions of
//! a store.

use std::collections::VecDeque;
use std::time::Duration;

use strata_storage::Engine;

use crate::message::apply::ApplyTask;
use crate::message::shard::LogBatch;
use crate::message::shard::{ShardAction, apply_shard_of};
use crate::shard::Shard;
use crate::time::Now;

/// Log batches that the log writer has not completed yet.
#[derive(Debug, Default)]
pub(crate) struct LogQueue {
    /// Sequence number of the last batch that was passed to the log writer.
    last_number: u64,
    /// The batches in flight. Each item is a batch's sequence number and the batch's Readys, as
    /// `(region ID, Ready number)` pairs.
    pub(crate) in_flight: VecDeque<(u64, Vec<(u64, u64)>)>,
}

impl LogQueue {
    /// Panics if batch `number` is not in flight.
    pub(crate) fn check_response(&self, number: u64) {
        let first = self.in_flight.front().map(|(first, _)| *first);
        assert!(
            first.is_some_and(|first| first <= number) && number <= self.last_number,
            "log batch {number} completed, but those in flight are {first:?} to {}",
            self.last_number
        );
    }
}

/// Tasks for one apply shard.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    /// Number of batches that the apply shard has not completed yet.
    pub(crate) in_flight: usize,
    /// Since when no batch has completed, as far as `waits` has noticed.
    pub(super) waits_since: Option<Duration>,
    /// The tasks for the next batch.
    waiting: Vec<ApplyTask>,
}

impl<E: Engine> Shard<E> {
    /// Sends the messages that do not have to wait for a sync of this store's log.
    pub(crate) fn emit_messages(&mut self, actions: &mut Vec<ShardAction>) {
        if let Some(most) = self.out.messages.values().map(Vec::len).max() {
            self.out.messages_expected = most;
        }
        for (to_store_id, messages) in std::mem::take(&mut self.out.messages) {
            if !self.admitted {
                self.metrics
                    .messages_dropped_not_admitted
                    .add(messages.len() as u64);
                continue;
            }
            self.metrics.messages_sent.add(messages.len() as u64);
            actions.push(ShardAction::Send {
                to_store_id,
                messages,
            });
        }
    }

    /// Sends snapshots. If the store is not admitted, they are reported as failed.
    pub(crate) fn emit_snapshots(&mut self, now: Now, actions: &mut Vec<ShardAction>) {
        for (to_store_id, message) in std::mem::take(&mut self.out.snapshots) {
            if self.admitted {
                actions.push(ShardAction::SendSnapshot {
                    to_store_id,
                    message,
                });
                continue;
            }
            self.metrics.messages_dropped_not_admitted.increment();
            let to_peer_id = message.to_peer.map_or(0, |peer| peer.id);
            self.step(now, message.region_id, |peer, context| {
                peer.on_snapshot_sent(context, to_peer_id, false)
            });
        }
    }

    /// Passes one batch with the records of all peers to the log writer, if a write is due and
    /// fewer than `log_credits` batches are in flight.
    pub(crate) fn emit_log(&mut self, actions: &mut Vec<ShardAction>) {
        if !self.out.log_sync || self.log.in_flight.len() >= self.options.log_credits {
            return;
        }
        let sync = !self.out.logged.is_empty();
        self.out.log_sync = false;
        self.log.last_number += 1;
        let number = self.log.last_number;
        let batch = std::mem::take(&mut self.out.log);
        let mut after_sync = std::mem::take(&mut self.out.after_sync);
        let waiting: usize = after_sync.values().map(Vec::len).sum();
        if self.admitted {
            self.metrics.messages_sent.add(waiting as u64);
        } else {
            self.metrics
                .messages_dropped_not_admitted
                .add(waiting as u64);
            after_sync.clear();
        }
        self.log
            .in_flight
            .push_back((number, std::mem::take(&mut self.out.logged)));
        actions.push(ShardAction::WriteLog(LogBatch {
            number,
            batch,
            sync,
            after_sync,
        }));
    }

    /// Passes the waiting tasks to each apply shard as one batch, unless `apply_credits` batches
    /// are already in flight to that shard.
    pub(crate) fn emit_apply(&mut self, actions: &mut Vec<ShardAction>) {
        let queues = self.apply.len();
        for task in self.out.apply.drain(..) {
            self.apply[apply_shard_of(task.region_id(), queues)]
                .waiting
                .push(task);
        }
        for (apply_shard, queue) in self.apply.iter_mut().enumerate() {
            if queue.waiting.is_empty() || queue.in_flight >= self.options.apply_credits {
                continue;
            }
            queue.in_flight += 1;
            let tasks = std::mem::take(&mut queue.waiting);
            actions.push(ShardAction::Apply { apply_shard, tasks });
        }
    }
}
