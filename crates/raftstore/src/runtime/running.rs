//! A store with its threads: startup, external requests and shutdown.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use parking_lot::Mutex;
use slog::{Logger, error, info};
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::snapshot::{SnapshotEngine, SnapshotError, SnapshotManager};
use strata_storage::{Cf, Engine, EngineError, EnginePressure, Engines, keys};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::applier::{Applier, ApplyMail, ApplyThread};
use super::clock::{Clock, monotonic};
use super::gate_task::GateDriver;
use super::inbox::{Inbox, ShardMail, message_weight};
use super::log_gc::{FlushLimits, run_log_gc_worker};
use super::log_writer::{LogMail, run_log_writer};
use super::mailbox::{MailReceiver, mailbox};
use super::readers::Readers;
use super::reclaim::ReclaimThread;
use super::region_jobs::{SnapshotPace, run_region_worker};
use super::shard_task::{ApplyLane, ShardTask};
use super::threads::{PanicGuard, send_event};
use super::{Dependencies, ReadJob, RegionState, StartError, StoreApi, Transport};
use crate::apply::ApplyShard;
use crate::error::Error;
use crate::gate::Gate;
use crate::held_logs::HeldLogs;
use crate::local_regions::{LocalRegion, LocalRegions, find_peer};
use crate::message::job::RegionJob;
use crate::message::shard::{ShardEvent, shard_of};
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::region::snapshot::reservation::check_offer;
use crate::request::pending::ReadClass;
use crate::request::{Reply, ReplyFn, Request, RequestToken};
use crate::shard::Shard;
use crate::space::{Shortages, SnapshotBudget, SnapshotGrant, SnapshotSpace};
use crate::store::{LoadedStore, StoreFsm};
use crate::time::MajorityClock;
use crate::worker::region::RegionWorker;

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
    /// The shards' channels to the other threads. `start_threads` takes them, leaving `None`.
    senders: Mutex<Option<Senders>>,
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

/// The receiving ends of all channels, until the threads take them.
struct Receivers {
    mails: Vec<MailReceiver<ShardMail>>,
    works: Vec<(Sender<ApplyMail>, Receiver<ApplyMail>)>,
    requests: Receiver<StoreRequest>,
    region_jobs: Receiver<RegionJob>,
    log_gc: Receiver<RegionJob>,
}

/// The channels that the shards use to send to the other threads.
#[derive(Clone)]
struct Senders {
    store: Sender<StoreRequest>,
    region_jobs: Sender<RegionJob>,
    log_gc: Sender<RegionJob>,
    ended: Sender<()>,
}

impl<E: SnapshotEngine> Running<E> {
    pub fn start(
        store_id: u64,
        options: StoreOptions,
        engines: Engines<E>,
        snapshots: SnapshotManager<E::Files>,
        dependencies: Dependencies,
    ) -> Result<Self, StartError> {
        let metrics = Arc::new(StoreMetrics::default());
        let clock = Clock::new();
        let mut fsm = StoreFsm::new(store_id, snapshots.clone());
        let loaded = fsm.load(
            &options,
            &engines,
            &dependencies.system,
            &metrics,
            clock.now(),
        )?;
        let LoadedStore {
            shards,
            apply_shards,
            local_regions,
            held_logs,
        } = loaded;
        info!(dependencies.logger, "loaded regions";
            "store" => store_id, "regions" => local_regions.load().iter().count());
        let gate = Gate::new(
            store_id,
            options.clone(),
            local_regions,
            engines.kv.clone(),
            metrics.clone(),
        );
        let (inboxes, mails): (Vec<_>, _) = (0..options.raft_shards)
            .map(|_| Inbox::new(options.inbox_capacity))
            .unzip();
        let logger = dependencies.logger.clone();
        let readers = Readers::start(&engines, options.read_threads, &inboxes, &logger)?;
        let readers = Arc::new(readers);
        let front = Arc::new(GateDriver {
            gate,
            clock: clock.clone(),
            inboxes: inboxes.clone(),
            readers: readers.clone(),
            transport: dependencies.transport.clone(),
            park_time: options.park_time,
            metrics: metrics.clone(),
            logger: logger.clone(),
            needs_flush: Notify::new(),
        });
        let (store, requests) = unbounded();
        let (region_jobs_in, region_jobs) = unbounded();
        let (log_gc_in, log_gc) = unbounded();
        let (ended, shards_ended) = bounded(0);
        let senders = Senders {
            store,
            region_jobs: region_jobs_in,
            log_gc: log_gc_in,
            ended,
        };
        let works = (0..options.apply_shards).map(|_| unbounded()).collect();
        let running = Running {
            clock,
            options,
            engines,
            front,
            inboxes,
            readers,
            snapshots,
            senders: Mutex::new(Some(senders)),
            metrics,
            held_logs,
            snapshot_budget: SnapshotBudget::default(),
            logger,
            gate_stop: Mutex::default(),
            reclaim_stop: Mutex::default(),
            reclaim_thread: Mutex::default(),
            shards_ended,
            threads: Mutex::default(),
        };
        let receivers = Receivers {
            mails,
            works,
            requests,
            region_jobs,
            log_gc,
        };
        running.engines.kv.pace_flushes(true);
        let started = running.start_threads(shards, apply_shards, fsm, receivers, &dependencies);
        if let Err(error) = started {
            running.stop();
            return Err(error.into());
        }
        Ok(running)
    }

