//! Serves PD's protocol on every node.
//!
//! Any node forwards unary calls to the leader of region 1. Timestamp streams are forwarded only if
//! the client allows it with PD's forwarding header, because a client that can reach the leader
//! should connect to it directly. Region 1 never appears in a response.

use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use slog::Logger;
use strata_control::{Control, LeaderAt, Origin, SystemCall, calls, response};
use strata_proto::KNOWN_LEADER_ONLY;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::*;
use strata_proto::refusal::STORE_REMOVED;
use strata_proto::rpc;
use strata_proto::stratapb::Role;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Response, Status, Streaming};

use super::batch_scan::{self, FoundRegions};
use super::header::await_cluster_id;
use super::query_region::{self, QueryRegionStream};
use super::timestamps::{self, TsoStream, not_leading};
use crate::add_handlers;
use crate::connections::Connections;
use crate::rpc::deadline::{scheduler_time, scheduler_time_within};
use crate::rpc::forwarding::{self, marked, origin, status};
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::security::Caller;

/// A client that cannot reach the leader sets this header to allow forwarding. The header's value
/// is the leader's address. This node ignores the value, because it may be outdated and the node
/// already knows the leader.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// Serves `pdpb.PD`, and the other calls on PD's port.
#[derive(Clone)]
pub struct PdService {
    pub(crate) control: Arc<Control>,
    /// The channels to the other nodes.
    pub connections: Arc<Connections>,
    /// Becomes true when the node is stopping and its streams must end.
    pub(crate) stopping: watch::Receiver<bool>,
    /// Counts the PD calls that fail because region 1 has no reachable leader.
    pub(crate) unserved: IntCounter,
    pub(crate) logger: Logger,
}

impl PdService {
    /// Checks a request's header, and runs its call on the leader of region 1 within `time`. Pass `None`
    /// only for a request that has no header, because that skips the check of the cluster ID.
    pub async fn at_leader<Q, C: SystemCall>(
        &self,
        header: Option<RequestHeader>,
        request: Request<Q>,
        call: fn(Q) -> C,
        time: Duration,
    ) -> RpcResult<C::Response> {
        let started = Instant::now();
        await_cluster_id(&self.control, header, time).await?;
        self.check_not_removed()?;
        let left = time.saturating_sub(started.elapsed());
        let result = forwarding::serve(&self.control, request, call, left).await;
        if matches!(&result, Err(status) if status.code() == Code::Unavailable) {
            self.unserved.inc();
        }
        result
    }

    /// Looks up one region. If the region's leader is unknown, the response to a published client
    /// names one of the region's peers as a substitute. StrataKV's own callers get no substitute,
    /// because they need to see that the leader is unknown.
    pub async fn look_up<Q, C: SystemCall<Response = GetRegionResponse>>(
        &self,
        header: Option<RequestHeader>,
        request: Request<Q>,
        call: fn(Q) -> C,
        time: Duration,
    ) -> RpcResult<GetRegionResponse> {
        let is_exact = origin(request.metadata()) == Origin::Forwarded
            || request.metadata().contains_key(KNOWN_LEADER_ONLY);
        let found = self.at_leader(header, request, call, time).await?;
        Ok(found.map(|found| match is_exact {
            true => found,
            false => response::with_leader(found, self.control.cluster().store_id),
        }))
    }

    /// Reads the safe points. If a caller requests an update but is not allowed to move the safe
    /// points, the node performs this read instead of the update.
    pub(super) async fn read_gc_state<Q>(
        &self,
        header: Option<RequestHeader>,
        request: Request<Q>,
        time: Duration,
    ) -> Result<GetGcStateResponse, Status> {
        let request = request.map(|_| GetGcStateRequest::default());
        let read = self.at_leader(header, request, calls::GetGcState, time);
        Ok(read.await?.into_inner())
    }

    async fn advance_safe_point(
        &self,
        request: Request<AdvanceSafePointRequest>,
        time: Duration,
    ) -> RpcResult<AdvanceSafePointResponse> {
        let (header, target) = (request.get_ref().header.clone(), request.get_ref().target);
        if may_move_safe_points(&request)? {
            let advance = calls::AdvanceSafePoint;
            return (self.at_leader(header, request, advance, time)).await;
        }
        let GetGcStateResponse { header, gc_state } =
            self.read_gc_state(header, request, time).await?;
        let point = gc_state.unwrap_or_default().txn_safe_point.min(target);
        Ok(Response::new(AdvanceSafePointResponse {
            header,
            old_safe_point: point,
            new_safe_point: point,
            blocker_description: "only administrators move the safe point".to_owned(),
        }))
    }

