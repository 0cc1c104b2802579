//! Connects the control plane to a simulated store, disk and network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use strata_control::membership::Records;
use strata_control::{
    Call, CallError, Caller, Clock, DataSizes, DiskUsage, Host, LogSyncs, Observation, Origin,
    Reply, StoreInput,
};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{Pulse, RawSpace, RunRecord, SplitRegionRequest, StoreAccess};
use strata_raftstore::{
    Error, KeySample, LocalRegions, LocalRegionsCell, MAX_SPLIT_KEYS, Notice, Progress,
    ReadCommand, RegionResponse, Request, RequestBody, RequestHeader, StoreEvent, StoreMetrics,
};
use strata_scheduler::OperatorOutcome;
use strata_storage::{Engines, MemEngine, ReadView, WriteBatch};

use super::Node;
use crate::cluster::Cluster;
use crate::cluster::store::SimStore;
use crate::tasks::rpc::{Callee, call};
use crate::tasks::{Port, Process};

/// The capacity of every disk.
const DISK_BYTES: u64 = 1 << 40;
/// Divisor for the write rate limit. Simulated values are so small that the production limits would
/// never delay a write.
const WRITE_RATE_DIVISOR: u64 = 4096;

/// Simulated measurements of a store's machine, which the control plane reads.
#[derive(Debug)]
pub(crate) struct Sensors {
    pub free_bytes: u64,
    /// How close the engines are to a write stall, in percent.
    pub write_pressure: u64,
    pub log_syncs: LogSyncs,
    /// Whether the apply threads start no more work.
    pub is_apply_stuck: bool,
}

impl Default for Sensors {
    fn default() -> Self {
        Sensors {
            free_bytes: DISK_BYTES,
            write_pressure: 0,
            log_syncs: LogSyncs::default(),
            is_apply_stuck: false,
        }
    }
}

pub(super) struct SimHost {
    id: u64,
    port: Port,
    regions: Arc<LocalRegionsCell>,
    metrics: Arc<StoreMetrics>,
    damage: strata_storage::Damage,
    kv: MemEngine,
    sensors: Arc<Mutex<Sensors>>,
    traffic: Arc<AtomicU64>,
}

impl SimHost {
    pub(super) fn new(id: u64, store: &SimStore, port: Port, traffic: Arc<AtomicU64>) -> Self {
        let core = store.core.as_ref().expect("the store has started");
        SimHost {
            id,
            port,
            regions: core.local_regions().clone(),
            metrics: core.metrics().clone(),
            damage: strata_storage::Engine::damage(&store.engines.kv),
            sensors: store.sensors.clone(),
            traffic,
            kv: store.engines.kv.clone(),
        }
    }
}

/// Sends a call to a store's control plane.
pub(crate) async fn send_call(
    port: &Port,
    callee: Callee,
    (request, origin): (Call, Origin),
    timeout: Duration,
) -> Result<Reply, CallError> {
    let handler = move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let time = node.port.time_until(deadline);
            node.control.serve(request, origin, time).await
        })
    };
    let result = call(port, callee, timeout, handler).await;
    result.map_err(|lost| CallError::Unreachable(format!("{lost:?}")))?
}

impl Clock for SimHost {
    fn now(&self) -> Duration {
        self.port.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.port.sleep_until(at))
    }
}

impl Caller for SimHost {
    fn call(
        &self,
        store_id: u64,
        call: Call,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Reply, CallError>> {
        let callee = match call.is_query() {
            true => Callee::Unproven(store_id),
            false => Callee::Store(store_id),
        };
        let call = (call, Origin::Forwarded);
        Box::pin(send_call(&self.port, callee, call, timeout))
    }
}

impl Host for SimHost {
    fn machine_wall_ms(&self) -> u64 {
        self.port.clocks().machine_wall_ms
    }

    fn clock_adjustment_us(&self) -> i64 {
        self.port.clocks().slewed_us
    }

    fn wall_ms(&self) -> u64 {
        self.port.clocks().wall_ms
    }

