//! The services of region 1's leader: timestamps, the [`Coordinator`], and the region directory.
//!
//! A deposed leader deliberately keeps its oracle and coordinator until it leads a later term. This
//! tests that safety does not depend on how soon a store notices that it was deposed.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use strata_client::txn::backend::Position;
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{CoordinateResponse, GcState, UpdateGc, coordinate_request};
use strata_raftstore::{RegionResponse, Request, RequestBody, RequestHeader, SYSTEM_REGION_ID};
use strata_scheduler::{
    TimestampOracle, TimestampRound, TimestampStep, read_gc_state, read_response, update_gc,
};
use strata_txn::{Coordinator, Host, SystemHost, Timestamp};

use super::executor::Port;
use super::host::Node;
use super::rpc::{Callee, call};
use crate::cluster::Cluster;

/// The timestamp oracle and coordinator that region 1's leader uses during one term.
pub(super) struct SystemTerm {
    oracle: Mutex<TimestampOracle>,
    coordinator: Coordinator,
}

/// The context of one call to the leader of region 1.
struct System {
    node: Arc<Node>,
    term: Arc<SystemTerm>,
    deadline: Duration,
}

impl System {
    fn new(node: Arc<Node>, deadline: Duration) -> Result<Self, String> {
        let term = node.system.lock().clone();
        Ok(System {
            term: term.ok_or("this store has not led region 1")?,
            node,
            deadline,
        })
    }

    async fn execute(&self, body: RequestBody) -> Result<RegionResponse, String> {
        let header = RequestHeader {
            region_id: SYSTEM_REGION_ID,
            deadline: self.deadline,
            ..RequestHeader::default()
        };
        let (reply, result) = oneshot::channel();
        let reply = Box::new(move |result| drop(reply.send(result)));
        self.node.host.execute(Request { header, body }, reply);
        let result = result.await.map_err(|error| error.to_string())?;
        result.map_err(|error| error.to_string())
    }

    /// Reports a timestamp to the checkers before any client can use it.
    fn publish_timestamp(&self, physical: i64, logical: i64) -> Timestamp {
        let ts = Timestamp::compose(physical as u64, logical as u64);
        self.node.host.port.submit(move |cluster| {
            let newest = &mut cluster.journal().live.newest_ts;
            *newest = ts.0.max(*newest);
        });
        ts
    }

    /// Reports the safe points to the checkers before any store can learn them.
    fn publish(&self, state: GcState) -> GcState {
        let (txn, gc) = (state.txn_safe_point, state.gc_safe_point);
        let port = &self.node.host.port;
        port.submit(move |cluster| cluster.on_safe_points(txn, gc));
        state
    }
}

impl SystemHost for System {
    fn now(&self) -> Duration {
        self.node.host.now()
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Timestamp, String>> {
        Box::pin(async move {
            let (host, oracle) = (&self.node.host, &self.term.oracle);
            let mut round = TimestampRound::default();
            loop {
                let now = strata_raftstore::Now {
                    monotonic: host.now(),
                    wall_ms: host.wall_ms(),
                };
                let step = round.step(&mut oracle.lock(), 1, now);
                let body = match step.map_err(|error| error.to_string())? {
                    TimestampStep::Call(body) => body,
                    TimestampStep::Respond(ts) => {
                        return Ok(self.publish_timestamp(ts.physical, ts.logical));
                    }
                };
                let response = self.execute(body).await.ok();
                round
                    .on_response(&mut oracle.lock(), response, host.system_term())
                    .map_err(|error| error.to_string())?;
            }
        })
    }

    fn read_gc_state(&self) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async move {
            let RegionResponse::System(view) = self.execute(RequestBody::SystemRead).await? else {
                panic!("a read of region 1 returns its view");
            };
            let state = read_gc_state(&*view).map_err(|error| error.to_string())?;
            Ok(self.publish(state))
        })
    }

    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async move {
            let body = RequestBody::SystemWrite(update_gc(update));
            let RegionResponse::SystemWritten(response) = self.execute(body).await? else {
                panic!("a write to region 1 returns its response");
            };
            let response = read_response(response).map_err(|error| error.to_string())?;
            Ok(self.publish(response.gc.unwrap_or_default()))
        })
    }
}

