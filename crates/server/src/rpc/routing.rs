//! Dispatches each request of a connection to its service or page, and chooses the threads that
//! process it.
//!
//! Nearly all of a node's calls are TiKV calls, and these go directly to their service. All other
//! requests go through the router. The router's path matching costs as much as executing a small
//! call.
//!
//! Pages, compressed and large messages, and lists of all regions are [offloaded](super::offload).
//!
//! A response is compressed only if its request was compressed. The `grpc-accept-encoding` header
//! is not enough, because most clients send it even if they do not need compression.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body as RouterBody;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use http_body_util::Either as EitherBody;
use strata_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body as CallBody;
use tonic::codegen::{Body, Service, StdError, http};

use super::forwarded_host::{Destination, ForwardedHosts, forward};
use super::offload::{LARGE_MESSAGE_BYTES, Offload, Pool};
use super::request_body::{Prefix, RequestBody};
use super::request_memory::{NotAdmitted, RequestMemory};
use super::response_memory::{Held, keep_until_sent};
use super::slots::Slot;
use super::wire;
use crate::protocol;
use crate::security::{Access, Caller};
use crate::transport::ExchangeServer;

/// Path prefix of TiKV's service.
const TIKV_PATH: &str = "/tikvpb.Tikv/";
/// Path of the TiKV call that multiplexes many commands.
const BATCH_PATH: &str = "/tikvpb.Tikv/BatchCommands";
/// Calls outside TiKV's service that carry values.
const VALUE_PATHS: [&str; 4] = [
    "/stratapb.Feed/Changes",
    "/stratapb.Clerk/Execute",
    "/stratapb.Bulk/Dump",
    "/stratapb.Bulk/Load",
];
/// Calls whose cost grows with the number of regions, even if the request is small.
const LIST_PATHS: [&str; 6] = [
    "/stratapb.Feed/Survey",
    "/pdpb.PD/QueryRegion",
    "/pdpb.PD/ScanRegions",
    "/pdpb.PD/BatchScanRegions",
    "/stratapb.Strata/Status",
    "/stratapb.Strata/Usage",
];
/// The path of the timestamp stream. Its messages have a small size limit, because they are decoded
/// on the network threads.
pub(crate) const TSO_PATH: &str = "/pdpb.PD/Tso";
pub(crate) const TSO_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Calls that go through the router and have a streaming request.
const STREAM_PATHS: [&str; 3] = [
    TSO_PATH,
    "/pdpb.PD/QueryRegion",
    "/stratapb.StoreTransport/SendSnapshot",
];
/// The headers that name the compression of a request, and the compressions that the client accepts
/// for the response.
static ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-encoding");
static ACCEPT_ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-accept-encoding");

/// The service that handles `BatchCommands` calls.
pub(crate) type BatchService =
    Arc<dyn Fn(Offload, http::Request<CallBody>) -> http::Response<CallBody> + Send + Sync>;

/// The threads for expensive requests.
pub(crate) struct Pools {
    calls: Pool,
    pages: Pool,
}

impl Pools {
    /// Starts the pools. The pool for calls gets as many threads as the network runtime.
    pub(crate) fn start() -> Arc<Self> {
        let threads = Handle::current().metrics().num_workers();
        Arc::new(Pools {
            calls: Pool::start("offload-calls", threads),
            pages: Pool::start("offload-pages", 1),
        })
    }
}

/// The services and routes of a port.
pub(crate) struct PortServices<T> {
    pub(crate) tikv: TikvServer<T>,
    /// If set, serves `BatchCommands` in place of `tikv`.
    pub(crate) batch: Option<BatchService>,
    pub(crate) memory: Arc<RequestMemory>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) router: Router,
    /// If set, finds the target store of a TiKV call that asks to be forwarded.
    pub(crate) forwarded_hosts: Option<ForwardedHosts>,
    /// If set, serves Raft message streams from other stores.
    pub(crate) exchange: Option<ExchangeServer>,
    /// What the connection may access.
    pub(crate) access: Access,
    /// If set, checks each request against the access policy.
    pub(crate) caller: Option<Arc<Caller>>,
    /// The connection's slot. A request that outlasts its connection must not hold it.
    pub(crate) slot: Option<Weak<Slot>>,
}

impl<T> Clone for PortServices<T> {
    fn clone(&self) -> Self {
        PortServices {
            tikv: self.tikv.clone(),
            batch: self.batch.clone(),
            memory: self.memory.clone(),
            pools: self.pools.clone(),
            router: self.router.clone(),
            forwarded_hosts: self.forwarded_hosts.clone(),
            exchange: self.exchange.clone(),
            access: self.access,
            caller: self.caller.clone(),
            slot: self.slot.clone(),
        }
    }
}

/// The body of a response.
type PortBody = EitherBody<CallBody, RouterBody>;
type Responding = BoxFuture<'static, Result<http::Response<PortBody>, Infallible>>;