    /// Fails if this store was removed. When clients get this error, they call GetMembers and learn
    /// the addresses of the remaining nodes.
    fn check_not_removed(&self) -> Result<(), Status> {
        match self.control.cluster().is_removed() {
            true => Err(forwarding::not_leader(
                STORE_REMOVED.about("this node is not leader of the scheduler", ""),
                None,
            )),
            false => Ok(()),
        }
    }

    /// Builds the response that lists all members and the leader, if any. A member's fields must be
    /// identical in every response, because clients compare members.
    pub(super) fn members(&self, cluster_id: u64, leader: Option<u64>) -> GetMembersResponse {
        let member = |(store_id, address): (u64, String)| Member {
            name: format!("store-{store_id}"),
            member_id: store_id,
            peer_urls: vec![self.connections.url(&address)],
            client_urls: vec![self.connections.url(&address)],
            ..Default::default()
        };
        let addresses = self.control.members_for_clients();
        let members: Vec<_> = addresses.into_iter().map(member).collect();
        let leader = members
            .iter()
            .find(|member| Some(member.member_id) == leader)
            .cloned();
        GetMembersResponse {
            header: response::header(cluster_id),
            etcd_leader: leader.clone(),
            leader,
            members,
            ..Default::default()
        }
    }

    /// Forwards a timestamp stream to the leader.
    async fn forward_tso(
        &self,
        leader: u64,
        requests: Streaming<TsoRequest>,
        ends_at: Option<Instant>,
    ) -> Result<TsoStream, Status> {
        let channel = self.connections.channel(leader).ok_or_else(not_leading)?;
        // An error on the client's stream also ends the forwarded stream.
        let mut request = marked(requests.map_while(Result::ok));
        if let Some(ends_at) = ends_at {
            request.set_timeout(ends_at.saturating_duration_since(Instant::now()));
        }
        let responses = PdClient::new(channel).tso(request).await?.into_inner();
        let (mut stopping, control) = (self.stopping.clone(), self.control.clone());
        let lost = async move {
            tokio::select! {
                // An error means that the sender was dropped because the node has stopped.
                _ = stopping.wait_for(|stopping| *stopping) => {}
                () = control.wait_until_replaced(leader) => {}
            }
        };
        let logger = self.logger.clone();
        Ok(timestamps::forward(responses, lost, ends_at, logger))
    }
}

/// Returns whether the caller may move the safe points. This is restricted to administrators,
/// because all applications share the safe points. Otherwise, one client could make GC delete
/// versions that other clients still need.
fn may_move_safe_points<Q>(request: &Request<Q>) -> Result<bool, Status> {
    Ok((Caller::of(request.extensions())?.permissions()).has_role(Role::Admin))
}