    fn start_threads(
        &self,
        shards: Vec<Shard<E>>,
        apply_shards: Vec<ApplyShard>,
        fsm: StoreFsm<E>,
        receivers: Receivers,
        dependencies: &Dependencies,
    ) -> std::io::Result<()> {
        let senders = self
            .senders
            .lock()
            .take()
            .expect("threads are started once");
        let appliers: Vec<_> = apply_shards
            .into_iter()
            .map(|shard| self.applier(shard))
            .collect();
        for (index, (shard, mails)) in shards.into_iter().zip(receivers.mails).enumerate() {
            let (log, batches) = mailbox();
            let lanes = appliers.iter().zip(&receivers.works);
            let task = ShardTask {
                index,
                shard,
                mails,
                waiting: self.inboxes[index].waiting.clone(),
                waits_for_log: self.inboxes[index].waits_for_log.clone(),
                clock: self.clock.clone(),
                tick_interval: self.options.tick_interval,
                inline_apply_bytes: self.options.inline_apply_bytes,
                log,
                apply: lanes
                    .map(|(applier, (thread, _))| lane(applier, thread))
                    .collect(),
                readers: self.readers.clone(),
                store: senders.store.clone(),
                region_jobs: senders.region_jobs.clone(),
                log_gc: senders.log_gc.clone(),
                transport: dependencies.transport.clone(),
                reports: dependencies.reports.clone(),
                metrics: self.metrics.clone(),
                _guard: self.guard(format!("raft-{index}")),
                _ended: senders.ended.clone(),
            };
            dependencies.runtime.spawn(task.run());
            self.start_log_writer(index, batches, dependencies.transport.clone())?;
        }
        for (index, (applier, (_, works))) in appliers.into_iter().zip(receivers.works).enumerate()
        {
            let thread = ApplyThread {
                index,
                applier,
                works,
                inboxes: self.inboxes.clone(),
            };
            self.spawn(format!("apply-{index}"), move || thread.run())?;
        }
        self.start_gate(&dependencies.runtime, senders.ended.clone());
        self.start_store_fsm(fsm, receivers.requests)?;
        self.start_workers(receivers.region_jobs, receivers.log_gc)?;
        self.start_reclaim()
    }

    fn start_gate(&self, runtime: &Handle, ended: Sender<()>) {
        let (stop, stopped) = oneshot::channel();
        *self.gate_stop.lock() = Some(stop);
        let (front, tick_interval) = (self.front.clone(), self.options.tick_interval);
        let guards = (self.guard("gate".to_owned()), ended);
        runtime.spawn(async move {
            let _guards = guards;
            front.run(tick_interval, stopped).await;
        });
    }

    fn applier(&self, shard: ApplyShard) -> Arc<Applier<E>> {
        Arc::new(Applier {
            shard: Mutex::new(shard),
            // The size limit for the engine batch is twice the limit for entries that are applied
            // inline, because a write takes more bytes in a batch than in an entry.
            inline_batch_bytes: self.options.inline_apply_bytes.saturating_mul(2),
            kv: self.engines.kv.clone(),
            readers: self.readers.clone(),
            metrics: self.metrics.clone(),
            logger: self.logger.clone(),
        })
    }

    /// Starts the region worker and the log GC worker. They stop after the last shard has stopped.
    fn start_workers(
        &self,
        region_jobs: Receiver<RegionJob>,
        log_gc_jobs: Receiver<RegionJob>,
    ) -> std::io::Result<()> {
        let region = RegionWorker::new(
            &self.options,
            self.engines.kv.clone(),
            self.snapshots.clone(),
            self.front.gate.local_regions().clone(),
        );
        let (inboxes, logger) = (self.inboxes.clone(), self.logger.clone());
        let metrics = self.metrics.clone();
        let pace = SnapshotPace::new(self.options.snapshot_bytes_per_second);
        self.spawn("region-worker".to_owned(), move || {
            strata_storage::lower_thread_priority();
            run_region_worker(region, pace, &region_jobs, &inboxes, &metrics, &logger);
        })?;
        let engines = self.engines.clone();
        let limits = FlushLimits {
            interval: self.options.flush_interval,
            log_bytes: self.options.flush_log_bytes,
        };
        let (inboxes, logger) = (self.inboxes.clone(), self.logger.clone());
        self.spawn("log-gc".to_owned(), move || {
            run_log_gc_worker(&engines, &log_gc_jobs, limits, &inboxes, &logger);
        })
    }

