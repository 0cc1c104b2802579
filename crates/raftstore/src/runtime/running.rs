//! A store with its threads, and the order in which they stop.
//!
//! Elsewhere: starting them (`start`), and the requests that the store serves meanwhile (`api`).

mod api;
mod start;

use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam::channel::{Receiver, Sender};
use parking_lot::Mutex;
use slog::{Logger, error, info};
use strata_storage::Engines;
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use tokio::sync::oneshot;

use super::clock::Clock;
use super::gate_task::GateDriver;
use super::inbox::{Inbox, ShardMail};
use super::readers::Readers;
use crate::held_logs::HeldLogs;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::space::SnapshotBudget;

/// A store and its threads.
pub(super) struct Running<E: SnapshotEngine> {
    clock: Clock,
    options: StoreOptions,
    engines: Engines<E>,
    front: Arc<GateDriver<E>>,
    /// Dropping this sender stops the gate's task.
    gate_stop: Mutex<Option<oneshot::Sender<()>>>,
    inboxes: Vec<Inbox>,
    readers: Arc<Readers<E>>,
    snapshots: SnapshotManager<E::Files>,
    metrics: Arc<StoreMetrics>,
    held_logs: Arc<HeldLogs>,
    snapshot_budget: SnapshotBudget,
    logger: Logger,
    /// Dropping this sender stops the reclaim thread.
    reclaim_stop: Mutex<Option<Sender<()>>>,
    /// The reclaim thread. It is joined last, because it may be waiting for a compaction, and that
    /// compaction is cancelled only when the engine shuts down.
    reclaim_thread: Mutex<Option<JoinHandle<()>>>,
    /// Closes when the tasks of the gate and of all shards have finished.
    shards_ended: Receiver<()>,
    /// The threads, in the order in which they were started.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl<E: SnapshotEngine> Running<E> {
    /// Stops the store and makes both engines durable.
    pub fn shutdown(&self) {
        self.stop();
        info!(self.logger, "the store has stopped");
        // Sync the Raft engine first, because the data engine must never be ahead of the log.
        for engine in [&self.engines.raft, &self.engines.kv] {
            if let Err(failure) = engine.make_durable() {
                error!(self.logger, "cannot sync an engine at shutdown"; "error" => %failure);
            }
            engine.end_background_work();
        }
        if let Some(thread) = self.reclaim_thread.lock().take() {
            // Ignore the result: a panic in the thread would already have stopped the process.
            let _ = thread.join();
        }
    }

    /// Stops all tasks and threads. The Raft shards stop first. Log writers and apply shards stop
    /// once no Raft shard can send them work.
    fn stop(&self) {
        // A worker may be waiting for a compaction.
        self.engines.kv.pace_flushes(false);
        // The shards fail the reads that wait in the gate.
        self.front.gate.set_admitted(false);
        self.front.flush();
        drop(self.gate_stop.lock().take());
        for inbox in &self.inboxes {
            // This fails if the shard has already stopped.
            let _ = inbox.sender.send(ShardMail::Stop);
        }
        drop(self.reclaim_stop.lock().take());
        self.readers.stop();
        // Nothing is ever sent on this channel. It closes when the last task has finished.
        let _ = self.shards_ended.recv();
        for thread in self.threads.lock().drain(..) {
            // Ignore the result: a panic in the thread would already have stopped the process.
            let _ = thread.join();
        }
    }
}
