//! Loads a store's regions, and starts its tasks and threads with the channels between them.

use std::sync::Arc;

use crossbeam::channel::{Receiver, Sender, bounded, unbounded};
use parking_lot::Mutex;
use slog::info;
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use strata_storage::{Engine, Engines};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::Running;
use crate::apply::ApplyShard;
use crate::message::job::RegionJob;
use crate::message::store::StoreRequest;
use crate::options::StoreOptions;
use crate::runtime::applier::{Applier, ApplyMail, ApplyThread};
use crate::runtime::clock::Clock;
use crate::runtime::gate_task::GateDriver;
use crate::runtime::inbox::{Inbox, ShardMail};
use crate::runtime::log_gc::{FlushLimits, run_log_gc_worker};
use crate::runtime::log_writer::{LogMail, run_log_writer};
use crate::runtime::mailbox::{MailReceiver, mailbox};
use crate::runtime::readers::Readers;
use crate::runtime::reclaim::ReclaimThread;
use crate::runtime::region_jobs::{SnapshotPace, run_region_worker};
use crate::runtime::shard_task::{ApplyLane, ShardTask};
use crate::runtime::threads::PanicGuard;
use crate::runtime::{Dependencies, StartError, Transport};
use crate::shard::Shard;
use crate::space::SnapshotBudget;
use crate::store::{LoadedStore, StoreFsm};
use crate::worker::region::RegionWorker;

impl<E: SnapshotEngine> Running<E> {
    pub fn start(
        store_id: u64,
        options: StoreOptions,
        engines: Engines<E>,
        snapshots: SnapshotManager<E::Files>,
        dependencies: Dependencies,
    ) -> Result<Self, StartError> {
        let (clock, system) = (Clock::new(), &dependencies.system);
        let LoadedStore {
            fsm,
            shards,
            apply_shards,
            gate,
            metrics,
            held_logs,
        } = StoreFsm::load(
            store_id,
            &options,
            &engines,
            system,
            snapshots.clone(),
            clock.now(),
        )?;
        info!(dependencies.logger, "loaded regions";
            "store" => store_id, "regions" => gate.local_regions().load().iter().count());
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
        let (ended, shards_ended) = bounded(0);
        let running = Running {
            clock,
            options,
            engines,
            front,
            inboxes,
            readers,
            snapshots,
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
        running.engines.kv.pace_flushes(true);
        let started = running.start_threads(shards, apply_shards, fsm, mails, ended, &dependencies);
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
        mails: Vec<MailReceiver<ShardMail>>,
        ended: Sender<()>,
        dependencies: &Dependencies,
    ) -> std::io::Result<()> {
        let appliers: Vec<_> = apply_shards
            .into_iter()
            .map(|shard| self.applier(shard))
            .collect();
        let works: Vec<_> = appliers.iter().map(|_| unbounded::<ApplyMail>()).collect();
        let (store, requests) = unbounded();
        let (region_jobs_in, region_jobs) = unbounded();
        let (log_gc_in, log_gc) = unbounded();
        for (index, (shard, mails)) in shards.into_iter().zip(mails).enumerate() {
            let (log, batches) = mailbox();
            let lanes = appliers.iter().zip(&works);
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
                store: store.clone(),
                region_jobs: region_jobs_in.clone(),
                log_gc: log_gc_in.clone(),
                transport: dependencies.transport.clone(),
                reports: dependencies.reports.clone(),
                metrics: self.metrics.clone(),
                _guard: self.guard(format!("raft-{index}")),
                _ended: ended.clone(),
            };
            dependencies.runtime.spawn(task.run());
            self.start_log_writer(index, batches, dependencies.transport.clone())?;
        }
        for (index, (applier, (_, works))) in appliers.into_iter().zip(works).enumerate() {
            let thread = ApplyThread {
                index,
                applier,
                works,
                inboxes: self.inboxes.clone(),
            };
            self.spawn(format!("apply-{index}"), move || thread.run())?;
        }
        self.start_gate(&dependencies.runtime, ended);
        self.start_store_fsm(fsm, requests)?;
        self.start_workers(region_jobs, log_gc)?;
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
}

fn lane<E: Engine>(applier: &Arc<Applier<E>>, thread: &Sender<ApplyMail>) -> ApplyLane<E> {
    ApplyLane {
        applier: applier.clone(),
        thread: thread.clone(),
        on_thread: 0,
    }
}
