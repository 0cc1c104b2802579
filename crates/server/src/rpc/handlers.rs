//! Connects the rows of [`strata_proto::rpc`] to the functions that serve them.
//!
//! A function receives its service, the decoded request, and the time that its row allows. Framing,
//! compression and size limits are compiled once for all unary calls ([`strata_proto::unary`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_proto::codec::BoundedCodec;
use strata_proto::rpc::{Cost, Method, Rpc};
use strata_proto::unary::{AnyMessage, Received, UnaryCodec};
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::{BoxStream, http};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

use super::deadline::allowed_time;
use crate::config::Config;

/// The size limit of messages with [`Cost::Timestamps`].
const TIMESTAMP_MESSAGE_BYTES_MAX: usize = 4 << 10;

pub(crate) type RpcResult<T> = Result<Response<T>, Status>;

/// Serves one RPC. Nothing is decoded until the future is polled, so it can be offloaded.
pub(crate) type Handler =
    Arc<dyn Fn(http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> + Send + Sync>;

/// Serves one unary RPC, whose messages it converts itself.
type UnaryHandler = Arc<
    dyn Fn(Request<Received>, Duration) -> BoxFuture<'static, RpcResult<AnyMessage>> + Send + Sync,
>;

/// A function that serves requests `Q` for a service `S`, and returns a future `F`.
type Serve<S, Q, F> = fn(Arc<S>, Request<Q>, Duration) -> F;

/// Adds methods of a service to [`Handlers`]. `$kind` names the function that adds each one.
#[macro_export]
macro_rules! add_handlers {
    ($handlers:ident.$kind:ident($service:expr), $($rpc:path => $method:ident),+ $(,)?) => {$(
        $handlers.$kind($rpc, $service, |service, request, time| async move {
            service.$method(request, time).await
        });
    )+};
}

/// The handlers of a port.
///
/// Adding a handler panics if its RPC already has one, or if the row's streams do not match.
pub struct Handlers {
    config: Arc<Config>,
    by_path: HashMap<&'static str, (&'static Rpc, Handler)>,
}

impl Handlers {
    /// Creates an empty set, with the size limit and the timeouts of `config`.
    pub fn new(config: &Config) -> Self {
        Handlers {
            config: Arc::new(config.clone()),
            by_path: HashMap::new(),
        }
    }

    pub(crate) fn get(&self, path: &str) -> Option<(&'static Rpc, Handler)> {
        self.by_path.get(path).cloned()
    }

    /// Adds the handler of an RPC without streams.
    pub fn unary<M: Method, S: Send + Sync + 'static, F>(
        &mut self,
        _: M,
        service: &Arc<S>,
        serve: Serve<S, M::Request, F>,
    ) where
        F: Future<Output = RpcResult<M::Response>> + Send + 'static,
    {
        let service = service.clone();
        self.untyped_unary(
            M::RPC,
            Arc::new(move |request, time| {
                let service = service.clone();
                Box::pin(async move {
                    let (metadata, extensions, message) = request.into_parts();
                    let request = Request::from_parts(metadata, extensions, message.decode()?);
                    let response = serve(service, request, time).await?;
                    Ok(response.map(|message| Box::new(message) as AnyMessage))
                })
            }),
        );
    }

    pub(crate) fn untyped_unary(&mut self, rpc: &'static Rpc, serve: UnaryHandler) {
        assert!(!rpc.streams_requests && !rpc.streams_responses, "{rpc:?}");
        let config = self.config.clone();
        self.add(
            rpc,
            Arc::new(move |request| {
                let config = config.clone();
                let serve = serve.clone();
                Box::pin(async move {
                    let call = service_fn(|request: Request<Received>| {
                        let time = allowed_time(rpc, request.metadata(), &config);
                        serve(request, time)
                    });
                    grpc(UnaryCodec, rpc, &config).unary(call, request).await
                })
            }),
        );
    }

    /// Adds the handler of an RPC with one request and a stream of responses.
    pub(crate) fn server_streaming<M: Method, S: Send + Sync + 'static, F>(
        &mut self,
        _: M,
        service: &Arc<S>,
        serve: Serve<S, M::Request, F>,
    ) where
        F: Future<Output = RpcResult<BoxStream<M::Response>>> + Send + 'static,
    {
        let rpc = M::RPC;
        assert!(!rpc.streams_requests && rpc.streams_responses, "{rpc:?}");
        let config = self.config.clone();
        let service = service.clone();
        self.add(
            rpc,
            Arc::new(move |request| {
                let mut grpc = grpc(BoundedCodec::default(), rpc, &config);
                let call = service_fn(timed(rpc, config.clone(), service.clone(), serve));
                Box::pin(async move { grpc.server_streaming(call, request).await })
            }),
        );
    }

    /// Adds the handler of an RPC with a stream in each direction.
    pub fn streaming<M: Method, S: Send + Sync + 'static, F>(
        &mut self,
        _: M,
        service: &Arc<S>,
        serve: Serve<S, Streaming<M::Request>, F>,
    ) where
        F: Future<Output = RpcResult<BoxStream<M::Response>>> + Send + 'static,
    {
        let rpc = M::RPC;
        assert!(rpc.streams_requests && rpc.streams_responses, "{rpc:?}");
        let config = self.config.clone();
        let service = service.clone();
        self.add(
            rpc,
            Arc::new(move |request| {
                let mut grpc = grpc(BoundedCodec::default(), rpc, &config);
                let call = service_fn(timed(rpc, config.clone(), service.clone(), serve));
                Box::pin(async move { grpc.streaming(call, request).await })
            }),
        );
    }

    /// Adds a handler that does its own framing.
    pub(crate) fn add(&mut self, rpc: &'static Rpc, handler: Handler) {
        let earlier = self.by_path.insert(rpc.path, (rpc, handler));
        assert!(earlier.is_none(), "{} has two handlers", rpc.path);
    }
}

/// Binds a function to its service and to the timeout of its row.
fn timed<S, Q, F>(
    rpc: &'static Rpc,
    config: Arc<Config>,
    service: Arc<S>,
    serve: Serve<S, Q, F>,
) -> impl Fn(Request<Q>) -> F {
    move |request| {
        let time = allowed_time(rpc, request.metadata(), &config);
        serve(service.clone(), request, time)
    }
}

fn grpc<C: Codec>(codec: C, rpc: &Rpc, config: &Config) -> Grpc<C> {
    let limit = match rpc.cost {
        Cost::Timestamps => TIMESTAMP_MESSAGE_BYTES_MAX,
        _ => config.server.max_message_size.bytes(),
    };
    Grpc::new(codec)
        .max_decoding_message_size(limit)
        .accept_compressed(Gzip)
        .send_compressed(Gzip)
}
