//! TiKV's storage service, `tikvpb.Tikv`.
//!
//! A raw call becomes one request to the store, and a transactional call becomes one request to the
//! transaction service. The result or error goes into the response field that published clients
//! check. A unary call takes its deadline from the headers. If a client disconnects, its handler is
//! cancelled, along with any raw request that has not been proposed yet.
//!
//! See `raw_calls` and `convert` for raw calls, `txn_calls` and `txn_host` for transactional calls,
//! `refusal` for errors, `batch` for multiplexed calls, and `unserved` for unimplemented calls.

pub(crate) mod batch;
mod bulk;
mod clerk;
pub(crate) mod convert;
mod feed;
mod forwarded_scan;
pub(crate) mod leaders;
mod quota;
pub(crate) mod raw_calls;
pub(crate) mod refusal;
mod split;
mod txn_calls;
mod txn_host;
mod unserved;

use std::sync::Arc;
use std::time::Duration;

use strata_access::Denied;
use strata_control::{Cluster, Control, SPLIT_KEYS_MAX};
use strata_proto::kvrpcpb::*;
use strata_proto::rpc::{self, Method};
use strata_proto::stratapb::Role;
use strata_raftstore::{
    CommandOutcome, Error, RegionResponse, Request as StoreRequest, RequestBody, StoreHandle,
};
use strata_txn::TxnService;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::add_handlers;
use crate::config::ServerConfig;
use crate::connections::Connections;
use crate::metrics::ServerMetrics;
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::rpc::offload::Offload;
use crate::rpc::request_memory::RequestMemory;
use crate::rpc::response_memory::{Held, ResponseMemory};
use crate::rpc::store_call::{mapped_call, traced_call};
use crate::security::Caller;
use crate::trace::{Trace, Tracer};

use raw_calls::RawCall;
use refusal::{Refusal, outcome_of, refuse, refuse_outcome};
pub use txn_host::txn_service;

/// Serves `tikvpb.Tikv`.
#[derive(Clone)]
pub(crate) struct TikvService {
    pub(crate) store: StoreHandle,
    pub(crate) store_id: u64,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) config: ServerConfig,
    pub(crate) max_key_bytes: usize,
    pub(crate) metrics: Arc<ServerMetrics>,
    pub(crate) control: Arc<Control>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) txn: Arc<TxnService>,
    /// Memory for requests.
    pub(crate) memory: Arc<RequestMemory>,
    /// Memory for responses that their clients have not read yet.
    pub(crate) responses: ResponseMemory,
    /// Becomes true when the node is stopping and its streams must end.
    pub(crate) stopping: watch::Receiver<bool>,
}

impl TikvService {
    fn tracer<'a>(&'a self, caller: &'a Caller) -> Tracer<'a> {
        Tracer {
            metrics: &self.metrics,
            store: &self.store,
            caller,
        }
    }

    /// Builds the store request for a call. Returns `None` if there is nothing to execute.
    fn request<C: RawCall>(
        &self,
        caller: &Caller,
        call: C,
        time: Duration,
    ) -> Result<Option<StoreRequest>, Refusal> {
        let permissions = caller.permissions();
        let forbid = |reason: String| match C::IS_CLERK {
            true => Refusal::Text(reason),
            false => Refusal::Denied(reason),
        };
        let deny = |denied: Denied| forbid(caller.refuse(C::NAME, &denied));
        // Check the role first, because the errors of the later checks reveal the cluster's ID and
        // limits.
        permissions.check_role(Role::Client).map_err(deny)?;
        convert::check_cluster(call.context(), self.cluster.client_cluster_id())?;
        let header = convert::header(call.context(), self.store.now() + time);
        if let Some(range) = call.whole_range() {
            let admitted = permissions.admit_whole_scan(convert::is_api_v2(call.context()), range);
            admitted.map_err(deny)?;
        }
        let Some(mut body) = call.into_request_body(self.max_key_bytes)? else {
            return Ok(None);
        };
        permissions.admit_raw(&mut body).map_err(deny)?;
        let request = StoreRequest { header, body };
        quota::check_quota(&self.store, &permissions, &request).map_err(forbid)?;
        Ok(Some(request))
    }

