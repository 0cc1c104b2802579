//! The simulated node that hosts a store's [`TxnService`] while the store's process runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_control::Control;
use strata_keys::Space;
use strata_proto::kvrpcpb::Action;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{CoordinateResponse, coordinate_request};
use strata_raftstore::{ReadClass, ReadJob, RegionResponse, ReplyFn};
use strata_storage::{Cf, Direction, EngineError, ReadView, Visitor};
use strata_txn::{Call, ClusterView, Host, Refusal, Request, Response, TxnOptions, TxnService};

use super::waits::LockRequests;
use super::{grants, neighbor, system};
use crate::cluster::guard::guarded;
use crate::cluster::tap::{Tap, Tapped};
use crate::cluster::{Cluster, ProcessEvent};
use crate::tasks::rpc::{Callee, Endpoint, Handler, call};
use crate::tasks::{Port, Process};

/// Fraction of engine snapshots that pretend to have no cached data, which forces commands onto a
/// reader thread.
const COLD_SNAPSHOTS: f64 = 0.25;

/// The transaction service of a running store, and related state.
pub(super) struct Node {
    pub host: Arc<SimHost>,
    pub service: TxnService,
    pub lock_requests: LockRequests,
    /// Whether this store holds surveys. If not, it acts like an older release, which ignores the
    /// request to hold one and responds at once.
    pub holds_surveys: AtomicBool,
    hides_locks: bool,
    has_neighbor: bool,
    tap: Tap,
}

impl Endpoint for Node {
    fn find(cluster: &Cluster, store: u64) -> Option<(Arc<Self>, Port)> {
        let node = cluster.txn().nodes.get(&store)?;
        Some((node.clone(), node.host.port.clone()))
    }
}

pub(super) struct SimHost {
    pub port: Port,
    store: u64,
    control: Arc<Control>,
    bypasses_locator: AtomicBool,
    /// Whether the liveness probes have begun. From then on, every call to region 1 finds the
    /// leader through the production locator. A call that bypassed the locator might exceed the
    /// probes' time limits.
    pub is_timed: AtomicBool,
}

/// Returns the handler for a transactional command. The handler fails with a `Refusal` where the
/// real server would respond with a region error.
pub(super) fn serve(
    form: Call,
    is_client: bool,
    request: Request,
) -> impl Handler<Node, Result<Response, Refusal>> {
    move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let command = Tapped::Command {
                request: &request,
                is_from_client: is_client,
            };
            node.tap.note(node.host.store, command);
            let watched = node.watch(&request);
            let checked = match &request {
                Request::CheckTxnStatus(check) => Some((check.lock_ts, check.primary_key.clone())),
                _ => None,
            };
            let grants = (is_client && node.hides_locks).then(|| grants::narrowest(&request));
            let grants = grants
                .flatten()
                .or_else(|| (is_client && node.has_neighbor).then(neighbor::workload_grants));
            let refused = match node
                .service
                .execute_as(grants, form, request, deadline)
                .await
            {
                Ok(response) => {
                    node.tap.note(node.host.store, Tapped::Response(&response));
                    node.check_waits(watched, &response);
                    // A status check that releases an expired pessimistic lock writes no rollback
                    // record. The simulator's checks of stored records would miss such a rollback,
                    // so verify here that the transaction was not live.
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
    fn sample_keys(&self, _: &Region, _: Space, _: &[Bytes], _: bool) {}

    fn cluster(&self) -> &dyn ClusterView {
        &*self.control
    }

    fn coordinate(
        &self,
        request: coordinate_request::Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>> {
        // The production locator finds region 1's leader and avoids deposed leaders. Bypass the
        // locator on every second call, so that some calls do reach a deposed leader.
        let is_timed = self.is_timed.load(Ordering::Relaxed);
        match self.bypasses_locator.fetch_not(Ordering::Relaxed) && !is_timed {
            true => Box::pin(system::coordinate(
                &self.port,
                request,
                self.port.time_until(deadline),
            )),
            false => Box::pin(self.control.coordinate(request, deadline)),
        }
    }

    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>> {
        let (callee, timeout) = (Callee::Store(store_id), self.port.time_until(deadline));
        Box::pin(async move {
            let result = call(
                &self.port,
                callee,
                timeout,
                serve(Call::Unary, false, request),
            )
            .await;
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
        let Some(control) = self.txn.as_ref().and(self.control_of(id)).cloned() else {
            return;
        };
        let store = self.store(id);
        let process = Process::Service {
            id,
            generation: store.generation,
        };
        let host = Arc::new(SimHost {
            port: self.executor.port(process),
            store: id,
            control,
            bypasses_locator: AtomicBool::default(),
            is_timed: AtomicBool::default(),
        });
        let options = TxnOptions {
            max_key_bytes: store.options.max_key_bytes,
            max_entry_bytes: store.options.max_entry_bytes,
            max_response_bytes: store.options.max_response_bytes,
            gc: self.options.gc,
        };
        let node = Arc::new(Node {
            service: TxnService::new(host.clone(), options),
            host,
            lock_requests: LockRequests::default(),
            holds_surveys: true.into(),
            hides_locks: self.txn().settings.hides_locks,
            has_neighbor: self.txn().settings.has_neighbor,
            tap: self.options.tap.clone(),
        });
        if let Some(feed) = self.txn().settings.feed {
            node.service
                .journal()
                .set_bytes_max(feed.journal_bytes.into());
        }
        self.txn_mut().nodes.insert(id, node.clone());
        let collect = async move { node.service.collect_garbage().await };
        self.spawn(process, Box::pin(collect));
    }

    /// Drops a store's transaction service and all its tasks. This releases the snapshots and
    /// latches that the tasks hold.
    pub(crate) fn end_node(&mut self, id: u64) {
        let Some(txn) = &mut self.txn else { return };
        if let Some(node) = txn.nodes.remove(&id) {
            self.executor.end(node.host.port.process);
            let metrics = node.service.metrics();
            txn.journal.lock().counters.add_metrics(metrics);
        }
    }

    fn execute_for_node(&mut self, id: u64, request: strata_raftstore::Request, reply: ReplyFn) {
        let is_cold = self.draw_chance(COLD_SNAPSHOTS);
        let reply: ReplyFn = Box::new(move |mut result| {
            if let (true, Ok(RegionResponse::Snapshot(snapshot))) = (is_cold, &mut result) {
                snapshot.view = Arc::new(Cold(snapshot.view.clone()));
            }
            reply(result);
        });
        self.execute_locally(id, request, reply);
    }
}
