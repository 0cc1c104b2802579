//! The simulated node that hosts a store's [`TxnService`] while the store's process runs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::Rng;
use strata_proto::kvrpcpb::Action;
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::{CoordinateResponse, Version1Use, coordinate_request};
use strata_raftstore::{
    KNOWN_LEVEL, LocalRegions, ReadClass, ReadJob, RegionResponse, Reply, ReplyFn, SYSTEM_REGION_ID,
};
use strata_storage::{Cf, Direction, EngineError, ReadView, Visitor};
use strata_txn::{Call, GcOptions, Host, Refusal, Request, Response, TxnOptions, TxnService};

use super::executor::{Port, Process};
use super::rpc::{Callee, Handler, call};
use super::system::{self, SystemTerm};
use super::waits::LockRequests;
use crate::cluster::guard::guarded;
use crate::cluster::{Cluster, ProcessEvent};

/// Fraction of engine snapshots that pretend to have no cached data, which forces commands onto a
/// reader thread.
const COLD_SNAPSHOTS: f64 = 0.25;

/// The transaction service of a running store, and related state.
pub(super) struct Node {
    pub host: Arc<SimHost>,
    pub service: TxnService,
    /// The state of the last term in which this store led region 1.
    pub system: Mutex<Option<Arc<SystemTerm>>>,
    pub lock_requests: LockRequests,
}

pub(super) struct SimHost {
    pub port: Port,
    store: u64,
    view: Mutex<View>,
}

/// Store state that a task can read without waiting. It is refreshed before every poll.
struct View {
    local_regions: Arc<LocalRegions>,
    v1: Version1Use,
    wall_ms: u64,
}

impl SimHost {
    pub(super) fn wall_ms(&self) -> u64 {
        self.view.lock().wall_ms
    }

    /// Returns the term of this store's peer of region 1, or 0 if there is no such peer.
    pub(super) fn system_term(&self) -> u64 {
        let view = self.view.lock();
        let entry = view.local_regions.get(SYSTEM_REGION_ID);
        entry.map_or(0, |entry| entry.view.term())
    }

    fn time_until(&self, deadline: Duration) -> Duration {
        deadline.saturating_sub(self.port.now())
    }
}

/// Returns the handler for a transactional command. Its error is the refusal that the server would
/// send as a region error.
pub(super) fn serve(form: Call, request: Request) -> impl Handler<Result<Response, Refusal>> {
    move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let watched = node.watch(&request);
            let checked = match &request {
                Request::CheckTxnStatus(check) => Some((check.lock_ts, check.primary_key.clone())),
                _ => None,
            };
            let refused = match node.service.execute_as(form, request, deadline).await {
                Ok(response) => {
                    node.check_waits(watched, &response);
                    // Check this rollback here: it writes no record, so the checks of stored
                    // records would miss it.
                    if let (Some((start_ts, key)), Response::CheckTxnStatus(status)) =
                        (checked, &response)
                        && status.action() == Action::TtlExpirePessimisticRollback
                    {
                        let port = &node.host.port;
                        port.submit(move |cluster| cluster.check_not_live(start_ts, &key, true));
                    }
                    return Ok(response);
                }
                Err(refused) => refused,
            };
            match refused.refusal.clone() {
                Refusal::Abort(text) => Ok(refused.into_response(|_| Err(text))),
                other => Err(other),
            }
        })
    }
}

impl Host for SimHost {
    fn store_id(&self) -> u64 {
        self.store
    }

    fn now(&self) -> Duration {
        self.port.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.port.sleep_until(at))
    }

    fn execute(&self, request: strata_raftstore::Request, reply: ReplyFn) {
        let store = self.store;
        self.port.submit(move |cluster| {
            let stall = cluster.draw_stall(store, &request);
            let execute =
                move |cluster: &mut Cluster| cluster.execute_for_node(store, request, reply);
            match stall {
                Some(stall) => cluster.schedule(store, stall, ProcessEvent::Job(Box::new(execute))),
                None => execute(cluster),
            }
        });
    }

    fn run_read(&self, _: ReadClass, job: ReadJob) -> Result<(), strata_raftstore::Error> {
        let store = self.store;
        let read = move |cluster: &mut Cluster| {
            if let Err(reason) = guarded(job) {
                cluster.store_failed(store, reason);
            }
        };
        self.port.submit(move |cluster| {
            let delay = cluster.draw_time(cluster.store(store).disk.read);
            cluster.schedule(store, delay, ProcessEvent::Job(Box::new(read)));
        });
        Ok(())
    }

    /// Does nothing, because transactional runs do not split by load.
    fn sample_keys(&self, _: &Region, _: &[Bytes], _: bool) {}

    fn led_regions(&self) -> Vec<(Region, u64)> {
        let view = self.view.lock();
        let led = view.local_regions.iter().filter(|entry| entry.leads());
        led.filter(|entry| entry.region.id != SYSTEM_REGION_ID)
            .map(|entry| ((*entry.region).clone(), entry.view.term()))
            .collect()
    }

    fn cluster_level(&self) -> u64 {
        KNOWN_LEVEL
    }

    fn outdated_store(&self, _: Duration) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async { None })
    }

    fn v1_use(&self) -> Version1Use {
        self.view.lock().v1
    }

    fn raw_v1_bytes(&self) -> u64 {
        0
    }

    fn request_transactional_v1(&self) {
        let store = self.store;
        self.port.submit(move |cluster| {
            cluster.splits_of(store).requested_v1 = Version1Use::Transactional;
        });
    }

    fn coordinate(
        &self,
        request: coordinate_request::Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>> {
        let timeout = self.time_until(deadline);
        Box::pin(system::coordinate(&self.port, request, timeout))
    }

    fn locate(&self, boundary: Bytes, deadline: Duration) -> BoxFuture<'_, Option<(Region, Peer)>> {
        let position = strata_client::txn::backend::Position::At(boundary);
        let timeout = self.time_until(deadline);
        Box::pin(system::locate(&self.port, position, timeout))
    }

    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>> {
        let (callee, timeout) = (Callee::Store(store_id), self.time_until(deadline));
        Box::pin(async move {
            let result = call(&self.port, callee, timeout, serve(Call::Unary, request)).await;
            result.ok()?.ok()
        })
    }
}

