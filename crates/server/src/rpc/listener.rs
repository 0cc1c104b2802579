//! The node's one port: HTTP/2 for gRPC, HTTP/1.1 for tooling, and other stores' streams of raft
//! messages, side by side. The first byte tells a stream of raft messages from the others, and TLS,
//! under which all of them may come (`security`).
//!
//! Calls of TiKV's service, nearly all calls of a node, go to it directly. All others go through the
//! router, whose matching costs as much as a small call itself.
//!
//! A connection that does not speak HTTP is closed and counted. So is one that sends nothing for
//! `transport.handshake-time`, or only a part of the preface that tells HTTP/2 from HTTP/1: it would hold
//! its place forever. When the node stops, connections get some time to complete their requests.
//!
//! Answers of one connection that are ready together are written together ([`BufferedSocket`]).
//!
//! A response is compressed only if its request was: most clients announce that they accept compression,
//! whether they need it or not.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body as RouterBody;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use http_body_util::Either as EitherBody;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use slog::{Logger, debug, o, warn};
use strata_proto::tikvpb::tikv_server::{Tikv, TikvServer};
use strata_socket::{BufferedSocket, Security};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tonic::body::Body as CallBody;
use tonic::codegen::{Body, Service, StdError, http};
use tonic::service::Routes;

use crate::config::options::NodeError;
use crate::config::{Config, ServerConfig, TransportConfig};
use crate::metrics::ServerMetrics;
use crate::rpc::forwarded_host::{ForwardedHosts, Place, pass_on};
use crate::rpc::request_body::RequestBody;
use crate::rpc::request_memory::{NotAdmitted, RequestMemory};
use crate::rpc::response_memory::keep_until_sent;
use crate::rpc::wire;
use crate::security::{Access, Admitted, HandshakeLog, admit};
use crate::transport::{ExchangeServer, PREFACE};

/// Largest frame of HTTP/2 that is taken: a chunk of a snapshot travels in a few of them.
const FRAME_BYTES_MAX: u32 = 256 << 10;
/// What a connection of HTTP/2 begins with (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Pause after the system refused a connection, for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Largest header block of a request.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// Takes the port.
///
/// # Errors
/// One line that names the port and what to do.
pub(crate) async fn bind(address: &str) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address).await.map_err(|error| {
        NodeError::Refused(match error.kind() {
            std::io::ErrorKind::AddrInUse => format!(
                "the address {address} is in use by another process; stop it or choose another \
                 --addr"
            ),
            _ => format!("cannot listen on {address}: {error}; choose another --addr"),
        })
    })
}

/// Serves `tikv` and `routes` on a port exactly as a node serves its own, until `shutdown`
/// completes: the same limits, windows and keep-alives. For servers that are measured against a
/// node.
pub async fn serve_port<T: Tikv>(
    config: &Config,
    listener: TcpListener,
    tikv: TikvServer<T>,
    routes: Routes,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopping) = watch::channel(false);
    let metrics = Arc::new(ServerMetrics::new());
    let waits = metrics.request_memory_waits.clone();
    let server = PortServer {
        services: PortServices {
            batch: None,
            memory: Arc::new(RequestMemory::new(config, waits)),
            tikv,
            router: routes.into_axum_router(),
            forwarded_hosts: None,
            exchange: None,
            access: Access::All,
        },
        security: None,
        server: config.server.clone(),
        transport: config.transport.clone(),
        metrics,
        logger: Logger::root(slog::Discard, o!()),
        stopping,
    };
    let stopped = async {
        shutdown.await;
        stop.send_replace(true);
    };
    tokio::join!(server.run(listener), stopped);
}

/// Path of TiKV's service.
const TIKV_PATH: &str = "/tikvpb.Tikv/";
/// The one of its calls whose messages hold many others.
const BATCH_PATH: &str = "/tikvpb.Tikv/BatchCommands";
/// The other calls that carry values.
const VALUE_PATHS: [&str; 3] = [
    "/stratapb.Clerk/Execute",
    "/stratapb.Bulk/Dump",
    "/stratapb.Bulk/Load",
];
/// How a request is compressed, and how its answer may be.
static ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-encoding");
static ACCEPT_ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-accept-encoding");

