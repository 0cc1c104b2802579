//! Connects the control plane to this node's store, disk, connections and metrics.

mod calls;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use slog::{Logger, info, warn};
use strata_control::old_words::PROBE_CONNECTED;
use strata_control::{
    Call, CallError, Caller, Clock, DataSizes, DiskUsage, Host, LogSyncs, Observation, Reply,
    StoreInput,
};
use strata_net::dial;
use strata_proto::healthpb::HealthCheckRequest;
use strata_proto::healthpb::health_check_response::ServingStatus;
use strata_proto::healthpb::health_client::HealthClient;
use strata_proto::kvrpcpb::{Context, RawScanRequest};
use strata_proto::metapb::Region;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::stratapb::{Pulse, SplitRegionRequest, StoreAccess};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_raftstore::{
    Error, KeySample, LocalRegions, Notice, Progress, RegionResponse, Request, StoreHandle,
};
use strata_storage::Cf;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout, timeout_at};
use tonic::transport::Channel;

use crate::connections::Connections;
use crate::disk::DiskSpace;
use crate::load::Load;
use crate::metrics::ServerMetrics;
use crate::network::Network;
use crate::rpc::forwarding::{call_error, forwarding};
use crate::rpc::store_call;
use crate::security::Callers;
use crate::transport::RaftTransport;
use crate::wall_clock::{clock_adjustment_us, wall_clock_ms};

/// The [`Host`] of a real node.
pub struct NodeHost {
    pub(crate) store: StoreHandle,
    pub(crate) kv: Box<dyn DataSizes>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) transport: Arc<RaftTransport>,
    /// The space on the disks of the data directory.
    pub disk: DiskSpace,
    pub(crate) metrics: Arc<ServerMetrics>,
    pub(crate) callers: Arc<Callers>,
    /// The sampled keys of recent requests.
    pub load: Arc<Load>,
    /// Allows only one compaction of deleted values at a time. The compacting thread holds the
    /// single permit.
    pub(crate) compaction: Arc<Semaphore>,
    pub(crate) logger: Logger,
}

impl NodeHost {
    /// Creates the host of a running store, whose data engine is `kv`.
    pub fn new(
        network: &Network,
        store: StoreHandle,
        kv: Box<dyn DataSizes>,
        disk: DiskSpace,
    ) -> Self {
        NodeHost {
            kv,
            store,
            connections: network.connections.clone(),
            transport: network.raft.clone(),
            disk,
            metrics: network.metrics.clone(),
            callers: network.callers.clone(),
            load: Arc::default(),
            compaction: Arc::new(Semaphore::new(1)),
            logger: network.logger.clone(),
        }
    }

    fn channel(&self, store_id: u64) -> Result<Channel, CallError> {
        self.connections
            .channel(store_id)
            .ok_or_else(|| CallError::Unreachable(format!("store {store_id} is not connected")))
    }
}

impl Clock for NodeHost {
    fn now(&self) -> Duration {
        self.store.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(sleep(self.time_until(at)))
    }
}

impl Caller for NodeHost {
    fn call(
        &self,
        store_id: u64,
        call: Call,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Reply, CallError>> {
        Box::pin(async move {
            let channel = match self.connections.channel_for_queries(store_id) {
                Some(channel) if call.is_query() => channel,
                _ => self.channel(store_id)?,
            };
            calls::send(channel, call, timeout).await
        })
    }
}

impl Host for NodeHost {
    fn machine_wall_ms(&self) -> u64 {
        wall_clock_ms()
    }

    fn clock_adjustment_us(&self) -> i64 {
        clock_adjustment_us()
    }

    fn wall_ms(&self) -> u64 {
        self.store.wall_ms()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async { drop(spawn_blocking(job).await) })
    }

    fn observe(&self, observation: Observation<'_>) {
        let metrics = &self.metrics;
        match observation {
            Observation::KeySamples(samples) => self.load.add(samples),
            Observation::LogSyncLatency(time) => metrics.log_sync_seconds.set(time.as_secs_f64()),
            Observation::WallClock {
                ahead_ms,
                has_jumped,
            } => {
                metrics.wall_clock_ahead.set(ahead_ms as f64 / 1000.0);
                metrics.wall_clock_steps.inc_by(has_jumped.into());
            }
            Observation::AccessChanged => metrics.access_changes.inc(),
            Observation::OperatorEnded(_)
            | Observation::Timestamp(_)
            | Observation::SafePoints(_) => {}
        }
    }

    fn local_regions(&self) -> Arc<LocalRegions> {
        self.store.local_regions()
    }