    /// Spawns a task. When the task ends, checks the region directory for gaps. This covers every
    /// directory update, because the scheduler's leader replicates each one in a spawned task.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let (id, port) = (self.id, self.port.clone());
        self.port.spawn(Box::pin(async move {
            task.await;
            port.submit(move |cluster| cluster.check_holes(id));
        }));
    }

    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async { strata_storage::may_block(job) })
    }

    fn observe(&self, observation: Observation<'_>) {
        match observation {
            Observation::OperatorEnded(ended) if ended.outcome == OperatorOutcome::Finished => {
                self.port.submit(|cluster| cluster.counters.operators += 1);
            }
            Observation::Timestamp(ts) => self.port.submit(move |cluster| cluster.on_timestamp(ts)),
            Observation::SafePoints(state) => {
                let (txn, gc) = (state.txn_safe_point, state.gc_safe_point);
                (self.port).submit(move |cluster| cluster.on_safe_points(txn, gc));
            }
            _ => {}
        }
    }

    fn local_regions(&self) -> Arc<LocalRegions> {
        self.regions.load()
    }

    fn execute(&self, request: Request) -> BoxFuture<'_, Result<RegionResponse, Error>> {
        let (id, (reply, result)) = (self.id, oneshot::channel());
        self.port.submit(move |cluster| {
            if let RequestBody::TransferLeader { to_store_id } = request.body {
                cluster.check_evacuation(id, to_store_id);
            }
            let reply = Box::new(move |result| drop(reply.send(result)));
            cluster.execute_locally(id, request, reply);
        });
        Box::pin(async {
            let dropped = |_| Err(Error::Stopping("the request was dropped".to_owned()));
            result.await.unwrap_or_else(dropped)
        })
    }

    fn send(&self, input: StoreInput) {
        let id = self.id;
        (self.port).submit(move |cluster| cluster.on_store_input(id, input));
    }

    fn progress(&self) -> Progress {
        self.metrics.progress.worst()
    }

    fn take_key_samples(&self) -> Vec<KeySample> {
        self.metrics.key_samples.take()
    }

    /// Always returns 0. The size of the raw data matters only if it is large, because a
    /// transaction then cannot set the API v1 mode. Simulated stores never hold that much raw data.
    fn raw_v1_bytes(&self) -> u64 {
        0
    }

    fn data(&self) -> &dyn DataSizes {
        &self.kv
    }

    fn disk_usage(&self) -> DiskUsage {
        DiskUsage {
            bytes: DISK_BYTES,
            free_bytes: self.sensors.lock().free_bytes,
            used_bytes: 0,
        }
    }

    fn measure_free_space(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { Some(self.sensors.lock().free_bytes) })
    }

    /// Does nothing, because in-memory engines free deleted values immediately.
    fn compact_deleted(&self, _: u64) -> bool {
        true
    }

    fn measure_write_pressure(&self) -> BoxFuture<'_, u64> {
        Box::pin(async { self.sensors.lock().write_pressure })
    }

    fn damage(&self) -> Option<String> {
        self.damage.get()
    }

    /// Reports that the node requires TLS, and that its user name is `store-` followed by the store
    /// ID.
    fn access_state(&self) -> StoreAccess {
        StoreAccess {
            user: format!("store-{}", self.id),
            requires_tls: true,
            ..StoreAccess::default()
        }
    }

    fn log_syncs(&self) -> LogSyncs {
        self.sensors.lock().log_syncs
    }

    fn probe_disk(&self) -> BoxFuture<'_, ()> {
        let id = self.id;
        let time = (self.port).ask(move |cluster| cluster.draw_time(cluster.store(id).disk.sync));
        Box::pin(async { self.sleep(time.await).await })
    }

    fn probe_read(&self) -> BoxFuture<'_, ()> {
        let id = self.id;
        let time = (self.port).ask(move |cluster| cluster.draw_time(cluster.store(id).disk.read));
        Box::pin(async { self.sleep(time.await).await })
    }

    fn traffic_bytes(&self) -> u64 {
        self.traffic.load(Ordering::Relaxed)
    }

    fn send_pulse(&self, store_id: u64, pulse: Pulse) {
        let id = self.id;
        (self.port).submit(move |cluster| cluster.send_pulse(id, store_id, pulse));
    }

    fn split_at(
        &self,
        store_id: u64,
        request: SplitRegionRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        let handler = move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
            let header = RequestHeader {
                region_id: request.region_id,
                deadline,
                ..RequestHeader::default()
            };
            let keys = request.split_keys;
            Box::pin(async move { node.control.split(header, keys, MAX_SPLIT_KEYS).await })
        };
        Box::pin(async move {
            match call(&self.port, Callee::Store(store_id), timeout, handler).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(error)) => Err(CallError::Unavailable(error.to_string())),
                Err(lost) => Err(CallError::Unreachable(format!("{lost:?}"))),
            }
        })
    }

    fn has_raw_key(
        &self,
        store_id: u64,
        region: Region,
        (start, end): (Bytes, Bytes),
        timeout: Duration,
    ) -> BoxFuture<'_, Option<bool>> {
        let handler = move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
            let header = RequestHeader {
                region_id: region.id,
                epoch: region.region_epoch,
                deadline,
                ..RequestHeader::default()
            };
            let body = RequestBody::Read(ReadCommand::Scan {
                space: RawSpace::RawV1,
                start,
                end,
                limit: 1,
                key_only: true,
                reverse: false,
                bytes_max: None,
                with_ttls: false,
                within: None,
            });
            Box::pin(async move {
                match node.control.host().execute(Request { header, body }).await {
                    Ok(RegionResponse::Pairs(pairs)) => Some(!pairs.is_empty()),
                    _ => None,
                }
            })
        };
        let response = call(&self.port, Callee::Store(store_id), timeout, handler);
        Box::pin(async { response.await.ok()? })
    }

    fn is_serving(&self, store_id: u64, timeout: Duration) -> BoxFuture<'_, bool> {
        let handler = |node: Arc<Node>, _| -> BoxFuture<'static, _> {
            Box::pin(async move { node.control.unready_reason().is_none() })
        };
        let response = call(&self.port, Callee::Store(store_id), timeout, handler);
        Box::pin(async { response.await.unwrap_or(false) })
    }

    fn verify_store(&self, store_id: u64) -> BoxFuture<'_, Result<Option<String>, CallError>> {
        Box::pin(super::rebuild::verify(&self.port, store_id))
    }

    fn probe(&self, address: String, _: Duration) -> BoxFuture<'_, Result<u64, CallError>> {
        Box::pin(self.port.ask(move |cluster| {
            let found = cluster.control.joining.get(&address).copied();
            found.ok_or_else(|| CallError::Invalid("connection refused".to_owned()))
        }))
    }
}

