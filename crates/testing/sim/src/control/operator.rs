//! Simulates the requests that users make to the control plane. As with the command line, each
//! request goes to an arbitrary store, and is retried until it succeeds or is refused.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rand::RngExt;
use rand::seq::IndexedRandom;
use strata_control::membership::{Dialer, Joined, Joiner, write_decisions};
use strata_control::{Call, CallError, Clock, Origin, Reply, SystemCall, calls};
use strata_proto::pdpb::SplitRegionsRequest;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::*;
use strata_raftstore::{MAX_SPLIT_KEYS, RequestHeader};
use strata_storage::bootstrap::write_bootstrap;
use strata_storage::{MemEngine, keys};

use super::addresses::listener;
use super::{no_logger, send_call};
use crate::cluster::Cluster;
use crate::cluster::options::NEWEST_LEVEL;
use crate::tasks::rpc::Callee;
use crate::tasks::{Port, Process};

/// Timeout of each attempt, and the pause before the next one.
const ATTEMPT_TIME: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The timeout of a real node's `Join` call. A join can take this long if region 1's majority
/// includes a store with a slow disk.
const REAL_JOIN_TIME: Duration = Duration::from_secs(15);
/// How long a user waits for a merge. Without a limit, the wait could take minutes, because merge
/// attempts keep failing while a region's clock is ahead of the wall clocks.
const MERGE_PATIENCE: Duration = Duration::from_secs(60);
/// Fraction of joins that are interrupted before the node has persisted its identity.
const INTERRUPTED_JOINS: f64 = 0.25;
/// Fraction of splits that are requested from the scheduler instead of the region's leader.
const SPLITS_BY_SCHEDULER: f64 = 0.25;

impl Cluster {
    /// Starts an empty node with `--join` and `--id`, and restarts it until it has joined. Returns
    /// its ID. The store does not exist in the simulation until the join has succeeded.
    pub fn join_store(&mut self) -> u64 {
        self.join_store_through(None)
    }

    /// Like [`Cluster::join_store`], with these addresses in `--join` instead of random ones, and the
    /// timeout of a real node.
    pub fn join_store_through(&mut self, listed: Option<Vec<String>>) -> u64 {
        self.control.joins += 1;
        let id = self.options.stores + self.control.joins;
        let port = self.executor.port(Process::Operator);
        self.start_request(Process::Operator, join(port, id, listed));
        id
    }

    /// Drains a store or changes a setting.
    pub fn change_cluster(&mut self, change: Change) {
        let change = Some(change);
        let call = Call::ChangeCluster(ChangeClusterRequest { change });
        self.request(call, |result| result.is_ok() || is_refusal(result));
    }

    /// Runs `strata region move-peer`.
    pub fn move_peer(&mut self, region_id: u64, from: u64, to: u64) {
        let call = Call::MovePeer(MovePeerRequest {
            region_id,
            from_store_id: Some(from),
            to_store_id: Some(to),
        });
        self.request(call, |result| match result {
            Ok(Reply::MovePeer(progress)) => progress.waits_for.is_empty(),
            _ => is_refusal(result),
        });
    }

    /// Runs `strata region merge`, unless the region no longer exists.
    pub fn merge_region(&mut self, region_id: u64) {
        let Some(region) = self.regions.iter().find(|region| region.id == region_id) else {
            return;
        };
        let end_key = Some(region.end_key.clone());
        let call = Call::MergeRegion(MergeRegionRequest { region_id, end_key });
        self.request_for(MERGE_PATIENCE, call, |result| match result {
            Ok(Reply::MergeRegion(progress)) => progress.waits_for.is_empty(),
            _ => is_refusal(result),
        });
    }

    /// Retries a call to the scheduler until it succeeds.
    pub fn call_scheduler(&mut self, call: Call) {
        self.request(call, Result::is_ok);
    }

    /// Retries `strata store forget` until it succeeds, which requires that the store has been
    /// silent for long enough.
    pub fn forget_store(&mut self, store_id: u64) {
        let call = Call::ForgetStore(ForgetStoreRequest { store_id });
        self.request(call, Result::is_ok);
    }

