//! A shard's log writer. It has its own thread, so that no tick waits for the disk.
//!
//! [`log_write`](crate::worker::log_write) merges batches, and returns the messages that may be
//! sent after the sync. A failed write stops the process, because the messages that wait for the
//! write must not be sent.
//!
//! The shard receives an event for each write, but is woken only if the event gives it work. A
//! follower with nothing to apply, for example, handles the event along with its next message or
//! tick.

use std::collections::VecDeque;
use std::time::Duration;

use slog::Logger;
use strata_storage::Engine;

use super::inbox::Inbox;
use super::mailbox::MailReceiver;
use super::threads::or_stop;
use super::{Transport, clock};
use crate::message::shard::{LogBatch, ShardEvent};
use crate::metrics::StoreMetrics;
use crate::worker::log_write::{gather_log, write_log};

/// A batch for the log writer.
pub(super) struct LogMail {
    pub batch: LogBatch,
    /// When the shard submitted the batch.
    pub handed_over: Duration,
}

/// Writes batches until the shard has stopped.
pub(super) fn run_log_writer<E: Engine>(
    raft: &E,
    mails: &MailReceiver<LogMail>,
    inbox: &Inbox,
    transport: &dyn Transport,
    metrics: &StoreMetrics,
    logger: &Logger,
) {
    let stages = &metrics.write_stages;
    let (mut arrived, mut waiting) = (VecDeque::new(), VecDeque::new());
    while !waiting.is_empty() || mails.wait(&mut arrived) {
        mails.take(&mut arrived);
        let begun = clock::monotonic();
        for LogMail { batch, handed_over } in arrived.drain(..) {
            if batch.sync {
                stages.record_log_queue(handed_over, begun);
            }
            waiting.push_back(batch);
        }
        let Some(gathered) = gather_log(&mut waiting) else {
            continue;
        };
        let in_progress = gathered
            .sync
            .then(|| metrics.log_syncs_in_progress.begin(begun));
        let written = or_stop(logger, write_log(raft, gathered));
        drop(in_progress);
        if written.synced {
            stages.record_log_write(begun, clock::monotonic());
        }
        for (store_id, messages) in written.messages {
            transport.send(store_id, messages);
        }
        metrics.log_batches.increment();
        metrics.log_syncs.add(u64::from(written.synced));
        inbox.log_event(ShardEvent::LogPersisted {
            number: written.number,
        });
    }
}