impl<T, B> Service<http::Request<B>> for PortServices<T>
where
    T: Tikv,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<PortBody>;
    type Error = Infallible;
    type Future = Responding;

    // Both the TiKV service and the router are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<B>) -> Responding {
        let of_call = |response: http::Response<_>| response.map(EitherBody::Left);
        let of_router = |response: http::Response<_>| response.map(EitherBody::Right);
        let ready = |response| std::future::ready(Ok(of_call(response))).boxed();
        if let Some(refusal) = self.access.refuse(&request) {
            return ready(refusal);
        }
        if let Some(refusal) = (self.caller.as_ref()).and_then(|caller| caller.admit(&mut request))
        {
            return ready(refusal);
        }
        if !protocol::is_call(request.uri().path()) {
            let response = self.pools.pages.offload().run(self.router.call(request));
            return async move { response.await.map(of_router) }.boxed();
        }
        if let Some(refusal) = protocol::refuse(&request) {
            return ready(refusal);
        }
        if let Some(refusal) = self.claim_slot(request.uri().path()) {
            return ready(refusal.into_http());
        }
        let headers = request.headers_mut();
        let is_compressed = headers
            .get(&ENCODING)
            .is_some_and(|name| name != "identity");
        if !is_compressed {
            headers.remove(&ACCEPT_ENCODING);
        }
        let path = request.uri().path();
        if !path.starts_with(TIKV_PATH) {
            if VALUE_PATHS.contains(&path) {
                return self.unary(self.router.clone(), request, |response| {
                    response.map(CallBody::new)
                });
            }
            let is_expensive = is_compressed || LIST_PATHS.contains(&path);
            return self.control_call(request, is_expensive);
        }
        let destination = match &self.forwarded_hosts {
            Some(hosts) => hosts.destination(request.headers_mut()),
            None => Destination::Here,
        };
        match (destination, &self.batch) {
            (Destination::Here, Some(batch)) if request.uri().path() == BATCH_PATH => {
                let offload = self.pools.calls.offload().clone();
                ready(batch(offload, request.map(CallBody::new)))
            }
            (Destination::Here, _) => self.unary(self.tikv.clone(), request, |response| response),
            (Destination::At(channel), _) => {
                if let Some(caller) = &self.caller {
                    caller.sign(request.headers_mut());
                }
                let response = forward(channel, request.map(CallBody::new));
                async move { Ok(of_call(response.await)) }.boxed()
            }
            (Destination::Unknown(refusal), _) => ready(refusal.into_http()),
        }
    }
}

impl<T> PortServices<T> {
    /// Gives the connection the kind of slot that a call needs. Returns a refusal if none is free.
    fn claim_slot(&self, path: &str) -> Option<Status> {
        let (slot, caller) = self.slot.as_ref()?.upgrade().zip(self.caller.as_ref())?;
        if caller.acts_as_node() {
            slot.promote_to_node();
        }
        // The handler refuses an unknown user, with a more useful error.
        if !slot.is_guest() || !caller.is_known() {
            return None;
        }
        slot.promote_to_client(caller.name());
        let uses_keys = path.starts_with(TIKV_PATH) || VALUE_PATHS.contains(&path);
        (uses_keys && slot.is_guest()).then(|| {
            slot.demote();
            Status::unavailable("too many connections: the node has reached server.max-connections; run `strata why`")
        })
    }

    /// Passes a control call to the router. A control call carries no user data, and never waits
    /// for the memory budget.
    fn control_call<B>(&self, request: http::Request<B>, is_expensive: bool) -> Responding
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError>,
    {
        let (mut router, mut request) = (self.router.clone(), request.map(RequestBody::new));
        let offload = self.pools.calls.offload().clone();
        // Do not wait for the first message of a stream, because its client may wait for the
        // response headers before it sends one.
        let is_stream = STREAM_PATHS.contains(&request.uri().path());
        Box::pin(async move {
            if !is_stream && let Err(status) = request.body_mut().peek().await {
                return Ok(status.into_http().map(EitherBody::Left));
            }
            if is_expensive || request.body().prefix().is_some_and(Prefix::is_expensive) {
                let response = offload.run(router.call(request)).await?;
                return Ok(response.map(|body| EitherBody::Left(offload.body(CallBody::new(body)))));
            }
            Ok(router.call(request).await?.map(EitherBody::Right))
        })
    }

    /// Passes a unary call to its service once there is memory for its message.
    fn unary<S, B>(
        &self,
        mut service: S,
        request: http::Request<B>,
        into_call: fn(S::Response) -> http::Response<CallBody>,
    ) -> Responding
    where
        S: Service<http::Request<RequestBody<B>>, Error = Infallible> + Send + 'static,
        S::Future: Send + 'static,
        S::Response: Send + 'static,
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError>,
    {
        let (memory, mut request) = (self.memory.clone(), request.map(RequestBody::new));
        let offload = self.pools.calls.offload().clone();
        Box::pin(async move {
            let response = match memory.admit(&mut request).await {
                Ok(_reservation) => {
                    let response = match request.body().prefix().is_some_and(Prefix::is_expensive) {
                        true => offload.run(service.call(request)).await?,
                        false => service.call(request).await?,
                    };
                    prepare_body(into_call(response), &offload)
                }
                Err(NotAdmitted::Failed(status)) => status.into_http(),
                Err(NotAdmitted::Busy) => {
                    Box::pin(request.into_body().discard()).await;
                    wire::busy("the memory limit for requests is reached")
                }
            };
            Ok(response.map(EitherBody::Left))
        })
    }
}

/// Keeps a unary response's memory reserved until the response is sent. If encoding the response is
/// expensive, the encoding is offloaded.
fn prepare_body(response: http::Response<CallBody>, offload: &Offload) -> http::Response<CallBody> {
    let bytes = response.extensions().get().map_or(0, Held::bytes);
    let response = keep_until_sent(response);
    match bytes >= LARGE_MESSAGE_BYTES || response.headers().contains_key(&ENCODING) {
        true => response.map(|body| offload.body(body)),
        false => response,
    }
}
