//! Calls to the leader of region 1 that bypass the production client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_control::{Leader, Origin, SystemCall, calls, response};
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::{AdvanceSafePointRequest, GetRegionRequest};
use strata_proto::stratapb::{CoordinateResponse, GcState, UpdateGc, coordinate_request};
use strata_txn::SystemHost;

use crate::control::{Node, send_call};
use crate::tasks::Port;
use crate::tasks::rpc::{Callee, call};

async fn call_scheduler<C: SystemCall>(
    port: &Port,
    call: C,
    timeout: Duration,
) -> Option<C::Response> {
    let call = (call.into(), Origin::Direct);
    let reply = send_call(port, Callee::SystemLeader, call, timeout).await;
    reply.ok().map(C::response)
}

/// Picks a store that believes it leads region 1, and runs `act` on the store's [last
/// leader](Node::last_leader). The last leader is the scheduler instance from the most recent term
/// in which the store led region 1.
async fn use_last_leader<T: Send + 'static>(
    port: &Port,
    timeout: Duration,
    act: impl FnOnce(Arc<Leader>) -> BoxFuture<'static, Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    let handler = |node: Arc<Node>, _| match node.last_leader.lock().clone() {
        Some(leader) => act(leader),
        None => Box::pin(async { Err("this store has not led region 1".to_owned()) }),
    };
    let result = call(port, Callee::SystemLeader, timeout, handler).await;
    result.map_err(|lost| format!("{lost:?}"))?
}

pub(super) async fn coordinate(
    port: &Port,
    request: coordinate_request::Body,
    timeout: Duration,
) -> Result<CoordinateResponse, String> {
    use_last_leader(port, timeout, |leader| {
        Box::pin(async move { leader.coordinator.coordinate(&*leader, request).await })
    })
    .await
}

/// Sets a service safe point, or asks region 1 to advance the safe point. Unlike the RPCs, this
/// function accepts a TTL of less than a second. Returns `None` if the call failed or its outcome
/// is unknown.
pub(super) async fn change_gc(port: &Port, update: UpdateGc, timeout: Duration) -> Option<GcState> {
    use_last_leader(port, timeout, |leader| {
        Box::pin(async move { leader.update_gc(update).await })
    })
    .await
    .ok()
}

/// Asks region 1 to advance the transaction safe point to `target`. Returns the highest safe point
/// that can be reached now, or `None` if the call failed.
pub(super) async fn advance_safe_point(port: &Port, target: u64, timeout: Duration) -> Option<u64> {
    let call = calls::AdvanceSafePoint(AdvanceSafePointRequest {
        target,
        ..AdvanceSafePointRequest::default()
    });
    let response = call_scheduler(port, call, timeout).await?;
    (response.header?.error.is_none()).then_some(response.new_safe_point)
}

/// Asks the scheduler for the region of an encoded key, and for that region's leader.
pub(super) async fn locate(
    port: &Port,
    region_key: Bytes,
    timeout: Duration,
) -> Option<(Region, Peer)> {
    let call = calls::GetRegion(GetRegionRequest {
        region_key,
        ..GetRegionRequest::default()
    });
    let found = call_scheduler(port, call, timeout).await?;
    let found = response::with_leader(found, 0);
    found.region.zip(found.leader)
}