    fn execute(&self, request: Request) -> BoxFuture<'_, Result<RegionResponse, Error>> {
        Box::pin(store_call::call(&self.store, request))
    }

    fn send(&self, input: StoreInput) {
        let store = &self.store;
        match input {
            StoreInput::Step(request) => store.execute(*request, Box::new(drop)).detach(),
            StoreInput::Message(message) => store.deliver(vec![*message]),
            StoreInput::Notice(notice) => {
                if let Notice::WriteRate(rate) = notice {
                    self.metrics.write_rate_limit.set(rate.unwrap_or(0) as f64);
                }
                store.notify(notice);
            }
            StoreInput::SnapshotSpace(space) => store.set_snapshot_space(space),
            StoreInput::FreeSpace(bytes) => store.set_free_space(bytes),
            StoreInput::MajorityClock(offset) => store.set_majority_clock(offset),
        }
    }

    fn progress(&self) -> Progress {
        Progress {
            read_wait: self.store.read_wait(),
            ..self.store.metrics().progress.worst()
        }
    }

    fn take_key_samples(&self) -> Vec<KeySample> {
        self.store.metrics().key_samples.take()
    }

    fn raw_v1_bytes(&self) -> u64 {
        self.store.family_bytes(Cf::Raw)
    }

    fn data(&self) -> &dyn DataSizes {
        &*self.kv
    }

    fn disk_usage(&self) -> DiskUsage {
        self.disk.usage()
    }

    fn measure_free_space(&self) -> BoxFuture<'_, Option<u64>> {
        let disk = self.disk.clone();
        Box::pin(async { spawn_blocking(move || disk.available()).await.ok()? })
    }

    /// The node does not wait for the compaction thread at shutdown. This is safe, because RocksDB
    /// recovers from an interrupted compaction in the same way as from a crash.
    fn compact_deleted(&self, free_bytes: u64) -> bool {
        let Ok(permit) = self.compaction.clone().try_acquire_owned() else {
            return false;
        };
        let (store, logger) = (self.store.clone(), self.logger.clone());
        let compact = move || {
            match store.compact_deleted(free_bytes) {
                Ok(true) => info!(logger, "compacted SST files with deleted values"),
                Ok(false) => {}
                // Only log a warning. If the error is fatal, the next write terminates the process.
                Err(error) => warn!(logger, "failed to compact deleted values"; "reason" => %error),
            }
            drop(permit);
        };
        let thread = std::thread::Builder::new().name("compact-deleted".to_owned());
        if let Err(error) = thread.spawn(compact) {
            warn!(self.logger, "cannot start a thread to compact deleted values"; "reason" => %error);
        }
        true
    }

    fn measure_write_pressure(&self) -> BoxFuture<'_, u64> {
        let store = self.store.clone();
        Box::pin(async {
            // Reading the pressure takes the RocksDB mutex, so it may block.
            let engines = spawn_blocking(move || store.pressure()).await;
            engines.map_or(0, |engines| engines.kv.percent.max(engines.raft.percent))
        })
    }

    fn damage(&self) -> Option<String> {
        self.store.damage().get()
    }

    fn access_state(&self) -> StoreAccess {
        self.callers.state()
    }

    fn log_syncs(&self) -> LogSyncs {
        let metrics = self.store.metrics();
        let (count, total) = metrics.write_stages.log_syncs();
        LogSyncs {
            count,
            total,
            pending_since: metrics.log_syncs_in_progress.oldest(),
        }
    }

    fn probe_disk(&self) -> BoxFuture<'_, ()> {
        let disk = self.disk.clone();
        self.run_blocking(Box::new(move || drop(disk.probe())))
    }

    fn probe_read(&self) -> BoxFuture<'_, ()> {
        let disk = self.disk.clone();
        self.run_blocking(Box::new(move || _ = disk.probe_read()))
    }

    fn traffic_bytes(&self) -> u64 {
        strata_net::traffic_bytes()
    }

    fn send_pulse(&self, store_id: u64, pulse: Pulse) {
        self.transport.send_pulse(store_id, pulse);
    }

    fn split_at(
        &self,
        store_id: u64,
        request: SplitRegionRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            let mut client = StrataClient::new(self.channel(store_id)?);
            let response = client.split_region(forwarding(request, timeout)).await;
            response.map(drop).map_err(call_error)
        })
    }

    fn has_raw_key(
        &self,
        store_id: u64,
        region: Region,
        (start, end): (Bytes, Bytes),
        timeout: Duration,
    ) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move {
            let mut request = tonic::Request::new(RawScanRequest {
                context: Some(Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    ..Context::default()
                }),
                start_key: start,
                end_key: end,
                limit: 1,
                key_only: true,
                ..RawScanRequest::default()
            });
            request.set_timeout(timeout);
            let mut client = TikvClient::new(self.channel(store_id).ok()?);
            let scan = client.raw_scan(request).await.ok()?.into_inner();
            let is_served =
                scan.region_error.is_none() && scan.kvs.iter().all(|pair| pair.error.is_none());
            is_served.then_some(!scan.kvs.is_empty())
        })
    }

    fn is_serving(&self, store_id: u64, time: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Ok(mut client) = self.channel(store_id).map(HealthClient::new) else {
                return false;
            };
            let checked = timeout(time, client.check(HealthCheckRequest::default())).await;
            matches!(checked, Ok(Ok(response)) if response.get_ref().status() == ServingStatus::Serving)
        })
    }

    fn verify_store(&self, store_id: u64) -> BoxFuture<'_, Result<Option<String>, CallError>> {
        Box::pin(async move { calls::verify(self.channel(store_id)?, store_id).await })
    }

    fn probe(&self, address: String, time: Duration) -> BoxFuture<'_, Result<u64, CallError>> {
        Box::pin(async move {
            let deadline = tokio::time::Instant::now() + time;
            let socket = timeout_at(deadline, dial(&address, time, None)).await;
            let socket = socket.map_err(|_| CallError::NotFound("no response".to_owned()))?;
            let mut socket = socket.map_err(|error| match error.kind() {
                std::io::ErrorKind::ConnectionRefused => CallError::Invalid(error.to_string()),
                _ => CallError::NotFound(error.to_string()),
            })?;
            let found = match timeout_at(deadline, socket.read_u64()).await {
                Ok(found) => found.map_err(|error| format!("{PROBE_CONNECTED}, but then: {error}")),
                Err(_) => Err(format!("{PROBE_CONNECTED}, but sends no response")),
            };
            found.map_err(CallError::Invalid)
        })
    }
}
