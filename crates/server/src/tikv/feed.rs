//! StrataKV's `Feed` service. Its calls are served like the transactional ones.

use std::time::Duration;

use prost::Message;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, FeedRange, Role, SurveyRequest, SurveyResponse,
};
use strata_txn::Refusal;
use tonic::{Request, Response};

use super::{TikvService, convert};
use crate::rpc::handlers::RpcResult;
use crate::security::Caller;

/// Maximum time for which a call enables the journal, unless the caller is an administrator.
const CLIENT_JOURNAL_MS_MAX: u64 = 60_000;

/// Checks the caller's grants, and returns for how long it may enable the journal.
fn admit(caller: &Caller, name: &'static str, ranges: &[FeedRange]) -> Result<u64, Refusal> {
    let permissions = caller.permissions();
    match permissions.admit_feed(ranges) {
        Err(denied) => Err(Refusal::Abort(caller.refuse(name, &denied))),
        Ok(()) if permissions.has_role(Role::Admin) => Ok(u64::MAX),
        Ok(()) => Ok(CLIENT_JOURNAL_MS_MAX),
    }
}

impl TikvService {
    pub(crate) async fn changes(
        &self,
        request: Request<ChangesRequest>,
        time: Duration,
    ) -> RpcResult<ChangesResponse> {
        let (_, extensions, mut request) = request.into_parts();
        let (caller, context) = (Caller::of(&extensions)?, request.context.clone());
        let call = |deadline| async move {
            request.journal_ms = admit(caller, "changes", &request.ranges)?.min(request.journal_ms);
            let is_admin = caller.permissions().has_role(Role::Admin);
            let response = self
                .txn
                .changes(request.clone(), is_admin, deadline)
                .await?;
            let bytes = response.encoded_len();
            if let Ok(held) = self.responses.try_hold(bytes) {
                return Ok((response, held));
            }
            // A page must not occupy memory while it waits for its reservation.
            drop(response);
            let held = self
                .responses
                .hold(bytes, deadline.saturating_sub(self.store.now()))
                .await;
            let held = held.map_err(|busy| Refusal::Store(Box::new(busy)))?;
            Ok((
                self.txn.changes(request, is_admin, deadline).await?,
                Some(held),
            ))
        };
        let ((response, held), region_error, error) = self
            .unary_other("changes", caller, time, context.as_ref(), None, call)
            .await;
        let mut response = Response::new(ChangesResponse {
            region_error,
            error,
            ..response
        });
        if let Some(held) = held {
            response.extensions_mut().insert(held);
        }
        Ok(response)
    }

    pub(crate) async fn survey(
        &self,
        request: Request<SurveyRequest>,
        time: Duration,
    ) -> RpcResult<SurveyResponse> {
        let (_, extensions, mut request) = request.into_parts();
        let (caller, context) = (Caller::of(&extensions)?, request.context.clone());
        let is_held = request.hold_ms != 0;
        let call = |deadline| async move {
            request.journal_ms = admit(caller, "survey", &request.ranges)?.min(request.journal_ms);
            self.txn.survey(request, deadline).await
        };
        // A held survey waits on purpose, so it is not traced, or it would be listed as a slow
        // request. Its errors are not returned either: the caller falls back to polling, and gets
        // the error from that call.
        if is_held {
            let mut stopping = self.stopping.clone();
            let held = async {
                convert::check_cluster(context.as_ref(), self.cluster.client_cluster_id()).ok()?;
                call(self.store.now() + time).await.ok()
            };
            let response = tokio::select! {
                response = held => response,
                _ = stopping.wait_for(|is_stopping| *is_stopping) => None,
            };
            return Ok(Response::new(response.unwrap_or_default()));
        }
        let traced = self.unary_other("survey", caller, time, context.as_ref(), None, call);
        // A held survey would keep the memory of this future while it waits.
        let (response, region_error, error) = Box::pin(traced).await;
        Ok(Response::new(SurveyResponse {
            region_error,
            error,
            ..response
        }))
    }
}
