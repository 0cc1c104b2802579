//! Dispatches each request of a connection to its service or page, and chooses the threads that
//! process it.
//!
//! A call's row in [`strata_proto::rpc`] decides how it is served, and a call without a handler is
//! refused. Only pages go through the router, whose path matching costs as much as a small call.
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
use strata_proto::rpc::{Cost, Method, Rpc, tikv};
use strata_proto::stratapb::Role;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::body::Body as CallBody;
use tonic::codegen::{Body, Service, StdError, http};

use super::api_hook::{ApiHook, ApiRefusal, is_api};
use super::forwarded_host::{Destination, destination, forward};
use super::handlers::{Handler, Handlers};
use super::offload::{LARGE_MESSAGE_BYTES, Offload, Pool};
use super::request_body::{BodyReader, Prefix};
use super::request_memory::{NotAdmitted, RequestMemory};
use super::response_memory::{Held, keep_until_sent};
use super::slots::Slot;
use super::unread::holding;
use super::wire;
use crate::connections::Connections;
use crate::protocol;
use crate::security::{Access, Caller, token};
use crate::transport::RaftTransport;

/// Path prefix of TiKV's service, whose calls may ask to be forwarded.
const TIKV_PATH: &str = "/tikvpb.Tikv/";
const NO_SLOT: &str =
    "too many connections: the node has reached server.max-connections; run `strata why`";
/// The headers that name the compression of a request, and the compressions that the client accepts
/// for the response.
static ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-encoding");
static ACCEPT_ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-accept-encoding");

/// Marks a raw scan of Python's `tikv-client`, which takes a region error for an empty region.
#[derive(Clone, Copy)]
pub(crate) struct IgnoresRegionErrors;

impl IgnoresRegionErrors {
    /// Version 0.4 of the Rust client, which handles region errors, has the same user agent. But it
    /// accepts compressed responses.
    fn applies(headers: &http::HeaderMap) -> bool {
        let agent = headers.get(http::header::USER_AGENT);
        agent.is_some_and(|agent| agent.as_bytes().starts_with(b"tonic/0.10."))
            && !headers.contains_key(&ACCEPT_ENCODING)
    }
}

/// The threads for expensive requests.
pub(crate) struct Pools {
    pub(crate) calls: Pool,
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
#[derive(Clone)]
pub(crate) struct PortServices {
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) memory: Arc<RequestMemory>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) router: Router,
    /// If set, serves `/api`.
    pub(crate) api: Option<ApiHook>,
    /// If set, finds the target store of a TiKV call that asks to be forwarded.
    pub(crate) forwarded_hosts: Option<Arc<Connections>>,
    /// If set, serves Raft message streams from other stores.
    pub(crate) exchange: Option<Arc<RaftTransport>>,
    /// What the connection may access.
    pub(crate) access: Access,
    /// Whether a certificate or a token names the caller.
    pub(crate) is_identified: bool,
    /// If set, checks each request against the access policy.
    pub(crate) caller: Option<Arc<Caller>>,
    /// The connection's slot. A request that outlasts its connection must not hold it.
    pub(crate) slot: Option<Weak<Slot>>,
    /// Closes when an HTTP/1 client does, even if hyper does not notice.
    pub(crate) hangup: Option<tokio::sync::watch::Receiver<()>>,
}

/// The body of a response.
type PortBody = EitherBody<CallBody, RouterBody>;
pub(super) type Responding = BoxFuture<'static, Result<http::Response<PortBody>, Infallible>>;

pub(super) fn ready(response: http::Response<CallBody>) -> Responding {
    std::future::ready(Ok(response.map(EitherBody::Left))).boxed()
}

impl<B> Service<http::Request<B>> for PortServices
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<PortBody>;
    type Error = Infallible;
    type Future = Responding;

    // Both the handlers and the router are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Responding {
        match token::presented(&request, self.access) {
            Some(token) => self.token_request(token, request.map(RouterBody::new)),
            None => (self.meet_stranger(&request)).unwrap_or_else(|| self.dispatch(request)),
        }
    }
}

