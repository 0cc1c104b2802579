//! A whole store as one stepped state machine, which the simulator drives on a single thread.
//!
//! It runs the same gate, shards, apply shards and store FSM as the threaded runtime. Every queue
//! between them is replaced by [`StoreEffect`]s. The driver may execute an effect, delay it, or
//! lose it in a simulated crash. After executing an effect, the driver passes the corresponding
//! [`StoreEvent`] to the store. [`events`](crate::store::events) describes each effect.

use std::sync::Arc;

use strata_proto::metapb;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::Engines;
use strata_storage::snapshot::{SnapshotEngine, SnapshotError, SnapshotManager};

use crate::apply::ApplyShard;
use crate::gate::{Gate, GateAction, ReadOutcome, serve_task};
use crate::held_logs::HeldLogs;
use crate::local_regions::LocalRegionsCell;
use crate::message::apply::ApplyTask;
use crate::message::shard::{Notice, ShardAction, ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::metrics::write_stages::BatchTimes;
use crate::options::StoreOptions;
use crate::region::snapshot::reservation::check_offer;
use crate::request::pending::ReadTask;
use crate::request::{Reply, Request, RequestToken};
use crate::shard::Shard;
use crate::space::{SnapshotBudget, SnapshotGrant, SnapshotSpace};
use crate::store::events::{ApplyWork, DataWrite, StoreEffect, StoreEvent};
use crate::store::{LoadError, LoadedStore, StoreFsm};
use crate::system::SystemStateMachine;
use crate::time::Now;
use crate::worker::log_gc::LogGcWorker;
use crate::worker::region::RegionWorker;

/// Maximum size of a batch that is applied inline.
const INLINE_BATCH_BYTES: usize = 128 << 10;

/// The workers of a store. The driver passes jobs to them and steps them.
pub struct Workers<E: SnapshotEngine> {
    /// Handles all jobs except those of `log_gc`.
    pub region: RegionWorker<E>,
    /// Handles `GcLog`, `Flush` and `ConfirmMerge` jobs.
    pub log_gc: LogGcWorker<E>,
}

/// A complete store as a single state machine, which runs no threads of its own.
pub struct StoreCore<E: SnapshotEngine> {
    engines: Engines<E>,
    snapshots: SnapshotManager<E::Files>,
    fsm: StoreFsm<E>,
    gate: Gate<E>,
    /// Whether the next flush includes the gate.
    is_gate_due: bool,
    shards: Vec<Shard<E>>,
    apply_shards: Vec<ApplyShard>,
    /// For each apply shard, whether it has tasks left over that did not fit in its last batch.
    has_remaining_tasks: Vec<bool>,
    metrics: Arc<StoreMetrics>,
    held_logs: Arc<HeldLogs>,
    snapshot_budget: SnapshotBudget,
}

impl<E: SnapshotEngine> StoreCore<E> {
    /// Loads a store from its engines and its snapshot files.
    ///
    /// # Errors
    /// See [`LoadError`]. The store must not start.
    pub fn load(
        store_id: u64,
        options: &StoreOptions,
        engines: Engines<E>,
        snapshots: SnapshotManager<E::Files>,
        system: &Arc<dyn SystemStateMachine>,
        now: Now,
    ) -> Result<Self, LoadError> {
        let LoadedStore {
            fsm,
            shards,
            apply_shards,
            gate,
            metrics,
            held_logs,
        } = StoreFsm::load(store_id, options, &engines, system, snapshots.clone(), now)?;
        Ok(StoreCore {
            engines,
            snapshots,
            fsm,
            gate,
            is_gate_due: false,
            shards,
            has_remaining_tasks: vec![false; apply_shards.len()],
            apply_shards,
            metrics,
            held_logs,
            snapshot_budget: SnapshotBudget::default(),
        })
    }

    /// Returns the store's regions and their peers' views.
    pub fn local_regions(&self) -> &Arc<LocalRegionsCell> {
        self.gate.local_regions()
    }

    /// Returns the store's metrics.
    pub fn metrics(&self) -> &Arc<StoreMetrics> {
        &self.metrics
    }

    /// Returns the tracker of logs that are retained for snapshots. The driver reports the free
    /// disk space to it.
    pub fn held_logs(&self) -> &HeldLogs {
        &self.held_logs
    }

    /// Returns the engines.
    pub fn engines(&self) -> &Engines<E> {
        &self.engines
    }

    /// Creates idle workers for this store. A restarted store needs new workers.
    pub fn workers(&self, options: &StoreOptions) -> Workers<E> {
        let (kv, snapshots) = (self.engines.kv.clone(), self.snapshots.clone());
        Workers {
            region: RegionWorker::new(options, kv, snapshots, self.local_regions().clone()),
            log_gc: LogGcWorker::new(self.engines.clone()),
        }
    }

    /// Checks whether a peer on this store can use an offered snapshot. See
    /// [`StoreApi::check_snapshot`](crate::StoreApi::check_snapshot).
    ///
    /// # Errors
    /// Same as `StoreApi::check_snapshot`.
    pub fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &metapb::Peer,
    ) -> Result<(), SnapshotError> {
        check_offer(&self.local_regions().load(), meta, to_peer)?;
        let received = self.snapshots.received_bytes(meta);
        (self.snapshot_budget.take(meta, received, to_peer)).map(SnapshotGrant::complete)
    }

    /// See [`StoreApi::set_snapshot_space`](crate::StoreApi::set_snapshot_space).
    pub fn set_snapshot_space(&self, space: SnapshotSpace) {
        self.snapshot_budget.set(space);
    }

    /// Returns the snapshot manager.
    pub fn snapshots(&self) -> &SnapshotManager<E::Files> {
        &self.snapshots
    }

    /// Returns the Raft shards, for inspection.
    pub fn shards(&self) -> &[Shard<E>] {
        &self.shards
    }

    /// Returns whether an admitted read waits for the next step.
    pub fn is_gate_due(&self) -> bool {
        self.is_gate_due
    }

    /// Handles one event and returns its effects.
    pub fn handle(&mut self, now: Now, event: StoreEvent) -> Vec<StoreEffect> {
        self.handle_all(now, [event])
    }

    /// Handles several events with a single flush, as if they had been drained from the inboxes
    /// together.
    pub fn handle_all(
        &mut self,
        now: Now,
        events: impl IntoIterator<Item = StoreEvent>,
    ) -> Vec<StoreEffect> {
        let mut effects = Vec::new();
        for event in events {
            self.take(now, event, &mut effects);
        }
        self.flush(now, &mut effects);
        effects
    }

    /// Handles a request that its sender can cancel by dropping the token.
    pub fn execute(
        &mut self,
        now: Now,
        request: Request,
        reply: Reply,
    ) -> (RequestToken, Vec<StoreEffect>) {
        let mut effects = Vec::new();
        let token = self.admit(now, request, reply, &mut effects);
        self.flush(now, &mut effects);
        (token, effects)
    }

    fn take(&mut self, now: Now, event: StoreEvent, effects: &mut Vec<StoreEffect>) {
        #[cfg(feature = "planted-faults")]
        strata_planted_faults::show_wall_ms(now.wall_ms);
        match event {
            StoreEvent::Message(RaftMessage {
                strata_read_round: Some(round),
                from_peer: Some(from),
                ..
            }) => {
                for action in Vec::from_iter(self.gate.on_round(now, from.store_id, *round)) {
                    self.follow_gate(now, action, effects);
                }
            }
            StoreEvent::Message(message) => {
                self.hand_to_shard(
                    now,
                    message.region_id,
                    ShardEvent::Message(Box::new(message)),
                );
            }
            StoreEvent::Request { request, reply } => {
                self.admit(now, request, reply, effects).detach();
            }
            StoreEvent::Tick => {
                self.is_gate_due = true;
                for shard in &mut self.shards {
                    shard.handle(now, ShardEvent::Tick);
                }
            }
            StoreEvent::LogPersisted { shard, number } => {
                self.shards[shard].handle(now, ShardEvent::LogPersisted { number });
            }
            StoreEvent::Apply(work) => self.apply(now, work, None, effects),
            StoreEvent::ApplyQuick(work) => {
                self.apply(now, work, Some(INLINE_BATCH_BYTES), effects);
            }
            StoreEvent::DataWritten(write) => self.on_data_written(now, write, effects),
            StoreEvent::Serve(task) => {
                let snapshot = self.engines.kv.snapshot();
                self.serve(now, &snapshot, task, effects);
            }
            StoreEvent::LogFetched(log) => {
                self.hand_to_shard(now, log.fetch.region_id, ShardEvent::LogFetched(log));
            }
            StoreEvent::JobDone(done) => {
                self.hand_to_shard(now, done.region_id(), ShardEvent::JobDone(done));
            }
            StoreEvent::Notice(notice) => {
                if let Notice::Admitted(admitted) = notice {
                    self.gate.set_admitted(admitted);
                }
                for shard in notice.recipients(self.shards.len()) {
                    self.shards[shard].handle(now, ShardEvent::Notice(notice.clone()));
                }
            }
        }
    }

    fn hand_to_shard(&mut self, now: Now, region_id: u64, event: ShardEvent) {
        let shard = shard_of(region_id, self.shards.len());
        self.shards[shard].handle(now, event);
    }

    /// Handles a request without calling `Shard::flush`, so that several requests can be batched.
    /// The caller must step the store soon afterwards.
    pub fn admit(
        &mut self,
        now: Now,
        request: Request,
        reply: Reply,
        effects: &mut Vec<StoreEffect>,
    ) -> RequestToken {
        let (token, action) = self.gate.admit(now, request, reply);
        self.follow_gate(now, action, effects);
        token
    }

    fn follow_gate(
        &mut self,
        now: Now,
        action: GateAction<E::Snapshot>,
        effects: &mut Vec<StoreEffect>,
    ) {
        match action {
            GateAction::Flush => self.is_gate_due = true,
            GateAction::Send {
                to_store_id,
                messages,
            } => effects.push(StoreEffect::Send {
                to_store_id,
                messages,
            }),
            GateAction::Reply { reply, result } => {
                effects.push(StoreEffect::Reply { reply, result });
            }
            GateAction::ToShard { shard, pending } => {
                self.shards[shard].handle(now, ShardEvent::Request(Box::new(pending)));
            }
            GateAction::Read { snapshot, task } => self.serve(now, &snapshot, task, effects),
            GateAction::NeedsClockEntry(task) => self.request_clock_entry(now, task),
            GateAction::Fatal(cause) => effects.push(StoreEffect::Fatal(cause.to_string())),
        }
    }

    fn serve(
        &mut self,
        now: Now,
        snapshot: &E::Snapshot,
        task: ReadTask,
        effects: &mut Vec<StoreEffect>,
    ) {
        match serve_task::<E>(now.monotonic, snapshot, task) {
            ReadOutcome::Reply { reply, result } => {
                effects.push(StoreEffect::Reply { reply, result });
            }
            ReadOutcome::NeedsClockEntry(task) => self.request_clock_entry(now, task),
            ReadOutcome::Fatal(cause) => effects.push(StoreEffect::Fatal(cause.to_string())),
        }
    }

    fn request_clock_entry(&mut self, now: Now, task: ReadTask) {
        self.shards[task.shard].handle(now, ShardEvent::NeedsClockEntry(Box::new(task)));
    }

    fn apply(
        &mut self,
        now: Now,
        work: ApplyWork,
        quick: Option<usize>,
        effects: &mut Vec<StoreEffect>,
    ) {
        let ApplyWork {
            shard,
            apply_shard,
            tasks,
        } = work;
        assert!(
            !self.has_remaining_tasks[apply_shard],
            "apply shard {apply_shard}: work of shard {shard} came before the rest of other work"
        );
        self.apply_tasks(now, (shard, apply_shard), tasks, quick, effects);
    }

    /// Executes tasks and collects their writes in a batch. `quick = Some(limit)` models a Raft
    /// shard that applies inline: only fast entries are executed, and the batch is limited to
    /// `limit` bytes.
    fn apply_tasks(
        &mut self,
        now: Now,
        (shard, apply_shard): (usize, usize),
        tasks: Vec<ApplyTask>,
        quick: Option<usize>,
        effects: &mut Vec<StoreEffect>,
    ) {
        let (lane, kv) = (&mut self.apply_shards[apply_shard], &self.engines.kv);
        let applied = match quick {
            Some(batch_bytes) => lane.apply_quick(kv, tasks, batch_bytes),
            None => lane.apply(kv, tasks),
        };
        effects.push(match applied {
            Ok(output) => {
                self.has_remaining_tasks[apply_shard] = !output.rest.is_empty();
                StoreEffect::WriteData(DataWrite {
                    shard,
                    apply_shard,
                    begun: now.monotonic,
                    output,
                })
            }
            Err(cause) => StoreEffect::Fatal(cause.to_string()),
        });
    }

    fn on_data_written(&mut self, now: Now, write: DataWrite, effects: &mut Vec<StoreEffect>) {
        let DataWrite {
            shard,
            apply_shard,
            begun,
            output,
        } = write;
        // Unlike the threaded runtime, `StoreCore` takes no time between completing the write and
        // sending the replies.
        let times = BatchTimes {
            begun,
            written: now.monotonic,
            responded: now.monotonic,
        };
        self.metrics
            .write_stages
            .record_batch(&output.writes, &times);
        let replies = output.replies.into_iter();
        effects.extend(replies.map(|(reply, result)| StoreEffect::Reply { reply, result }));
        effects.extend(output.reads.into_iter().map(StoreEffect::Read));
        let regions = output.applied;
        self.shards[shard].handle(
            now,
            ShardEvent::Applied {
                apply_shard,
                batches: usize::from(output.rest.is_empty()),
                regions,
            },
        );
        if !output.rest.is_empty() {
            self.apply_tasks(now, (shard, apply_shard), output.rest, None, effects);
        }
    }

    fn flush(&mut self, now: Now, effects: &mut Vec<StoreEffect>) {
        if std::mem::take(&mut self.is_gate_due) {
            for action in Vec::from_iter(self.gate.flush(now)) {
                self.follow_gate(now, action, effects);
            }
        }
        // The store FSM responds immediately. Its responses may cause more actions, so keep
        // flushing the shards until there are no more responses.
        let mut has_responses = true;
        while std::mem::take(&mut has_responses) {
            for shard in 0..self.shards.len() {
                for action in self.shards[shard].flush(now) {
                    if let ShardAction::Store(request) = action {
                        for response in self.fsm.handle(now, request) {
                            self.shards[response.shard].handle(now, response.event);
                            has_responses = true;
                        }
                    } else {
                        effects.extend(to_effect(shard, action));
                    }
                }
            }
        }
    }
}

fn to_effect(shard: usize, action: ShardAction) -> Option<StoreEffect> {
    Some(match action {
        ShardAction::Send {
            to_store_id,
            messages,
        } => StoreEffect::Send {
            to_store_id,
            messages,
        },
        ShardAction::WriteLog(batch) => StoreEffect::WriteLog { shard, batch },
        ShardAction::Apply { apply_shard, tasks } => StoreEffect::Apply(ApplyWork {
            shard,
            apply_shard,
            tasks,
        }),
        ShardAction::Read(task) => StoreEffect::Read(task),
        ShardAction::FetchLog(fetch) => StoreEffect::FetchLog(fetch),
        ShardAction::Reply { reply, result } => StoreEffect::Reply { reply, result },
        ShardAction::Report(reports) => StoreEffect::Report(reports),
        ShardAction::ProposeSplit(split) => StoreEffect::ProposeSplit(split),
        ShardAction::Job(job) => StoreEffect::Job(job),
        ShardAction::SendSnapshot {
            to_store_id,
            message,
        } => StoreEffect::SendSnapshot {
            to_store_id,
            message,
        },
        // Store FSM requests are handled inside the core.
        ShardAction::Store(_) => return None,
    })
}