/// Responds to a `BatchCommands` call.
pub(crate) type BatchService =
    Arc<dyn Fn(http::Request<CallBody>) -> http::Response<CallBody> + Send + Sync>;

/// All that a port serves.
pub(crate) struct PortServices<T> {
    pub(crate) tikv: TikvServer<T>,
    /// Serves `BatchCommands` instead of `tikv`.
    pub(crate) batch: Option<BatchService>,
    pub(crate) memory: Arc<RequestMemory>,
    pub(crate) router: Router,
    /// Finds the store that a call of TiKV's service is for, where there are others.
    pub(crate) forwarded_hosts: Option<ForwardedHosts>,
    /// Takes connections of other stores that carry raft messages, where there are any.
    pub(crate) exchange: Option<ExchangeServer>,
    /// What the connection may access.
    pub(crate) access: Access,
}

impl<T> Clone for PortServices<T> {
    fn clone(&self) -> Self {
        PortServices {
            tikv: self.tikv.clone(),
            batch: self.batch.clone(),
            memory: self.memory.clone(),
            router: self.router.clone(),
            forwarded_hosts: self.forwarded_hosts.clone(),
            exchange: self.exchange.clone(),
            access: self.access,
        }
    }
}

/// The body of an answer.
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

    // Both are always ready.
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
        let headers = request.headers_mut();
        if headers.contains_key(&ACCEPT_ENCODING) && !headers.contains_key(&ENCODING) {
            headers.remove(&ACCEPT_ENCODING);
        }
        if VALUE_PATHS.contains(&request.uri().path()) {
            return self.unary(self.router.clone(), request, move |response| {
                of_call(keep_until_sent(response.map(CallBody::new)))
            });
        }
        if !request.uri().path().starts_with(TIKV_PATH) {
            let response = self.router.call(request);
            return async move { response.await.map(of_router) }.boxed();
        }
        let place = match &self.forwarded_hosts {
            Some(hosts) => hosts.place(request.headers_mut()),
            None => Place::Here,
        };
        match (place, &self.batch) {
            (Place::Here, Some(batch)) if request.uri().path() == BATCH_PATH => {
                ready(batch(request.map(CallBody::new)))
            }
            (Place::Here, _) => self.unary(self.tikv.clone(), request, move |response| {
                of_call(keep_until_sent(response))
            }),
            (Place::At(channel), _) => {
                let response = pass_on(channel, request.map(CallBody::new));
                async move { Ok(of_call(response.await)) }.boxed()
            }
            (Place::Nowhere(refusal), _) => ready(refusal.into_http()),
        }
    }
}

impl<T> PortServices<T> {
    /// Passes a unary call to its service once there is memory for its message.
    fn unary<S, B>(
        &self,
        mut service: S,
        request: http::Request<B>,
        respond: impl FnOnce(S::Response) -> http::Response<PortBody> + Send + 'static,
    ) -> Responding
    where
        S: Service<http::Request<RequestBody<B>>, Error = Infallible> + Send + 'static,
        S::Future: Send,
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<StdError>,
    {
        let (memory, mut request) = (self.memory.clone(), request.map(RequestBody::new));
        Box::pin(async move {
            let refusal = match memory.admit(&mut request).await {
                Ok(_reservation) => return service.call(request).await.map(respond),
                Err(NotAdmitted::Failed(status)) => status.into_http(),
                Err(NotAdmitted::Busy) => {
                    Box::pin(request.into_body().discard()).await;
                    wire::busy("the memory limit for requests is reached")
                }
            };
            Ok(refusal.map(EitherBody::Left))
        })
    }
}