/// A snapshot for which every cached read misses.
struct Cold(Arc<dyn ReadView + Send + Sync>);

impl ReadView for Cold {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(cf, key)
    }

    fn get_cached(&self, _: Cf, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(EngineError::NotCached)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.0.scan(cf, start, end, direction, visit)
    }

    fn scan_cached(
        &self,
        _: Cf,
        _: &[u8],
        _: Option<&[u8]>,
        _: Direction,
        _: Visitor<'_>,
    ) -> Result<(), EngineError> {
        Err(EngineError::NotCached)
    }
}

impl Cluster {
    /// Starts the transaction service of a store that has just started, if the run is
    /// transactional.
    pub(crate) fn start_node(&mut self, id: u64) {
        let (Some(txn), Some(view)) = (&self.txn, self.view_of(id)) else {
            return;
        };
        let store = self.store(id);
        let process = Process::Store {
            id,
            generation: store.generation,
        };
        let host = Arc::new(SimHost {
            port: txn.executor.port(process),
            store: id,
            view: Mutex::new(view),
        });
        let options = TxnOptions {
            max_key_bytes: store.options.max_key_bytes,
            max_entry_bytes: store.options.max_entry_bytes,
            max_response_bytes: store.options.max_response_bytes,
            gc: self.gc_options(),
        };
        let node = Arc::new(Node {
            service: TxnService::new(host.clone(), options),
            host,
            system: Mutex::default(),
            lock_requests: LockRequests::default(),
        });
        self.txn_mut().nodes.insert(id, node.clone());
        let collect = async move { node.service.collect_garbage().await };
        self.spawn(process, Box::pin(collect));
    }

    /// Drops a store's service with all its tasks, and with the snapshots and latches that they
    /// hold.
    pub(crate) fn end_node(&mut self, id: u64) {
        let Some(txn) = &mut self.txn else { return };
        if let Some(node) = txn.nodes.remove(&id) {
            txn.executor.end(node.host.port.process);
            let metrics = node.service.metrics();
            txn.journal.lock().counters.add_metrics(metrics);
        }
    }

    pub(super) fn gc_options(&self) -> GcOptions {
        let life_time = Duration::from_millis(self.txn().settings.life_time_ms);
        GcOptions { life_time }
    }

    fn view_of(&self, id: u64) -> Option<View> {
        let store = self.store(id);
        Some(View {
            local_regions: store.core.as_ref()?.local_regions().load(),
            v1: self.version1_use(id),
            wall_ms: store.clock.now(self.now()).wall_ms,
        })
    }

    /// Refreshes a node's view before one of its tasks is polled, and returns the store's monotonic
    /// time.
    pub(super) fn refresh_node(&mut self, id: u64) -> Duration {
        let view = self.view_of(id).expect("only running stores have tasks");
        let furthest = &mut self.txn_mut().furthest_wall_ms;
        *furthest = view.wall_ms.max(*furthest);
        *self.txn().nodes[&id].host.view.lock() = view;
        self.store(id).clock.monotonic(self.now())
    }

    fn execute_for_node(&mut self, id: u64, request: strata_raftstore::Request, reply: ReplyFn) {
        let is_cold = self.rng.random_bool(COLD_SNAPSHOTS);
        let reply = Reply::new(move |mut result| {
            if let (true, Ok(RegionResponse::Snapshot(snapshot))) = (is_cold, &mut result) {
                snapshot.view = Arc::new(Cold(snapshot.view.clone()));
            }
            reply(result);
        });
        let (mut effects, region_id) = (Vec::new(), request.header.region_id);
        let admitted = self.step_core(id, |core, now| {
            core.admit(now, request, reply, &mut effects).detach();
        });
        if admitted.is_none() {
            return;
        }
        let (now, count) = (self.now(), effects.len() as u64);
        self.trace.note(now, "execute", [id, region_id, count, 0]);
        self.execute_effects(id, effects);
        // If the request had no effects, it was queued in its shard's inbox, so schedule a step to
        // handle it.
        if count == 0 {
            self.schedule_step(id);
        }
    }
}