    /// Pauses scheduling as soon as the cluster level allows it.
    pub(crate) fn pause_scheduling(&mut self) {
        let change = Some(Change::Paused(true));
        let call = Call::ChangeCluster(ChangeClusterRequest { change });
        self.request(call, Result::is_ok);
    }

    /// Requests a split of a region at each of `keys`. The request is not retried.
    ///
    /// # Panics
    /// If the cluster runs no control plane.
    pub fn split_region(&mut self, region_id: u64, keys: Vec<Bytes>) {
        self.split(region_id, &keys, false);
    }

    /// Like [`Cluster::split_region`], but the new regions may merge automatically.
    pub fn split_temporarily(&mut self, region_id: u64, keys: Vec<Bytes>) {
        self.split(region_id, &keys, true);
    }

    /// Splits a region as an injected fault. If the run has automatic merges, half of these splits
    /// are temporary, so that a merge may undo them.
    pub(crate) fn split_for_fault(&mut self, region_id: u64, keys: &[Bytes]) {
        let is_temporary = self.merges_early() && self.rng.random();
        self.split(region_id, keys, is_temporary);
    }

    fn split(&mut self, region_id: u64, keys: &[Bytes], is_temporary: bool) {
        assert!(self.options.scheduler, "splits need IDs from the scheduler");
        let space = self.options.space;
        let boundary = |key: &Bytes| Bytes::from(keys::compared_form(space, key).into_owned());
        let split_keys: Vec<Bytes> = keys.iter().map(boundary).collect();
        if !is_temporary && self.rng.random_bool(SPLITS_BY_SCHEDULER) {
            let call = Call::SplitRegions(SplitRegionsRequest {
                split_keys,
                ..SplitRegionsRequest::default()
            });
            return self.request(call, |_| true);
        }
        let leader = self.leader_of(region_id);
        let Some(node) = leader.and_then(|id| self.control.nodes.get(&id)).cloned() else {
            return;
        };
        let epoch = self.current_region(region_id).region_epoch;
        self.start_request(node.port.process, async move {
            let header = RequestHeader {
                region_id,
                epoch,
                deadline: node.port.now() + ATTEMPT_TIME,
                ..RequestHeader::default()
            };
            let _ = match is_temporary {
                true => node.control.split_temporarily(header, split_keys).await,
                false => node.control.split(header, split_keys, MAX_SPLIT_KEYS).await,
            };
        });
    }

    /// Returns whether all requests have ended, and no store is splitting a region.
    #[must_use]
    pub fn requests_have_ended(&self) -> bool {
        let mut nodes = self.control.nodes.values();
        Arc::strong_count(&self.control.requests) == 1
            && nodes.all(|node| !node.control.is_splitting())
    }

    /// Repeats a call until `is_final` accepts its result.
    fn request(&mut self, call: Call, is_final: fn(&Result<Reply, CallError>) -> bool) {
        self.request_for(Duration::MAX, call, is_final);
    }

    /// Like [`Cluster::request`], but the user interrupts the command after `limit`.
    fn request_for(
        &mut self,
        limit: Duration,
        call: Call,
        is_final: fn(&Result<Reply, CallError>) -> bool,
    ) {
        let port = self.executor.port(Process::Operator);
        self.start_request(Process::Operator, async move {
            let end = port.now().saturating_add(limit);
            while port.now() < end {
                let callee = Callee::Store(port.ask(Cluster::draw_endpoint).await);
                let request = (call.clone(), Origin::Direct);
                if is_final(&send_call(&port, callee, request, ATTEMPT_TIME).await) {
                    return;
                }
                port.sleep(RETRY_PAUSE).await;
            }
        });
    }

    pub(super) fn start_request(
        &mut self,
        process: Process,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let pending = self.control.requests.clone();
        let task = async move {
            task.await;
            drop(pending);
        };
        self.spawn(process, Box::pin(task));
    }

    /// Picks a random store as the endpoint of a user's request. The store may be down.
    fn draw_endpoint(&mut self) -> u64 {
        *self.store_ids().choose(&mut self.rng).expect("a store")
    }