/// Accepts connections and serves `services` on each.
pub(crate) struct PortServer<T> {
    pub(crate) services: PortServices<T>,
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) server: ServerConfig,
    pub(crate) transport: TransportConfig,
    pub(crate) metrics: Arc<ServerMetrics>,
    pub(crate) logger: Logger,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl<T: Tikv> PortServer<T> {
    /// Serves until the node stops, then waits for connections as long as it may.
    pub(crate) async fn run(self, listener: TcpListener) {
        let connections = self.server.max_connections as usize;
        let handshakes = Arc::new(HandshakeLog::default());
        let places = Arc::new(Semaphore::new(connections));
        let mut stopping = self.stopping.clone();
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = stopping.changed() => break,
            };
            match accepted {
                Ok((stream, remote)) => match places.clone().try_acquire_owned() {
                    Ok(place) => self.serve(stream, remote, place, handshakes.clone()),
                    Err(_) => self.metrics.connections_refused.inc(),
                },
                Err(error) => {
                    warn!(self.logger, "cannot accept a connection"; "reason" => %error);
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        let all = u32::try_from(connections).unwrap_or(u32::MAX);
        // Those still open when the time is up are cut when the process ends.
        let _ = timeout(self.server.shutdown_time, places.acquire_many(all)).await;
    }

    fn serve(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        place: OwnedSemaphorePermit,
        handshakes: Arc<HandshakeLog>,
    ) {
        let _ = stream.set_nodelay(true);
        let mut services = self.services.clone();
        let security = self.security.clone();
        let (stream_window, connection_window) = services.memory.windows();
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.server.max_connection_streams as u32)
            // Calls that were given up before they were looked at, as they are while a node stands
            // still. A few are taken for an attack by default, and cost the connection.
            .max_pending_accept_reset_streams(self.server.max_connection_streams as usize)
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .keep_alive_interval(self.transport.keepalive * 5)
            .keep_alive_timeout(self.transport.keepalive * 5);
        builder.http1().timer(TokioTimer::new());
        let metrics = self.metrics.clone();
        let logger = self.logger.clone();
        let mut stopping = self.stopping.clone();
        let patience = self.transport.handshake_time;
        tokio::spawn(async move {
            let admitted = match timeout(patience, admit(stream, security.as_deref())).await {
                Ok(Ok(Some(admitted))) => admitted,
                ended => {
                    metrics.connections_failed.inc();
                    if let Ok(Err(error)) = ended {
                        handshakes.failed(&logger, remote, &error);
                    }
                    return;
                }
            };
            let Admitted {
                socket,
                first,
                access,
            } = admitted;
            if first == PREFACE[0]
                && let Some(exchange) = services.exchange
            {
                exchange.serve(socket, access).await;
                drop(place);
                return;
            }
            services.access = access;
            let service = TowerToHyperService::new(services);
            let socket = BufferedSocket::new(socket);
            let connection = builder.serve_connection(TokioIo::new(socket.clone()), service);
            tokio::pin!(connection);
            let ended = tokio::select! {
                ended = socket.drive(connection.as_mut()) => ended,
                () = unfinished_preface(&socket, first, patience) => {
                    metrics.connections_failed.inc();
                    return;
                }
                _ = stopping.changed() => {
                    connection.as_mut().graceful_shutdown();
                    socket.drive(connection).await
                }
            };
            // hyper closes an idle HTTP/1.1 connection with a timeout error.
            if let Err(error) = ended
                && (first == PREFACE[0]
                    || !error.downcast_ref().is_some_and(hyper::Error::is_timeout))
            {
                metrics.connections_failed.inc();
                debug!(logger, "connection failed"; "reason" => %error);
            }
            drop(place);
        });
    }
}

/// Returns where somebody has begun to say what HTTP/2 begins with, and has not gone on in time. From
/// then on hyper has time limits of its own.
async fn unfinished_preface(socket: &BufferedSocket, first: u8, patience: Duration) {
    sleep(patience).await;
    let is_whole = socket.received() >= HTTP2_PREFACE.len() as u64;
    if first != HTTP2_PREFACE[0] || is_whole {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn bad_input_silent_stranger_is_let_go() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let mut admitted = std::pin::pin!(admit(stream, None));
        let patience = Duration::from_millis(20);
        assert!(timeout(patience, admitted.as_mut()).await.is_err());
        client.write_all(b"P").await.unwrap();
        let admitted = admitted.await.unwrap().unwrap();
        assert_eq!((admitted.first, admitted.access), (b'P', Access::All));
        let (closing, _) = {
            drop(TcpStream::connect(address).await.unwrap());
            listener.accept().await.unwrap()
        };
        assert!(admit(closing, None).await.unwrap().is_none(), "closed");
    }
}
