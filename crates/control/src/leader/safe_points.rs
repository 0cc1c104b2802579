//! PD's calls for GC safe points. Garbage collection runs automatically. These calls only advance
//! the safe point or hold it back.

use bytes::Bytes;
use strata_proto::pdpb::*;
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{self, ServiceSafePoint, UpdateGc};
use strata_txn::SystemHost;

use super::{Leader, response};
use crate::calls::CallError;

/// The service ID that PD uses for garbage collection itself.
const GC_WORKER: &[u8] = b"gc_worker";

impl Leader {
    async fn read_safe_points(&self) -> Result<stratapb::GcState, CallError> {
        self.read_gc_state().await.map_err(CallError::Unavailable)
    }

    fn header(&self, error: Option<String>) -> Option<ResponseHeader> {
        match error {
            None => response::header(self.cluster_id()),
            Some(message) => response::error_header(self.cluster_id(), ErrorType::Unknown, message),
        }
    }

    /// Records a request to collect garbage up to `point`. The result is nested. If the outer
    /// result is an error, the caller must fail the call. If the inner result is an error, the
    /// caller must put that error in the response's header.
    async fn request_safe_point(
        &self,
        point: u64,
    ) -> Result<Result<stratapb::GcState, String>, CallError> {
        let now = self.timestamp().await.map_err(CallError::Unavailable)?;
        if point > now.0 {
            return Ok(Err(format!(
                "safe point {point} is in the future: the current timestamp is {now}"
            )));
        }
        Ok(self
            .update_gc(UpdateGc {
                now_ms: now.physical_ms(),
                change: Some(Change::Request(point)),
            })
            .await)
    }

    pub(super) async fn gc_safe_point(&self) -> Result<GetGcSafePointResponse, CallError> {
        let state = self.read_safe_points().await?;
        Ok(GetGcSafePointResponse {
            header: self.header(None),
            safe_point: state.requested.max(state.gc_safe_point),
        })
    }

    /// Requests a safe point. Like PD, returns the highest safe point requested so far, because
    /// clients treat any other value as a failure.
    pub(super) async fn update_gc_safe_point(
        &self,
        point: u64,
    ) -> Result<UpdateGcSafePointResponse, CallError> {
        let state = self.request_safe_point(point).await?;
        Ok(UpdateGcSafePointResponse {
            new_safe_point: state.as_ref().map_or(0, |state| state.requested),
            header: self.header(state.err()),
        })
    }

    /// Advances the safe point towards `target`, and returns the point reached. That point never
    /// passes a service safe point or a running transaction, because the client then removes all
    /// locks up to the returned point.
    pub(super) async fn advance_safe_point(
        &self,
        target: u64,
    ) -> Result<AdvanceSafePointResponse, CallError> {
        let before = self.read_safe_points().await?;
        let after = match self.request_safe_point(target).await? {
            Ok(state) => state,
            Err(error) => {
                return Ok(AdvanceSafePointResponse {
                    header: self.header(Some(error)),
                    ..Default::default()
                });
            }
        };
        let now = self.timestamp().await.map_err(CallError::Unavailable)?;
        let (point, blocker_description) = self.coordinator.reachable_point(now, &after);
        Ok(AdvanceSafePointResponse {
            header: self.header(None),
            old_safe_point: before.requested.min(point.0),
            new_safe_point: point.0,
            blocker_description,
        })
    }

    pub(super) async fn update_service_safe_point(
        &self,
        request: UpdateServiceGcSafePointRequest,
    ) -> Result<UpdateServiceGcSafePointResponse, CallError> {
        let now_ms = self
            .timestamp()
            .await
            .map_err(CallError::Unavailable)?
            .physical_ms();
        let ttl_ms = u64::try_from(request.ttl).unwrap_or(0).saturating_mul(1000);
        let service = ServiceSafePoint {
            id: request.service_id,
            safe_point: request.safe_point,
            expires_ms: now_ms.saturating_add(ttl_ms),
        };
        let state = match self
            .update_gc(UpdateGc {
                now_ms,
                change: Some(Change::Service(service)),
            })
            .await
        {
            Ok(state) => state,
            Err(error) => {
                return Ok(UpdateServiceGcSafePointResponse {
                    header: self.header(Some(error)),
                    ..Default::default()
                });
            }
        };
        // Return the transaction safe point as `min_safe_point`, because no service safe point is
        // lower.
        Ok(UpdateServiceGcSafePointResponse {
            header: self.header(None),
            service_id: Bytes::from_static(GC_WORKER),
            ttl: i64::MAX,
            min_safe_point: state.txn_safe_point,
        })
    }

    pub(super) async fn gc_state(
        &self,
        keyspace_scope: Option<KeyspaceScope>,
    ) -> Result<GetGcStateResponse, CallError> {
        let (state, now_ms) = (self.read_safe_points().await?, self.context.host.wall_ms());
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
            header: self.header(None),
            gc_state: Some(gc_state),
        })
    }
}