    /// Picks a store for `--join`. The store may be down or wiped. No user would list a wiped store
    /// that was removed from the cluster, or any wiped store once a join `has_failed`.
    fn draw_join_endpoint(&mut self, has_failed: bool) -> u64 {
        loop {
            let id = self.draw_endpoint();
            if !self.store(id).is_wiped() || !has_failed && self.members().contains(&id) {
                return id;
            }
        }
    }

    fn add_joined_store(&mut self, Joined { ident, decisions }: Joined) {
        let engines = MemEngine::new_pair();
        write_bootstrap(&engines, &ident, &[]).expect("new engines work");
        write_decisions(&engines, &decisions).expect("new engines work");
        self.counters.joins += 1;
        self.add_store(ident.store_id, engines, NEWEST_LEVEL);
        self.start_store(ident.store_id);
    }
}

fn is_refusal(result: &Result<Reply, CallError>) -> bool {
    matches!(result, Err(CallError::Invalid(_) | CallError::NotFound(_)))
}

async fn join(port: Port, id: u64, listed: Option<Vec<String>>) {
    let mut has_failed = false;
    loop {
        let time = listed.as_ref().map_or(ATTEMPT_TIME, |_| REAL_JOIN_TIME);
        let (dialer, listed) = (SimDialer(port.clone(), time), listed.clone());
        let started = port.ask(move |cluster| {
            let incarnation = cluster.rng.random::<u64>() | 1 << 63;
            let address = cluster.address(id);
            cluster.control.joining.insert(address, incarnation);
            let mut others = [(); 2]
                .map(|()| cluster.draw_join_endpoint(has_failed))
                .map(|other| cluster.address(other))
                .to_vec();
            others.dedup();
            let joiner = Joiner {
                dialer,
                others: listed.unwrap_or(others),
                process: cluster.node_process(id, NEWEST_LEVEL),
                token_hash: cluster.options.spec().ident(id, 0).cluster_token_hash,
                restart_time: ATTEMPT_TIME,
                logger: no_logger(),
            };
            (
                joiner,
                incarnation,
                cluster.rng.random_bool(INTERRUPTED_JOINS),
            )
        });
        let (joiner, incarnation, is_interrupted) = started.await;
        let known = ClusterDecisions::default();
        let result = joiner.join(incarnation, None, &known).await;
        has_failed |= result.is_err();
        if let Ok(Some(joined)) = result
            && !is_interrupted
        {
            return port.submit(move |cluster| {
                let address = cluster.address(id);
                cluster.control.joining.remove(&address);
                cluster.add_joined_store(joined);
            });
        }
        port.sleep(RETRY_PAUSE).await;
    }
}

/// Calls nodes by their addresses, with a timeout for each call.
pub(crate) struct SimDialer(pub Port, Duration);

impl SimDialer {
    pub(crate) fn new(port: Port) -> Self {
        SimDialer(port, ATTEMPT_TIME)
    }

    fn call<C: SystemCall>(
        &self,
        at: &str,
        call: C,
    ) -> BoxFuture<'_, Result<C::Response, CallError>> {
        let (call, at) = ((call.into(), Origin::Direct), at.to_owned());
        Box::pin(async move {
            let callee = listener(&self.0, at).await;
            let callee = callee.ok_or(CallError::Unreachable("connection refused".to_owned()))?;
            send_call(&self.0, callee, call, self.1)
                .await
                .map(C::response)
        })
    }
}

impl Clock for SimDialer {
    fn now(&self) -> Duration {
        self.0.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.0.sleep_until(at))
    }
}

impl Dialer for SimDialer {
    fn join(
        &self,
        at: &str,
        request: JoinRequest,
    ) -> BoxFuture<'_, Result<JoinResponse, CallError>> {
        self.call(at, calls::Join(request))
    }

    fn replace_store(
        &self,
        at: &str,
        request: ReplaceStoreRequest,
    ) -> BoxFuture<'_, Result<ReplaceStoreResponse, CallError>> {
        self.call(at, calls::ReplaceStore(request))
    }
}
