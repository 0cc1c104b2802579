//! The clock, executor and transport of a client: tokio and gRPC, or those of a [`Simulator`].
//!
//! Only the calls in [`Request`] and the `BatchCommands` stream can be simulated. They pass
//! as messages, without being encoded.

use crate::Connection;
use crate::rpc::{MESSAGE_BYTES_MAX, timed};
use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use futures::stream::BoxStream;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::stratapb::clerk_client::ClerkClient;
use strata_proto::stratapb::feed_client::FeedClient;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::tikvpb::{
    BatchCommandsRequest, BatchCommandsResponse, batch_commands_request, batch_commands_response,
};
use strata_proto::{kvrpcpb, pdpb, stratapb};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::{ConnectError, Status};

tokio::task_local! {
    /// The client of the HTTP API for which a node runs this task. Requests name it, so that a store can
    /// list it as the caller of a slow request.
    pub static HTTP_CLIENT: Option<SocketAddr>;
}

pub(crate) fn http_client() -> Option<SocketAddr> {
    HTTP_CLIENT.try_with(|client| *client).ok().flatten()
}

/// Replaces tokio and the network for one client.
pub trait Simulator: Send + Sync {
    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Completes once [`Self::now`] has reached `at`.
    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()>;

    /// Runs a task in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Makes a unary call, which need never complete. `time` is the timeout that the node receives.
    /// Dropping the future cancels the call.
    fn call(&self, address: &str, request: Request, time: Duration) -> Reply<Response>;

    /// Opens a `BatchCommands` stream. Dropping the responses resets it.
    fn open_stream(&self, address: &str, requests: Requests) -> Reply<Responses>;

    /// Returns whether the client should behave as if it had many calls in flight, and use streams.
    fn is_busy(&self) -> bool;
}

/// The pending result of a simulated call.
pub type Reply<T> = BoxFuture<'static, Result<T, Lost>>;
/// The messages that a client sends on a stream.
pub type Requests = BoxStream<'static, BatchCommandsRequest>;
/// The messages that a client receives on a stream.
pub type Responses = BoxStream<'static, Result<BatchCommandsResponse, Lost>>;

/// Why a simulated call has no response.
#[derive(Debug, Clone, Copy)]
pub enum Lost {
    /// The node refused the connection.
    NeverSent,
    /// The connection broke, so the request may have been executed.
    Broken,
}

impl Lost {
    pub(crate) fn status(self) -> Status {
        match self {
            Self::NeverSent => Status::from_error(Box::new(ConnectError("refused".into()))),
            Self::Broken => Status::unavailable("the connection broke"),
        }
    }
}

/// What a client runs on. The default is tokio and gRPC, which costs one branch per use.
#[derive(Clone, Default)]
pub struct Environment(Option<Arc<Simulated>>);

struct Simulated {
    simulator: Arc<dyn Simulator>,
    /// Represents the simulator's time zero. Only differences between instants affect a run.
    origin: Instant,
}

impl Simulated {
    fn sleep_until(&self, at: Instant) -> BoxFuture<'_, ()> {
        self.simulator.sleep_until(at - self.origin)
    }
}

impl Environment {
    pub(crate) fn simulated(simulator: Arc<dyn Simulator>) -> Self {
        let origin = Instant::now();
        Self(Some(Arc::new(Simulated { simulator, origin })))
    }

    pub(crate) fn simulator(&self) -> Option<&dyn Simulator> {
        self.0.as_ref().map(|simulated| &*simulated.simulator)
    }

    /// Returns the monotonic time.
    pub fn now(&self) -> Instant {
        match &self.0 {
            None => Instant::now(),
            Some(simulated) => simulated.origin + simulated.simulator.now(),
        }
    }

    /// Completes after `time`.
    pub fn sleep(&self, time: Duration) -> impl Future<Output = ()> {
        self.sleep_until(self.now() + time)
    }

    /// Completes once [`Self::now`] has reached `at`.
    pub async fn sleep_until(&self, at: Instant) {
        match &self.0 {
            None => tokio::time::sleep_until(at).await,
            Some(simulated) => simulated.sleep_until(at).await,
        }
    }

    /// Returns the output of `future`, or `None` if it takes longer than `time`.
    pub async fn timeout<F: Future>(&self, time: Duration, future: F) -> Option<F::Output> {
        let Some(simulated) = &self.0 else {
            return tokio::time::timeout(time, future).await.ok();
        };
        match select(pin!(future), simulated.sleep_until(self.now() + time)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }

    /// Runs a task in the background, even if the returned future is dropped. That future yields the
    /// task's output, or `None` if the task has panicked.
    pub fn start<F>(&self, task: F) -> impl Future<Output = Option<F::Output>> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let Some(simulator) = self.simulator() else {
            return Either::Left(tokio::spawn(task).map(Result::ok));
        };
        let (sender, output) = tokio::sync::oneshot::channel();
        simulator.spawn(Box::pin(task.map(|value| drop(sender.send(value)))));
        Either::Right(output.map(Result::ok))
    }