pub(super) async fn timestamp(port: &Port, timeout: Duration) -> Result<u64, String> {
    let handler = |node, deadline| -> BoxFuture<'static, Result<u64, String>> {
        Box::pin(async move { Ok(System::new(node, deadline)?.timestamp().await?.0) })
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.map_err(|lost| format!("{lost:?}"))?
}

pub(super) async fn coordinate(
    port: &Port,
    request: coordinate_request::Body,
    timeout: Duration,
) -> Result<CoordinateResponse, String> {
    let handler = |node, deadline| -> BoxFuture<'static, Result<_, String>> {
        Box::pin(async move {
            let system = System::new(node, deadline)?;
            system.term.coordinator.coordinate(&system, request).await
        })
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.map_err(|lost| format!("{lost:?}"))?
}

/// Sets a service safe point or requests a safe point, like the safe point RPCs. Returns `None` if
/// the call failed or its outcome is unknown.
pub(super) async fn change_gc(port: &Port, update: UpdateGc, timeout: Duration) -> Option<GcState> {
    let handler = |node, deadline| -> BoxFuture<'static, Result<_, String>> {
        Box::pin(async move { System::new(node, deadline)?.update_gc(update).await })
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.ok()?.ok()
}

/// Requests a transaction safe point, like the AdvanceTxnSafePoint RPC. Returns the highest safe
/// point that can be reached now, or `None` if the call failed.
pub(super) async fn advance_safe_point(port: &Port, target: u64, timeout: Duration) -> Option<u64> {
    let handler = move |node, deadline| -> BoxFuture<'static, Result<_, String>> {
        Box::pin(async move {
            let system = System::new(node, deadline)?;
            let now = system.timestamp().await?;
            let update = UpdateGc {
                now_ms: now.physical_ms(),
                change: Some(Change::Request(target)),
            };
            let state = system.update_gc(update).await?;
            Ok(system.term.coordinator.reachable_point(now, &state).0.0)
        })
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.ok()?.ok()
}

/// Asks the scheduler for the region at a key position, and for that region's leader.
pub(super) async fn locate(
    port: &Port,
    position: Position,
    timeout: Duration,
) -> Option<(Region, Peer)> {
    let handler = |node: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let store = node.host.store_id();
            let find = move |cluster: &mut Cluster| cluster.find_route(store, &position);
            node.host.port.ask(find).await
        })
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.ok()?
}

/// Returns whether a region contains the keys at a position.
pub(super) fn covers(region: &Region, position: &Position) -> bool {
    let (start, end) = (&region.start_key, &region.end_key);
    match position {
        Position::At(key) => start <= key && (end.is_empty() || key < end),
        Position::Before(key) if key.is_empty() => end.is_empty(),
        Position::Before(key) => start < key && (end.is_empty() || key <= end),
    }
}

impl Cluster {
    /// Creates the term state of a store that has read the records of region 1 in a new term.
    pub(crate) fn open_system_term(&mut self, id: u64, oracle: TimestampOracle) {
        let now = self.store(id).clock.monotonic(self.now());
        let term = SystemTerm {
            oracle: Mutex::new(oracle),
            coordinator: Coordinator::new(self.gc_options(), now),
        };
        if let Some(node) = self.txn().nodes.get(&id) {
            *node.system.lock() = Some(Arc::new(term));
        }
    }

    fn find_route(&mut self, id: u64, position: &Position) -> Option<(Region, Peer)> {
        let found = self.with_leader_state(id, |leader_state, now| {
            let region = match position {
                Position::At(key) => leader_state.directory().find(key),
                Position::Before(_) => {
                    let regions = leader_state.directory().ranges();
                    regions.filter(|region| covers(region, position)).last()
                }
            };
            let route =
                region.map(|region| (region.clone(), leader_state.leader(now, region, None)));
            (route, Vec::new())
        });
        let (region, leader) = found??;
        let leader = leader.or_else(|| region.peers.choose(&mut self.rng).copied())?;
        Some((region, leader))
    }
}