impl PortServices {
    /// Notes a request without a valid token. If its connection has no certificate either, a browser is
    /// sent to the login form.
    pub(super) fn meet_stranger<B>(&self, request: &http::Request<B>) -> Option<Responding> {
        self.access.limit()?;
        self.slot()?.count_as_page_reader();
        let redirect = token::redirect_to_login(request).filter(|_| self.access == Access::Pages);
        redirect.map(ready)
    }

    fn slot(&self) -> Option<Arc<Slot>> {
        self.slot.as_ref()?.upgrade()
    }

    /// Checks a request against the rights of `caller`, and serves it.
    pub(super) fn dispatch<B>(&self, mut request: http::Request<B>) -> Responding
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let of_call = |response: http::Response<_>| response.map(EitherBody::Left);
        if is_api(request.uri().path())
            && let Some(api) = &self.api
        {
            return self.api_request(api.clone(), request.map(RouterBody::new));
        }
        if let Some(refusal) = self.access.refuse(&request) {
            return ready(refusal);
        }
        if let Some(refusal) = (self.caller.as_ref()).and_then(|caller| caller.admit(&mut request))
        {
            return ready(refusal);
        }
        if !protocol::is_call(request.uri().path()) {
            return self.page_request(request.map(RouterBody::new));
        }
        if let Some(refusal) = protocol::refuse(&request) {
            return ready(refusal);
        }
        let Some((rpc, handler)) = self.handlers.get(request.uri().path()) else {
            return ready(protocol::unknown_method(request.uri().path()).into_http());
        };
        if let Some(refusal) = self.claim_slot(rpc.cost) {
            return ready(Status::unavailable(refusal).into_http());
        }
        if rpc.path == tikv::RawScan::RPC.path && IgnoresRegionErrors::applies(request.headers()) {
            request.extensions_mut().insert(IgnoresRegionErrors);
        }
        let headers = request.headers_mut();
        let is_compressed = headers
            .get(&ENCODING)
            .is_some_and(|name| name != "identity");
        if !is_compressed {
            headers.remove(&ACCEPT_ENCODING);
        }
        let destination = match &self.forwarded_hosts {
            Some(connections) if rpc.path.starts_with(TIKV_PATH) => {
                destination(connections, request.headers_mut())
            }
            _ => Destination::Here,
        };
        match destination {
            Destination::Here => match rpc.cost {
                Cost::Values => self.unary(handler, request),
                Cost::Batch => handler(request.map(CallBody::new))
                    .map(of_call)
                    .map(Ok)
                    .boxed(),
                Cost::Regions => self.control_call(rpc, handler, request, true),
                Cost::Small | Cost::Timestamps => {
                    self.control_call(rpc, handler, request, is_compressed)
                }
            },
            Destination::At(channel) => {
                // If a node acts for a user, the request's caller is not the connection's.
                if let Ok(caller) = Caller::of(request.extensions()).cloned() {
                    caller.sign(request.headers_mut());
                }
                let response = forward(channel, request.map(CallBody::new));
                async move { Ok(of_call(response.await)) }.boxed()
            }
            Destination::Unknown(refusal) => ready(refusal.into_http()),
        }
    }

    fn page_request(&self, request: http::Request<RouterBody>) -> Responding {
        let limited = self.slot().filter(|_| self.access != Access::All);
        let counted = match limited.map(|slot| slot.begin_open_page()) {
            Some(None) => {
                let status = http::StatusCode::TOO_MANY_REQUESTS;
                return ready(protocol::refusal(status, "too many unread pages"));
            }
            counted => counted.flatten(),
        };
        let responding = (self.pools.pages.offload()).run(self.router.clone().call(request));
        Box::pin(async move {
            let Ok(mut response) = responding.await;
            if let Some(counted) = counted {
                response = response.map(|body| holding(body, counted));
            }
            Ok(response.map(EitherBody::Right))
        })
    }

    fn api_request(&self, api: ApiHook, mut request: http::Request<RouterBody>) -> Responding {
        if let Some(caller) = &self.caller {
            request.extensions_mut().insert(caller.address);
        }
        if let Some(hangup) = &self.hangup {
            request.extensions_mut().insert(hangup.clone());
        }
        let user = self.api_user();
        let slot = self.slot.clone();
        Box::pin(async move {
            let mut response = api(user, request).await;
            if let Some(slot) = slot.and_then(|slot| slot.upgrade()) {
                response = response.map(|body| slot.unread().watch(body));
            }
            Ok(response.map(EitherBody::Right))
        })
    }

    /// Admits the caller to the HTTP API, and returns its user.
    fn api_user(&self) -> Result<Option<String>, ApiRefusal> {
        if let Some(limit) = self.access.limit() {
            return Err(ApiRefusal::Denied(limit.to_owned()));
        }
        let caller = self.caller.as_ref().expect("a node identifies its callers");
        if let Some(reason) = caller.node_rejection() {
            return Err(ApiRefusal::Unavailable(reason));
        }
        caller
            .require(Role::Client, "/api")
            .map_err(ApiRefusal::Denied)?;
        match self.claim_slot(Cost::Values) {
            Some(reason) => Err(ApiRefusal::Unavailable(reason)),
            None => Ok(self.is_identified.then(|| caller.name().to_owned())),
        }
    }

    /// Gives the connection the kind of slot that a call needs. Returns a refusal if none is free.
    pub(super) fn claim_slot(&self, cost: Cost) -> Option<&'static str> {
        let (slot, caller) = self.slot().zip(self.caller.as_ref())?;
        if caller.acts_as_node() {
            slot.promote_to_node();
        }
        // The handler refuses an unknown user, with a more useful error.
        if !slot.is_guest() || !caller.is_known() {
            return None;
        }
        slot.promote_to_client(caller.name());
        let uses_keys = matches!(cost, Cost::Values | Cost::Batch);
        (uses_keys && slot.is_guest()).then(|| {
            slot.refuse();
            NO_SLOT
        })
    }

    /// Passes a control call to its handler. A control call carries no user data, and never waits
    /// for the memory budget.
    fn control_call<B>(
        &self,
        rpc: &'static Rpc,
        handler: Handler,
        request: http::Request<B>,
        is_expensive: bool,
    ) -> Responding
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError>,
    {
        let mut request = request.map(BodyReader::new);
        let offload = self.pools.calls.offload().clone();
        Box::pin(async move {
            // Do not wait for the first message of a stream, because its client may wait for the
            // response headers before it sends one.
            if !rpc.streams_requests
                && let Err(status) = request.body_mut().peek().await
            {
                return Ok(status.into_http().map(EitherBody::Left));
            }
            let is_large = request.body().prefix().is_some_and(Prefix::is_expensive);
            let call = handler(request.map(CallBody::new));
            let response = match is_expensive || is_large {
                true => offload.run(call).await.map(|body| offload.body(body)),
                false => call.await,
            };
            Ok(response.map(EitherBody::Left))
        })
    }

    /// Passes a unary call to its handler once there is memory for its message.
    fn unary<B>(&self, handler: Handler, request: http::Request<B>) -> Responding
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError>,
    {
        let (memory, mut request) = (self.memory.clone(), request.map(BodyReader::new));
        let offload = self.pools.calls.offload().clone();
        Box::pin(async move {
            let response = match memory.admit(&mut request).await {
                Ok(_reservation) => {
                    let is_expensive = request.body().prefix().is_some_and(Prefix::is_expensive);
                    let call = handler(request.map(CallBody::new));
                    let response = match is_expensive {
                        true => offload.run(call).await,
                        false => call.await,
                    };
                    prepare_body(response, &offload)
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