    /// Starts the store FSM's thread, which stops after the last shard has stopped.
    fn start_store_fsm(
        &self,
        mut fsm: StoreFsm<E>,
        requests: Receiver<StoreRequest>,
    ) -> std::io::Result<()> {
        let (inboxes, clock) = (self.inboxes.clone(), self.clock.clone());
        self.spawn("store".to_owned(), move || {
            strata_storage::mark_shared_thread();
            while let Ok(request) = requests.recv() {
                for response in fsm.handle(clock.now(), request) {
                    inboxes[response.shard].event(response.event);
                }
            }
        })
    }

    fn start_reclaim(&self) -> std::io::Result<()> {
        let (stop, stopped) = bounded(0);
        *self.reclaim_stop.lock() = Some(stop);
        let thread = ReclaimThread {
            kv: self.engines.kv.clone(),
            local_regions: self.front.gate.local_regions().clone(),
            inboxes: self.inboxes.clone(),
            clock: self.clock.clone(),
            interval: self.options.expiry_interval,
            small_bytes: self.options.region_split_bytes / 16,
            stop: stopped,
            metrics: self.metrics.clone(),
            logger: self.logger.clone(),
        };
        self.spawn("reclaim".to_owned(), move || thread.run())?;
        *self.reclaim_thread.lock() = self.threads.lock().pop();
        Ok(())
    }

    fn start_log_writer(
        &self,
        index: usize,
        batches: MailReceiver<LogMail>,
        transport: Arc<dyn Transport>,
    ) -> std::io::Result<()> {
        let (raft, inbox) = (self.engines.raft.clone(), self.inboxes[index].clone());
        let (metrics, logger) = (self.metrics.clone(), self.logger.clone());
        self.spawn(format!("log-{index}"), move || {
            run_log_writer(&raft, &batches, &inbox, &*transport, &metrics, &logger);
        })
    }

    fn spawn(&self, name: String, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let guard = self.guard(name.clone());
        let handle = std::thread::Builder::new().name(name).spawn(move || {
            let guard = guard;
            run();
            drop(guard);
        })?;
        self.threads.lock().push(handle);
        Ok(())
    }

    /// Returns a panic guard for the named thread or task.
    fn guard(&self, name: String) -> PanicGuard {
        PanicGuard {
            logger: self.logger.clone(),
            name,
        }
    }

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

    fn to_all_shards(&self, event: impl Fn() -> ShardEvent) {
        for inbox in &self.inboxes {
            inbox.event(event());
        }
    }
}

fn lane<E: Engine>(applier: &Arc<Applier<E>>, thread: &Sender<ApplyMail>) -> ApplyLane<E> {
    ApplyLane {
        applier: applier.clone(),
        thread: thread.clone(),
        on_thread: 0,
    }
}

