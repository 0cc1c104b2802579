//! What transactions need from their environment. Not a stable API: it exists for the simulator.

use crate::Route;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::{errorpb, kvrpcpb};

pub use futures::future::BoxFuture;
pub use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
pub use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;

/// The cluster, a clock and an executor.
///
/// A call may make a single attempt: the caller retries with backoff. It should end within its `timeout`.
pub trait Backend: Send + Sync {
    /// A timestamp that was allocated after this call began.
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>>;

    /// The region at a position, and its leader. The route may be stale, but must cover the position.
    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>>;

    /// Sends a request, whose context is complete, to the route's leader, at most once. A region error is
    /// returned as a failure (see [`take_region_error`]), after correcting any cached route.
    fn send(
        &self,
        route: Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>>;

    /// The cluster ID that requests carry, so that the stores of another cluster refuse them; 0: none.
    fn cluster_id(&self) -> u64 {
        0
    }

    /// Monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;

    /// Runs a task in the background. Dropping a pessimistic transaction calls this too, so a backend
    /// that simulates a crash must accept the call while it drops futures, and discard the task.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

/// A place in the key space. Keys are in the memcomparable encoding, like region boundaries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// This key.
    At(Bytes),
    /// The keys just below this one; empty: the end of the key space.
    Before(Bytes),
}

/// Why a call has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// It was not executed and never will be. Another attempt may succeed.
    Retry(String),
    /// It may have been executed, or may be executed later.
    Unknown(String),
    /// It was not executed, because the request or its response is too large.
    TooLarge,
    /// It was not executed, and another attempt would fail too.
    Fatal(String),
}

impl From<&errorpb::Error> for Failure {
    fn from(error: &errorpb::Error) -> Self {
        use crate::verdict::{Verdict, describe, judge};
        match judge(error) {
            Verdict::Unknown { message, .. } => Self::Unknown(message),
            Verdict::Fail(crate::Error::EntryTooLarge { .. }) => Self::TooLarge,
            Verdict::Fail(error) => Self::Fatal(error.to_string()),
            _ => Self::Retry(describe(error)),
        }
    }
}

/// A request with the type of its response.
pub(super) trait Command: Send {
    type Response: Send;
    fn into_request(self, context: kvrpcpb::Context) -> Request;
    fn from_response(response: Response) -> Option<Self::Response>;
}

/// Passes every command that transactions send to a macro: variant, request, response and gRPC method.
macro_rules! with_commands {
    ($apply:ident) => {
        $apply! {
            Get GetRequest GetResponse kv_get,
            BatchGet BatchGetRequest BatchGetResponse kv_batch_get,
            Scan ScanRequest ScanResponse kv_scan,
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
                _ => None,
            }
        }
    };
}
with_commands!(implement_commands);