    /// Runs a task in the background, on the current runtime unless another is given. Its requests
    /// name the same [`HTTP_CLIENT`] as the caller's.
    pub(crate) fn spawn(
        &self,
        runtime: Option<&Handle>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = HTTP_CLIENT.scope(http_client(), task);
        match (self.simulator(), runtime) {
            (Some(simulator), _) => simulator.spawn(Box::pin(task)),
            (None, Some(runtime)) => drop(runtime.spawn(task)),
            (None, None) => drop(tokio::spawn(task)),
        }
    }
}

/// A unary call in flight. It is boxed, because gRPC's large future would enlarge every enclosing
/// future.
pub(crate) type Calling<T> = BoxFuture<'static, tonic::Result<tonic::Response<T>>>;

/// Sends a variant of [`Request`] through a simulator, and returns a [`Calling`] for the same variant
/// of [`Response`].
macro_rules! simulate {
    ($simulator:ident, $address:expr, $variant:ident($request:expr), $time:expr) => {{
        use $crate::environment::{Calling, Lost, Request, Response};
        let reply = $simulator.call($address, Request::$variant($request), $time);
        let calling: Calling<_> = Box::pin(async move {
            match reply.await.map_err(Lost::status)? {
                Response::$variant(response) => Ok(tonic::Response::new(response)),
                _ => panic!("the simulator responded to another call"),
            }
        });
        calling
    }};
}
pub(crate) use simulate;

macro_rules! define_calls {
    ($($variant:ident $client:ident $method:ident
       $package:ident $request:ident $response:ident,)*) => {
        /// The request of a unary call.
        #[derive(Debug)]
        #[allow(missing_docs, clippy::large_enum_variant)]
        pub enum Request {
            $($variant($package::$request),)*
            /// A transactional command that is not sent on a stream.
            Command(batch_commands_request::request::Cmd),
            /// One request of a timestamp stream, for this many timestamps.
            Timestamps(u32),
        }

        /// The response to the [`Request`] of the same name.
        #[derive(Debug)]
        #[allow(missing_docs, clippy::large_enum_variant)]
        pub enum Response {
            $($variant($package::$response),)*
            Command(batch_commands_response::response::Cmd),
            Timestamps(pdpb::TsoResponse),
        }

        impl Environment {
            $(pub(crate) fn $method(
                &self,
                connection: Connection,
                request: $package::$request,
                time: Duration,
            ) -> Calling<$package::$response> {
                let Some(simulator) = self.simulator() else {
                    let mut client = $client::new(connection)
                        .max_decoding_message_size(MESSAGE_BYTES_MAX)
                        .max_encoding_message_size(MESSAGE_BYTES_MAX);
                    return Box::pin(async move { client.$method(timed(request, time)).await });
                };
                simulate!(simulator, connection.address(), $variant(request), time)
            })*
        }
    };
}

define_calls! {
    Members PdClient get_members pdpb GetMembersRequest GetMembersResponse,
    Region PdClient get_region pdpb GetRegionRequest GetRegionResponse,
    PreviousRegion PdClient get_prev_region pdpb GetRegionRequest GetRegionResponse,
    Store PdClient get_store pdpb GetStoreRequest GetStoreResponse,
    Get TikvClient raw_get kvrpcpb RawGetRequest RawGetResponse,
    Put TikvClient raw_put kvrpcpb RawPutRequest RawPutResponse,
    Delete TikvClient raw_delete kvrpcpb RawDeleteRequest RawDeleteResponse,
    Swap TikvClient raw_compare_and_swap kvrpcpb RawCompareAndSwapRequest RawCompareAndSwapResponse,
    BatchGet TikvClient raw_batch_get kvrpcpb RawBatchGetRequest RawBatchGetResponse,
    BatchPut TikvClient raw_batch_put kvrpcpb RawBatchPutRequest RawBatchPutResponse,
    Scan TikvClient raw_scan kvrpcpb RawScanRequest RawScanResponse,
    DeleteRange TikvClient raw_delete_range kvrpcpb RawDeleteRangeRequest RawDeleteRangeResponse,
    OpenSession ClerkClient open_session stratapb OpenSessionRequest OpenSessionResponse,
    Execute ClerkClient execute stratapb ExecuteRequest ExecuteResponse,
    Changes FeedClient changes stratapb ChangesRequest ChangesResponse,
    Survey FeedClient survey stratapb SurveyRequest SurveyResponse,
    Erasures StrataClient erasures stratapb ErasuresRequest ErasureList,
    History StrataClient history stratapb HistoryRequest HistoryResponse,
    Eras StrataClient eras stratapb ErasRequest ErasResponse,
}