impl<E: SnapshotEngine> StoreApi for Running<E> {
    fn execute(&self, request: Request, reply: ReplyFn) -> RequestToken {
        let (token, action) = (self.front.gate).admit(self.clock.now(), request, Reply::new(reply));
        self.front.execute(action);
        token
    }

    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.readers.run(class, job)
    }

    fn family_bytes(&self, cf: Cf) -> u64 {
        let (start, end) = keys::data_range(b"", b"");
        self.engines
            .kv
            .approximate_bytes(cf, &start, &end)
            .unwrap_or(0)
    }

    fn now(&self) -> Duration {
        monotonic()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.now().wall_ms
    }

    fn deliver(&self, messages: Vec<RaftMessage>) {
        let mut by_shard: Vec<Vec<RaftMessage>> = self.inboxes.iter().map(|_| vec![]).collect();
        let mut rounds = Vec::new();
        for mut message in messages {
            if let Some(round) = message.strata_read_round.take() {
                rounds.push((message.from_peer.unwrap_or_default().store_id, *round));
                continue;
            }
            by_shard[shard_of(message.region_id, self.inboxes.len())].push(message);
        }
        for (inbox, messages) in self.inboxes.iter().zip(by_shard) {
            let (count, weight) = (messages.len(), messages.iter().map(message_weight).sum());
            let mail = ShardMail::Messages(weight, messages);
            if count > 0 && inbox.offer(weight, mail).is_err() {
                self.metrics.messages_dropped_full.add(count as u64);
            }
        }
        for (from, round) in rounds {
            let actions = self.front.gate.on_round(self.clock.now(), from, round);
            actions.for_each(|action| self.front.execute(action));
        }
    }

    fn report_unreachable(&self, store_id: u64) {
        self.to_all_shards(|| ShardEvent::Unreachable { store_id });
    }

    fn report_snapshot(&self, region_id: u64, to_peer_id: u64, ok: bool) {
        send_event(
            &self.inboxes,
            region_id,
            ShardEvent::SnapshotSent {
                region_id,
                to_peer_id,
                ok,
            },
        );
    }

    fn report_snapshot_progress(&self, region_id: u64, to_peer_id: u64, held_bytes: Option<u64>) {
        send_event(
            &self.inboxes,
            region_id,
            ShardEvent::SnapshotProgress {
                region_id,
                to_peer_id,
                held_bytes,
            },
        );
    }

    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &Peer,
    ) -> Result<SnapshotGrant, SnapshotError> {
        check_offer(&self.front.gate.local_regions().load(), meta, to_peer)?;
        let received = self.snapshots.received_bytes(meta);
        self.snapshot_budget.take(meta, received, to_peer)
    }

    fn local_regions(&self) -> Arc<LocalRegions> {
        self.front.gate.local_regions().load()
    }

    fn leader_of(&self, region_id: u64) -> Option<Peer> {
        self.front.gate.local_regions().entry(region_id)?.leader()
    }

    fn region_state(&self, region_id: u64) -> Option<RegionState> {
        self.front
            .gate
            .local_regions()
            .entry(region_id)
            .map(|entry| state_of(&entry))
    }

    fn report_all_regions(&self) {
        self.to_all_shards(|| ShardEvent::ReportAll);
    }

    fn set_admitted(&self, admitted: bool) {
        self.front.gate.set_admitted(admitted);
        self.to_all_shards(|| ShardEvent::Admitted(admitted));
    }

    fn set_liveness(&self, liveness: crate::Liveness) {
        self.to_all_shards(|| ShardEvent::Liveness(Box::new(liveness.clone())));
    }

    fn wake(&self, region: strata_proto::metapb::Region) {
        send_event(&self.inboxes, region.id, ShardEvent::Wake(Box::new(region)));
    }

    fn set_shortages(&self, shortages: Shortages) {
        self.to_all_shards(|| ShardEvent::Shortages(Box::new(shortages.clone())));
    }

    fn set_snapshot_space(&self, space: SnapshotSpace) {
        self.snapshot_budget.set(space);
    }

    fn set_containment(&self, containment: crate::Containment) {
        self.to_all_shards(|| ShardEvent::Containment(containment));
    }

    fn damage(&self) -> strata_storage::Damage {
        self.engines.kv.damage()
    }

    fn set_write_rate(&self, bytes_per_second: Option<u64>) {
        self.to_all_shards(|| ShardEvent::WriteRate(bytes_per_second));
    }

    fn set_free_space(&self, above_reserve: u64) {
        self.held_logs.set_free_space(above_reserve);
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        // Compact one engine at a time, because compacting the first changes the free space.
        let compact = |engine: &E| {
            let result = engine.compact_deleted(free_bytes);
            result.inspect_err(|_| self.metrics.reclaim_failures_total.increment())
        };
        Ok(compact(&self.engines.kv)? || compact(&self.engines.raft)?)
    }

    fn pressure(&self) -> Engines<EnginePressure> {
        Engines {
            kv: self.engines.kv.pressure(),
            raft: self.engines.raft.pressure(),
        }
    }

    fn set_majority_clock(&self, majority: MajorityClock) {
        self.clock.set_majority_clock(majority);
    }

    fn read_wait(&self) -> Duration {
        self.readers.read_wait()
    }

    fn metrics(&self) -> Arc<StoreMetrics> {
        self.metrics.clone()
    }
}

fn state_of(entry: &LocalRegion) -> RegionState {
    let numbers = entry.view.numbers();
    RegionState {
        region: (*entry.region).clone(),
        leader: find_peer(&entry.region, numbers.leader),
        term: numbers.term,
        first_index: numbers.first,
        truncated_index: numbers.truncated,
        truncated_term: numbers.truncated_term,
        applied_index: numbers.applied,
        committed_index: numbers.committed,
        last_index: numbers.last,
        region_clock_ms: numbers.clock_ms,
        log_bytes: numbers.log_bytes,
        size_bytes: numbers.size_bytes,
        log_hold: entry.view.log_hold(),
    }
}
