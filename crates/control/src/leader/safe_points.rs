//! PD's calls for GC safe points. Garbage collection runs by itself; these calls only advance it or
//! hold it back.

use bytes::Bytes;
use strata_proto::pdpb::*;
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{self, ServiceSafePoint, UpdateGc};
use strata_txn::SystemHost;
use tonic::Status;

use super::leader::SchedulerLeader;
use super::response;

/// Maximum duration of a call, which may write to region 1.
pub(super) const CALL_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(3);
/// The service ID that PD uses for garbage collection itself.
const GC_WORKER: &[u8] = b"gc_worker";

async fn read(scheduler: &SchedulerLeader) -> Result<stratapb::GcState, Status> {
    scheduler.read_gc_state().await.map_err(Status::unavailable)
}

fn header(scheduler: &SchedulerLeader, error: Option<String>) -> Option<ResponseHeader> {
    match error {
        None => response::header(scheduler.cluster.client_cluster_id()),
        Some(message) => response::error_header(
            scheduler.cluster.client_cluster_id(),
            ErrorType::Unknown,
            message,
        ),
    }
}

/// Records a request to collect garbage up to `point`. An inner error belongs in the response's
/// header, and an outer error fails the call.
async fn request(
    scheduler: &SchedulerLeader,
    point: u64,
) -> Result<Result<stratapb::GcState, String>, Status> {
    let now = scheduler.timestamp().await.map_err(Status::unavailable)?;
    if point > now.0 {
        return Ok(Err(format!(
            "safe point {point} is in the future: the current timestamp is {now}"
        )));
    }
    Ok(scheduler
        .update_gc(UpdateGc {
            now_ms: now.physical_ms(),
            change: Some(Change::Request(point)),
        })
        .await)
}

pub(super) async fn get(scheduler: &SchedulerLeader) -> Result<GetGcSafePointResponse, Status> {
    let state = read(scheduler).await?;
    Ok(GetGcSafePointResponse {
        header: header(scheduler, None),
        safe_point: state.requested.max(state.gc_safe_point),
    })
}

/// Requests a safe point. Like PD, returns the highest requested value, because clients treat any
/// other value as a failure.
pub(super) async fn update(
    scheduler: &SchedulerLeader,
    point: u64,
) -> Result<UpdateGcSafePointResponse, Status> {
    let state = request(scheduler, point).await?;
    Ok(UpdateGcSafePointResponse {
        new_safe_point: state.as_ref().map_or(0, |state| state.requested),
        header: header(scheduler, state.err()),
    })
}

/// Advances the safe point towards `target`, and returns the point reached. It stops at a service
/// safe point or a running transaction, because the caller then removes all locks up to the
/// returned point.
pub(super) async fn advance(
    scheduler: &SchedulerLeader,
    target: u64,
) -> Result<AdvanceSafePointResponse, Status> {
    let before = read(scheduler).await?;
    let after = match request(scheduler, target).await? {
        Ok(state) => state,
        Err(error) => {
            return Ok(AdvanceSafePointResponse {
                header: header(scheduler, Some(error)),
                ..Default::default()
            });
        }
    };
    let now = scheduler.timestamp().await.map_err(Status::unavailable)?;
    let (point, blocker_description) = scheduler.coordinator.reachable_point(now, &after);
    Ok(AdvanceSafePointResponse {
        header: header(scheduler, None),
        old_safe_point: before.requested.min(point.0),
        new_safe_point: point.0,
        blocker_description,
    })
}

pub(super) async fn update_service(
    scheduler: &SchedulerLeader,
    request: UpdateServiceGcSafePointRequest,
) -> Result<UpdateServiceGcSafePointResponse, Status> {
    let now_ms = scheduler
        .timestamp()
        .await
        .map_err(Status::unavailable)?
        .physical_ms();
    let ttl_ms = u64::try_from(request.ttl).unwrap_or(0).saturating_mul(1000);
    let service = ServiceSafePoint {
        id: request.service_id,
        safe_point: request.safe_point,
        expires_ms: now_ms.saturating_add(ttl_ms),
    };
    let state = match scheduler
        .update_gc(UpdateGc {
            now_ms,
            change: Some(Change::Service(service)),
        })
        .await
    {
        Ok(state) => state,
        Err(error) => {
            return Ok(UpdateServiceGcSafePointResponse {
                header: header(scheduler, Some(error)),
                ..Default::default()
            });
        }
    };
    // Report the transaction safe point as the minimum, because no service safe point is below it.
    Ok(UpdateServiceGcSafePointResponse {
        header: header(scheduler, None),
        service_id: Bytes::from_static(GC_WORKER),
        ttl: i64::MAX,
        min_safe_point: state.txn_safe_point,
    })
}

pub(super) async fn state(
    scheduler: &SchedulerLeader,
    keyspace_scope: Option<KeyspaceScope>,
) -> Result<GetGcStateResponse, Status> {
    let (state, now_ms) = (read(scheduler).await?, scheduler.store.wall_ms());
    let barrier = |service: &ServiceSafePoint| {
        Some(GcBarrierInfo {
            barrier_id: String::from_utf8_lossy(&service.id).into_owned(),
            barrier_ts: service.safe_point,
            ttl_seconds: (service.expires_ms.checked_sub(now_ms)? / 1000) as i64,
        })
    };
    let gc_state = GcState {
        keyspace_scope,
        txn_safe_point: state.txn_safe_point,
        gc_safe_point: state.gc_safe_point,
        gc_barriers: state.services.iter().filter_map(barrier).collect(),
    };
    Ok(GetGcStateResponse {
        header: header(scheduler, None),
        gc_state: Some(gc_state),
    })
}