    /// Serves a unary call.
    pub(crate) async fn unary<C: RawCall>(
        &self,
        request: Request<C>,
        time: Duration,
    ) -> Result<Response<C::Response>, Status> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        let mut traced = self.tracer(caller).unary(C::NAME, message.context());
        message.trace_hint(&mut traced.trace.key);
        let mut held = None;
        let result = match self.request(caller, message, time) {
            Err(refusal) => Err(refusal),
            Ok(None) => Ok(C::Response::default()),
            Ok(Some(request)) => {
                let region_id = request.header.region_id;
                let result = self.execute(request, &mut held, &mut traced.trace).await;
                to_response::<C>(result, region_id, self.store_id)
            }
        };
        traced.finish(outcome_of(&result));
        let mut response = Response::new(result.unwrap_or_else(C::error_response));
        if let Some(held) = held {
            response.extensions_mut().insert(held);
        }
        Ok(response)
    }

    /// Executes a request. If the response is large, stores its memory reservation in `held`. The
    /// caller must keep the reservation until the client has read the response.
    async fn execute(
        &self,
        request: StoreRequest,
        held: &mut Option<Held>,
        trace: &mut Trace,
    ) -> Result<RegionResponse, Error> {
        trace.key.set_raw(&request.body);
        let timeline = &mut trace.stages.timeline;
        let deadline = request.header.deadline;
        let left = || deadline.saturating_sub(self.store.now());
        if !matches!(request.body, RequestBody::Read(_)) {
            return traced_call(&self.store, request, timeline).await;
        }
        // The reader thread drops a result that does not fit. Results would otherwise pile up
        // uncounted while their calls wait for a network thread.
        let memory = self.responses.clone();
        let admit = move |response| {
            let bytes = response_bytes(&response);
            let free = memory.try_hold(bytes).map_err(|_| bytes)?;
            Ok((response, free))
        };
        let bytes = match mapped_call(&self.store, request.clone(), timeline, admit).await? {
            Ok((response, free)) => {
                *held = free;
                return Ok(response);
            }
            Err(bytes) => bytes,
        };
        *held = Some(Box::pin(self.responses.hold(bytes, left())).await?);
        traced_call(&self.store, request, timeline).await
    }
}

fn response_bytes(response: &RegionResponse) -> usize {
    match response {
        RegionResponse::Pairs(pairs) | RegionResponse::PairsWithTtls(pairs, _) => pairs
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum(),
        RegionResponse::Page(page) => page
            .pairs
            .iter()
            .map(|pair| pair.key.len() + pair.value.len())
            .sum(),
        RegionResponse::Value(Some(value)) => value.len(),
        _ => 0,
    }
}

/// Converts the store's result to a response. If a write was applied but had no effect, returns an
/// error.
fn to_response<C: RawCall>(
    result: Result<RegionResponse, Error>,
    region_id: u64,
    store_id: u64,
) -> Result<C::Response, Refusal> {
    let response = result.map_err(|error| refuse(error, store_id))?;
    if let RegionResponse::Written(outcomes) = &response {
        let refusal = match outcomes.first() {
            Some(
                CommandOutcome::ValueTooLarge { .. }
                | CommandOutcome::SessionExpired
                | CommandOutcome::SequenceMismatch { .. },
            ) if C::IS_CLERK => None,
            Some(outcome) => refuse_outcome(outcome.clone(), region_id),
            None => Some(Refusal::text("the store returned no result")),
        };
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
    }
    C::response(response)
}