impl Cluster {
    fn on_store_input(&mut self, id: u64, input: StoreInput) {
        let notice = match input {
            // In a run without scheduling, the scheduler is paused, but it may send steps before
            // the pause takes effect. Drop those steps, because they would conflict with the random
            // membership changes. Keep the steps of requested merges.
            StoreInput::Step(step)
                if self.options.scheduling.is_none()
                    && !matches!(step.body, strata_raftstore::RequestBody::Merge(_)) =>
            {
                return;
            }
            StoreInput::Step(request) => {
                let Request { header, body } = *request;
                self.check_step(header.region_id, header.epoch.unwrap_or_default(), &body);
                return self.call_and_forget(id, header.region_id, header.epoch, body);
            }
            StoreInput::Message(message) => return self.inject(id, *message),
            StoreInput::SnapshotSpace(space) => {
                let core = self.store(id).core.as_ref().expect("the store is live");
                return core.set_snapshot_space(space);
            }
            StoreInput::FreeSpace(bytes) => {
                let core = self.store(id).core.as_ref().expect("the store is live");
                return core.held_logs().set_free_space(bytes);
            }
            StoreInput::Notice(Notice::WriteRate(rate)) => {
                Notice::WriteRate(rate.map(|rate| rate / WRITE_RATE_DIVISOR))
            }
            StoreInput::Notice(Notice::Admitted(true)) => {
                self.store_mut(id).was_admitted = true;
                Notice::Admitted(true)
            }
            StoreInput::Notice(notice) => notice,
            StoreInput::MajorityClock(offset) => return self.store_mut(id).majority_clock = offset,
        };
        self.enqueue(id, StoreEvent::Notice(notice));
    }
}

/// Gives the control plane access to a store's engines. If a write fails, the simulator ends the
/// store's process at once. The process would end anyway, because the store's next write would also
/// fail.
pub(super) struct SimRecords {
    pub engines: Engines<MemEngine>,
    pub port: Port,
}

impl SimRecords {
    fn checked(&self, result: Result<(), String>) -> Result<(), String> {
        if let (Err(reason), Process::Store { id, generation }) =
            (result.clone(), self.port.process)
        {
            self.port.submit(move |cluster| {
                if cluster.is_live(id, generation) {
                    cluster.store_failed(id, reason);
                }
            });
        }
        result
    }
}

impl Records for SimRecords {
    fn view(&self) -> &dyn ReadView {
        self.engines.view()
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), String> {
        self.checked(self.engines.write(batch))
    }

    fn upgrade_format(&self) -> Result<(), String> {
        self.engines.upgrade_format()
    }

    fn read_runs(&self) -> Result<RunRecord, String> {
        self.engines.read_runs()
    }

    fn write_runs(&self, runs: &RunRecord) -> Result<(), String> {
        self.checked(self.engines.write_runs(runs))
    }

    fn mark_admitted(&self) -> Result<(), String> {
        self.checked(self.engines.mark_admitted())
    }
}
