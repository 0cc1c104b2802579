//! The interface between transactions and their environment. It exists for the simulator.

use crate::Route;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, ErasRequest, ErasResponse, ErasureList, HistoryRequest,
    HistoryResponse, SurveyRequest, SurveyResponse,
};
use strata_proto::{errorpb, kvrpcpb};

pub use futures::future::BoxFuture;
pub use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
pub use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;

/// Provides access to the cluster, a clock and an executor.
///
/// A method need not retry, because the caller retries with backoff. It should return within its
/// `timeout`.
pub trait Backend: Send + Sync {
    /// Returns a timestamp that was allocated after this call began.
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>>;

    /// Returns the region at a position, with its leader. The route may be stale, but must cover
    /// the position.
    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>>;

    /// Sends a request to the route's leader, without retrying. The request's context is already
    /// filled in. If the response has a region error (see [`take_region_error`]), the backend must
    /// update its cached route, if any, and return a failure.
    fn send(
        &self,
        route: Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>>;

    /// Like [`Backend::send`], for a page of changes. Any error in the response is a failure.
    fn changes(
        &self,
        _route: Arc<Route>,
        _request: ChangesRequest,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<ChangesResponse, Failure>> {
        no_feed()
    }

    /// Requests one page of a store's survey.
    fn survey(
        &self,
        _store_id: u64,
        _request: SurveyRequest,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<SurveyResponse, Failure>> {
        no_feed()
    }

    /// Lists the erasures after a number.
    fn erasures(
        &self,
        _after_number: u64,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasureList, Failure>> {
        no_feed()
    }

    /// Checks that the cluster continues a history. By default, it always does.
    fn history(
        &self,
        _request: HistoryRequest,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<HistoryResponse, Failure>> {
        Box::pin(async { Ok(HistoryResponse::default()) })
    }

    /// Lists the eras that name versions.
    fn eras(
        &self,
        _request: ErasRequest,
        _timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasResponse, Failure>> {
        Box::pin(async { Err(Failure::Fatal("the backend has no eras".into())) })
    }

    /// Returns the cluster ID to put in requests. A store refuses a request that has the ID of
    /// another cluster. Zero means no ID.
    fn cluster_id(&self) -> u64 {
        0
    }

    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;

    /// Runs a task in the background.
    ///
    /// This method is also called when a pessimistic transaction is dropped. A backend that
    /// simulates a crash by dropping futures may therefore receive this call during the crash. It
    /// must then discard the task.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

fn no_feed<T>() -> BoxFuture<'static, Result<T, Failure>> {
    Box::pin(async { Err(Failure::Fatal("the backend has no change feed".into())) })
}

/// A position in the key space. Keys use the memcomparable encoding, like region boundaries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// Exactly this key.
    At(Bytes),
    /// The keys just below this one. An empty key means the end of the key space.
    Before(Bytes),
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The request was not executed and never will be. A retry may succeed.
    Retry(String),
    /// The request may have been executed, or may be executed later.
    Unknown(String),
    /// The request was not executed, because it or its response is too large.
    TooLarge,
    /// The request was not executed, and a retry would fail too.
    Fatal(String),
}

impl From<&errorpb::Error> for Failure {
    fn from(error: &errorpb::Error) -> Self {
        use crate::reaction::{Reaction, describe, judge};
        match judge(error) {
            Reaction::Unknown { message, .. } => Self::Unknown(message),
            Reaction::Fail(crate::Error::EntryTooLarge { .. }) => Self::TooLarge,
            Reaction::Fail(error) => Self::Fatal(error.to_string()),
            _ => Self::Retry(describe(error)),
        }
    }
}

/// A request type, associated with its response type.
pub(super) trait Command: Send {
    type Response: Send;
    fn into_request(self, context: kvrpcpb::Context) -> Request;
    fn from_response(response: Response) -> Option<Self::Response>;
}

/// Invokes a macro with the variant, request type, response type and gRPC method of each
/// transactional command.
macro_rules! with_commands {
    ($apply:ident) => {
        $apply! {
            Get GetRequest GetResponse kv_get,
            BatchGet BatchGetRequest BatchGetResponse kv_batch_get,
            Scan ScanRequest ScanResponse kv_scan,
            ScanLock ScanLockRequest ScanLockResponse kv_scan_lock,
            Prewrite PrewriteRequest PrewriteResponse kv_prewrite,
            Commit CommitRequest CommitResponse kv_commit,
            BatchRollback BatchRollbackRequest BatchRollbackResponse kv_batch_rollback,
            PessimisticLock PessimisticLockRequest PessimisticLockResponse kv_pessimistic_lock,
            PessimisticRollback PessimisticRollbackRequest PessimisticRollbackResponse kv_pessimistic_rollback,
            TxnHeartBeat TxnHeartBeatRequest TxnHeartBeatResponse kv_txn_heart_beat,
            CheckTxnStatus CheckTxnStatusRequest CheckTxnStatusResponse kv_check_txn_status,
            CheckSecondaryLocks CheckSecondaryLocksRequest CheckSecondaryLocksResponse kv_check_secondary_locks,
            ResolveLock ResolveLockRequest ResolveLockResponse kv_resolve_lock,
            DeleteRange DeleteRangeRequest DeleteRangeResponse kv_delete_range
        }
    };
}
pub(super) use with_commands;

macro_rules! implement_commands {
    ($($variant:ident $request:ident $response:ident $method:ident),*) => {
        $(impl Command for kvrpcpb::$request {
            type Response = kvrpcpb::$response;

            fn into_request(mut self, context: kvrpcpb::Context) -> Request {
                self.context = Some(context);
                Request::$variant(self)
            }

            fn from_response(response: Response) -> Option<Self::Response> {
                match response {
                    Response::$variant(response) => Some(response),
                    _ => None,
                }
            }
        })*

        /// Removes the region error from the response to a transaction's request.
        pub fn take_region_error(response: &mut Response) -> Option<errorpb::Error> {
            match response {
                $(Response::$variant(response) => response.region_error.take(),)*
                // Only the simulator sends this, to imitate other clients.
                Response::Cleanup(response) => response.region_error.take(),
                _ => None,
            }
        }
    };
}
with_commands!(implement_commands);