impl TikvService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers, offload: Offload) {
        add_handlers!(handlers.unary(&self),
            rpc::tikv::RawGet => unary,
            rpc::tikv::RawBatchGet => unary,
            rpc::tikv::RawGetKeyTTL => unary,
            rpc::tikv::RawPut => unary,
            rpc::tikv::RawBatchPut => unary,
            rpc::tikv::RawDelete => unary,
            rpc::tikv::RawBatchDelete => unary,
            rpc::tikv::RawDeleteRange => unary,
            rpc::tikv::RawScan => raw_scan,
            rpc::tikv::RawBatchScan => unary,
            rpc::tikv::RawCompareAndSwap => unary,
            rpc::tikv::RawChecksum => unary,
            rpc::tikv::SplitRegion => split_region,
            rpc::tikv::KvGC => kv_gc,
            rpc::tikv::UnsafeDestroyRange => unsafe_destroy_range,
            rpc::tikv::MvccGetByKey => mvcc_get_by_key,
            rpc::tikv::MvccGetByStartTs => mvcc_get_by_start_ts,
            rpc::tikv::GetLockWaitInfo => get_lock_wait_info,
            rpc::tikv::GetStoreSafeTS => get_store_safe_ts,
            rpc::bulk::Dump => unary,
            rpc::bulk::Load => unary,
            rpc::clerk::OpenSession => unary,
            rpc::clerk::Execute => unary,
            rpc::feed::Changes => changes,
            rpc::feed::Survey => survey,
        );
        self.register_commands(handlers);
        handlers.add(
            rpc::tikv::BatchCommands::RPC,
            Arc::new(move |request| {
                let response = batch::serve(self.clone(), offload.clone(), request);
                Box::pin(std::future::ready(response))
            }),
        );
    }

    async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
        time: Duration,
    ) -> RpcResult<SplitRegionResponse> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        if let Err(denied) = caller.permissions().admit_split() {
            let refusal = Refusal::Denied(caller.refuse("split_region", &denied));
            return Ok(Response::new(split::error_response(refusal)));
        }
        let context = message.context.as_ref();
        let traced = self.tracer(caller).unary("split_region", context);
        let deadline = self.store.now() + time;
        let header = convert::header(context, deadline);
        let result = match convert::check_cluster(context, self.cluster.client_cluster_id()) {
            Err(refusal) => Err(refusal),
            Ok(()) => {
                let parts = self
                    .control
                    .split(header, split::boundaries(message), SPLIT_KEYS_MAX)
                    .await;
                parts.map_err(|error| refuse(error, self.store_id))
            }
        };
        traced.finish(outcome_of(&result));
        Ok(Response::new(
            result.map_or_else(split::error_response, split::response),
        ))
    }

    async fn kv_gc(&self, _: Request<GcRequest>, _: Duration) -> RpcResult<GcResponse> {
        Ok(Response::new(unserved::gc()))
    }

    async fn unsafe_destroy_range(
        &self,
        request: Request<UnsafeDestroyRangeRequest>,
        time: Duration,
    ) -> RpcResult<UnsafeDestroyRangeResponse> {
        const NAME: &str = "unsafe_destroy_range";
        let (_, extensions, message) = request.into_parts();
        let (caller, is_v2) = (
            Caller::of(&extensions)?,
            convert::is_api_v2(message.context.as_ref()),
        );
        let admitted =
            caller
                .permissions()
                .admit_deletion(is_v2, &message.start_key, &message.end_key);
        let message = &message;
        // If access is denied, skip the cluster ID check, because a mismatch error would reveal the
        // cluster's ID.
        let context = message.context.as_ref().filter(|_| admitted.is_ok());
        let call = |deadline| async move {
            admitted.map_err(|denied| strata_txn::Refusal::Abort(caller.refuse(NAME, &denied)))?;
            self.txn.destroy_range(message.clone(), deadline).await
        };
        let ((), region_error, error) = self
            .unary_other(NAME, caller, time, context, Some(&message.start_key), call)
            .await;
        // Move a region error into the error string, because the string is the only error field of
        // this response that Go clients check.
        let error = region_error.map_or(error, |region_error| region_error.message);
        Ok(Response::new(UnsafeDestroyRangeResponse {
            region_error: None,
            error,
        }))
    }

    async fn mvcc_get_by_key(
        &self,
        request: Request<MvccGetByKeyRequest>,
        time: Duration,
    ) -> RpcResult<MvccGetByKeyResponse> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        let call = |deadline| self.txn.mvcc_by_key(message.clone(), deadline);
        let (info, region_error, error) = self
            .unary_other(
                "mvcc_get_by_key",
                caller,
                time,
                message.context.as_ref(),
                Some(&message.key),
                call,
            )
            .await;
        Ok(Response::new(MvccGetByKeyResponse {
            region_error,
            error,
            info: Some(info),
        }))
    }

    async fn mvcc_get_by_start_ts(
        &self,
        request: Request<MvccGetByStartTsRequest>,
        time: Duration,
    ) -> RpcResult<MvccGetByStartTsResponse> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        let call = |deadline| self.txn.mvcc_by_start_ts(message.clone(), deadline);
        let (found, region_error, error) = self
            .unary_other(
                "mvcc_get_by_start_ts",
                caller,
                time,
                message.context.as_ref(),
                None,
                call,
            )
            .await;
        let (key, info) = found.unzip();
        Ok(Response::new(MvccGetByStartTsResponse {
            region_error,
            error,
            key: key.unwrap_or_default(),
            info,
        }))
    }

    async fn get_lock_wait_info(
        &self,
        _: Request<GetLockWaitInfoRequest>,
        _: Duration,
    ) -> RpcResult<GetLockWaitInfoResponse> {
        Ok(Response::new(GetLockWaitInfoResponse {
            entries: self.txn.lock_waiters(),
            ..GetLockWaitInfoResponse::default()
        }))
    }

    async fn get_store_safe_ts(
        &self,
        _: Request<StoreSafeTsRequest>,
        _: Duration,
    ) -> RpcResult<StoreSafeTsResponse> {
        Ok(Response::new(StoreSafeTsResponse::default()))
    }
}