impl PdService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::pd::GetMembers => get_members,
            rpc::pd::GetClusterInfo => get_cluster_info,
            rpc::pd::BatchScanRegions => batch_scan_regions,
            rpc::pd::UpdateGCSafePoint => update_gc_safe_point,
            rpc::pd::AdvanceTxnSafePoint => advance_safe_point,
            rpc::pd::AdvanceGCSafePoint => advance_safe_point,
            rpc::keyspace::LoadKeyspace => load_keyspace,
        );
        self.register_etcd(handlers);
        add_handlers!(handlers.streaming(&self),
            rpc::pd::Tso => tso,
            rpc::pd::QueryRegion => query_region,
        );
        // These only need their header checked.
        macro_rules! pass_on {
            ($method:ident: $($rpc:ident => $call:ident,)+) => {$(
                handlers.unary(rpc::pd::$rpc, &self, |pd, request, time| async move {
                    let header = request.get_ref().header.clone();
                    pd.$method(header, request, calls::$call, time).await
                });
            )+};
        }
        pass_on! {
            look_up:
            GetRegion => GetRegion,
            GetPrevRegion => GetPrevRegion,
            GetRegionByID => GetRegionById,
        }
        pass_on! {
            at_leader:
            ScanRegions => ScanRegions,
            GetGCState => GetGcState,
            AllocID => AllocId,
            GetStore => GetStore,
            GetAllStores => GetAllStores,
            SplitRegions => SplitRegions,
            SplitAndScatterRegions => SplitAndScatterRegions,
            ScatterRegion => ScatterRegion,
            GetOperator => GetOperator,
            GetGCSafePoint => GetGcSafePoint,
            UpdateServiceGCSafePoint => UpdateServiceGcSafePoint,
        }
    }

    /// Lists the nodes, and names the leader of region 1.
    pub async fn get_members(
        &self,
        request: Request<GetMembersRequest>,
        time: Duration,
    ) -> RpcResult<GetMembersResponse> {
        let started = Instant::now();
        let cluster_id =
            await_cluster_id(&self.control, request.get_ref().header.clone(), time).await?;
        let mut stopping = self.stopping.clone();
        let leader = tokio::select! {
            leader = self.control.confirmed_leader(time.saturating_sub(started.elapsed())) => leader,
            _ = stopping.wait_for(|stopping| *stopping) => None,
        };
        if leader.is_none() {
            self.unserved.inc();
        }
        Ok(Response::new(self.members(cluster_id, leader)))
    }

    async fn tso(
        &self,
        request: Request<Streaming<TsoRequest>>,
        time: Duration,
    ) -> RpcResult<TsoStream> {
        self.check_not_removed()?;
        let (metadata, started) = (request.metadata(), Instant::now());
        let ends_at = scheduler_time(metadata).map(|time| started + time);
        // A stream is forwarded at most once. If the client has not allowed forwarding, mark the
        // stream as already forwarded, so that this node does not forward it.
        let origin = match metadata.contains_key(FORWARDED_HOST) {
            true => origin(metadata),
            false => Origin::Forwarded,
        };
        let requests = request.into_inner();
        // Pass no header here. The header of each request is checked later, by the stream.
        await_cluster_id(&self.control, None, time).await?;
        let found = (self.control).find_leader(origin, time.saturating_sub(started.elapsed()));
        let stream = match found.await.map_err(status)? {
            LeaderAt::Here(leader) => {
                let (control, logger) = (self.control.clone(), self.logger.clone());
                timestamps::serve(control, leader, requests, ends_at, logger)
            }
            LeaderAt::Store(leader) => {
                let opened =
                    timeout_at(started + time, self.forward_tso(leader, requests, ends_at));
                opened.await.map_err(|_| not_leading())??
            }
        };
        Ok(Response::new(stream))
    }

    async fn query_region(
        &self,
        request: Request<Streaming<QueryRegionRequest>>,
        _: Duration,
    ) -> RpcResult<QueryRegionStream> {
        self.check_not_removed()?;
        let stream = query_region::serve(
            self.control.clone(),
            origin(request.metadata()),
            request.into_inner(),
            self.stopping.clone(),
        );
        Ok(Response::new(stream))
    }

    /// Implemented with `ScanRegions` calls.
    async fn batch_scan_regions(
        &self,
        request: Request<BatchScanRegionsRequest>,
        time: Duration,
    ) -> RpcResult<BatchScanRegionsResponse> {
        let (deadline, message) = (Instant::now() + time, request.into_inner());
        let cluster_id = await_cluster_id(&self.control, message.header, time).await?;
        let mut gathered = FoundRegions::new(message.limit, message.contain_all_key_range);
        for range in message.ranges {
            let Some(limit) = gathered.next_limit() else {
                break;
            };
            // Each range may cover all regions, so yield to other tasks between ranges.
            tokio::task::yield_now().await;
            if Instant::now() >= deadline {
                return Err(Status::resource_exhausted(
                    "the ranges contain too many regions to look up in time; request fewer ranges",
                ));
            }
            let mut scan = Request::new(ScanRegionsRequest {
                start_key: range.start_key.clone(),
                end_key: range.end_key.clone(),
                limit,
                ..Default::default()
            });
            scan.set_timeout(deadline.saturating_duration_since(Instant::now()));
            let left = scheduler_time_within(scan.metadata(), time);
            let found = self.at_leader(None, scan, calls::ScanRegions, left).await?;
            gathered.add(&range, found.into_inner().regions);
        }
        Ok(Response::new(batch_scan::response(cluster_id, gathered)))
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<UpdateGcSafePointRequest>,
        time: Duration,
    ) -> RpcResult<UpdateGcSafePointResponse> {
        let header = request.get_ref().header.clone();
        if !may_move_safe_points(&request)? {
            // The caller may not move the safe point, so the update is ignored. Return the
            // requested value anyway, because clients treat any other value as a failure.
            let new_safe_point = request.get_ref().safe_point;
            let header = self.read_gc_state(header, request, time).await?.header;
            return Ok(Response::new(UpdateGcSafePointResponse {
                header,
                new_safe_point,
            }));
        }
        self.at_leader(header, request, calls::UpdateGcSafePoint, time)
            .await
    }

    async fn get_cluster_info(
        &self,
        request: Request<GetClusterInfoRequest>,
        time: Duration,
    ) -> RpcResult<GetClusterInfoResponse> {
        let cluster_id =
            await_cluster_id(&self.control, request.get_ref().header.clone(), time).await?;
        Ok(Response::new(GetClusterInfoResponse {
            header: response::header(cluster_id),
            service_modes: vec![ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        }))
    }
}
