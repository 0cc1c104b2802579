//! The node's single port, which serves gRPC over HTTP/2, HTTP/1.1 for tools, and Raft message
//! streams from other stores. A connection's first byte shows whether it is a Raft stream or uses
//! TLS. TLS can carry all three protocols (`security`).
//!
//! A connection that uses any other protocol is closed, and counted in the metrics. A connection is
//! also closed and counted if it stays silent for [`CLIENT_HANDSHAKE_TIME`], or sends only part of
//! the HTTP/2 preface in that time. Such a connection would otherwise count against the connection
//! limit forever. When the node stops, connections get some time to complete their requests.
//!
//! If several responses on an HTTP/2 connection are ready at the same time, they are written together
//! ([`BufferedSocket`]).
//!
//! `slots` decides which connection to evict when there are too many, and `routing` dispatches each
//! request.

use std::future::poll_fn;
use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use slog::{Logger, debug, o, warn};
use strata_net::{BufferedSocket, Security};
use strata_proto::stratapb::Role;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::codegen::StdError;

use super::connection_log::ConnectionLog;
use super::handlers::Handlers;
use super::hangup::Lookahead;
use super::offload::Pool;
use super::request_memory::RequestMemory;
use super::routing::{Pools, PortServices};
use super::slots::{Slot, Slots};
use crate::config::options::NodeError;
use crate::config::{Config, ServerConfig, TransportConfig};
use crate::metrics::ServerMetrics;
use crate::security::{Access, Admitted, Caller, Callers, admit};
use crate::transport::PREFACE;

/// Maximum size of an HTTP/2 frame. A snapshot chunk needs only a few such frames.
const FRAME_BYTES_MAX: u32 = 256 << 10;
/// The bytes that start every HTTP/2 connection (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Time for an incoming connection to complete TLS and send its first bytes. Nodes redial after the
/// much shorter `transport.handshake-time`, but HTTP clients do not, and their pools may connect
/// long before a request. Until its first byte, a connection has only an evictable slot.
const CLIENT_HANDSHAKE_TIME: Duration = Duration::from_secs(60);
/// Maximum number of connections that wait to be accepted, unless `net.core.somaxconn` is lower. The
/// kernel ignores further ones, and their clients retry only after a second or more. Tokio's 128 are
/// too few when thousands of clients return after a restart.
const UNACCEPTED_MAX: i32 = 4096;
/// Pause after `accept` fails, typically for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// A socket counts as full with this many unsent bytes. It could otherwise take megabytes at once,
/// and hide a slow reader's progress until they are read.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of concurrent requests on a connection without a client certificate. HTTP/2 cannot
/// wait for a token before it announces this.
const UNVERIFIED_STREAMS_MAX: u32 = 128;

/// Binds the node's port.
///
/// # Errors
/// The address cannot be bound. The message names the address and says what to do.
pub async fn bind(address: &str) -> Result<TcpListener, NodeError> {
    let bound = TcpListener::bind(address).await.and_then(|listener| {
        socket2::SockRef::from(&listener).listen(UNACCEPTED_MAX)?;
        Ok(listener)
    });
    bound.map_err(|error| {
        NodeError::Refused(match error.kind() {
            io::ErrorKind::AddrInUse => format!(
                "the address {address} is in use by another process; stop it or choose another \
                 --addr"
            ),
            _ => format!("cannot listen on {address}: {error}; choose another --addr"),
        })
    })
}

/// Serves `handlers` with the same limits, windows and keep-alives as a node, until the future is
/// dropped. Benchmarks use this to run baseline servers for comparison with a node.
pub fn serve_port(
    config: &Config,
    listener: TcpListener,
    handlers: Handlers,
) -> BoxFuture<'static, ()> {
    let (stop, stopping) = watch::channel(false);
    let metrics = Arc::new(ServerMetrics::default());
    let waits = metrics.request_memory_waits.clone();
    let server = PortServer {
        services: PortServices {
            handlers: Arc::new(handlers),
            memory: Arc::new(RequestMemory::new(config, waits)),
            pools: Pools::start(),
            api: None,
            router: axum::Router::new(),
            forwarded_hosts: None,
            exchange: None,
            access: Access::All,
            is_identified: false,
            caller: None,
            slot: None,
            hangup: None,
        },
        slots: Slots::new(config.server.max_connections),
        callers: None,
        security: None,
        server: config.server.clone(),
        transport: config.transport.clone(),
        metrics,
        logger: Logger::root(slog::Discard, o!()),
        stopping,
    };
    Box::pin(async move {
        server.run(listener, mpsc::channel(1).1).await;
        drop(stop);
    })
}

/// Accepts connections and serves `services` on each.
pub(crate) struct PortServer {
    pub(crate) services: PortServices,
    pub(crate) slots: Arc<Slots>,
    /// If set, each request is checked against the access policy.
    pub(crate) callers: Option<Arc<Callers>>,
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) server: ServerConfig,
    pub(crate) transport: TransportConfig,
    pub(crate) metrics: Arc<ServerMetrics>,
    pub(crate) logger: Logger,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl PortServer {
    /// Serves until the node stops, then waits up to `server.shutdown-time` for connections to
    /// close.
    pub(crate) async fn run(self, listener: TcpListener, mut pipes: mpsc::Receiver<DuplexStream>) {
        let log = Arc::new(ConnectionLog::default());
        // TLS handshakes get their own thread pool, because each needs an expensive signature and
        // anyone can start many of them at once.
        let threads = Handle::current().metrics().num_workers();
        let handshakes = (self.security.as_ref()).map(|_| Pool::start("offload-tls", threads));
        let mut stopping = self.stopping.clone();
        // Each pipe that is being served holds a receiver.
        let open_pipes = watch::Sender::new(());
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(pipe) = pipes.recv() => {
                    self.serve_pipe(pipe, open_pipes.subscribe());
                    continue;
                }
                _ = stopping.changed() => break,
            };
            match accepted {
                Ok((stream, remote)) => {
                    let slot = self.slots.take(remote.ip().to_canonical()).await;
                    self.serve(stream, remote, slot, handshakes.as_ref(), &log);
                }
                Err(error) => {
                    warn!(self.logger, "cannot accept a connection"; "reason" => %error);
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop((listener, pipes));
        // Connections that are still open after the timeout are aborted when the process exits.
        let closed = futures::future::join(self.slots.all_free(), open_pipes.closed());
        let _ = timeout(self.server.shutdown_time, closed).await;
    }

    /// Returns the HTTP settings of a connection.
    fn builder(&self) -> Builder<TokioExecutor> {
        let (stream_window, connection_window) = self.services.memory.windows();
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.server.max_connection_streams as u32)
            // While a node is stalled, clients cancel many calls before the node reads them. By
            // default, hyper treats even a few such calls as an attack and closes the connection,
            // so raise its limit.
            .max_pending_accept_reset_streams(self.server.max_connection_streams as usize)
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .keep_alive_interval(self.transport.keepalive * 5)
            .keep_alive_timeout(self.transport.keepalive * 5);
        builder.http1().timer(TokioTimer::new());
        builder
    }

    /// Serves a client inside this process, with the rights of the node's own certificate. It takes no
    /// slot, because it needs no file descriptor, and so other clients cannot lock it out.
    fn serve_pipe(&self, pipe: DuplexStream, open: watch::Receiver<()>) {
        let callers = self.callers.as_ref();
        let caller = callers
            .expect("a node identifies its callers")
            .connect_own();
        let mut services = self.services.clone();
        services.caller = Some(caller.clone());
        let (builder, mut stopping) = (self.builder(), self.stopping.clone());
        let serving = async move {
            let socket = BufferedSocket::pipe(pipe);
            let head = read_preface(&socket).await?;
            serve_http(&builder, services, socket, head, &mut stopping).await
        };
        tokio::spawn(async move {
            // The client reports a failure, and connects again.
            tokio::select! {
                _ = Box::pin(serving) => {}
                () = caller.lose_role() => {}
            }
            drop(open);
        });
    }

    fn serve(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
        slot: Arc<Slot>,
        handshakes: Option<&Pool>,
        log: &Arc<ConnectionLog>,
    ) {
        let _ = stream.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        let mut services = self.services.clone();
        let (security, callers) = (self.security.clone(), self.callers.clone());
        let mut builder = self.builder();
        let (metrics, logger, log) = (self.metrics.clone(), self.logger.clone(), log.clone());
        let evicted = {
            let eviction = slot.evicted();
            let slot = Arc::downgrade(&slot);
            let (metrics, logger, log) = (metrics.clone(), logger.clone(), log.clone());
            async move {
                eviction.await;
                if slot.upgrade().is_some_and(|slot| slot.is_stalled()) {
                    metrics.connections_failed.inc();
                    debug!(logger, "connection failed"; "reason" => "the client has stopped reading");
                    return;
                }
                metrics.connections_refused.inc();
                log.evicted(&logger, remote);
            }
        };
        let mut stopping = self.stopping.clone();
        let deadline = Instant::now() + CLIENT_HANDSHAKE_TIME;
        // The future owns both the slot and the socket, so the slot stays taken until the socket is
        // closed. This matters because a busy pool may be slow to drop a cancelled future.
        let admitting = async move { (admit(stream, security.as_deref()).await, slot) };
        let admitting = match handshakes {
            Some(pool) => pool.offload().run(admitting).boxed(),
            None => admitting.boxed(),
        };
        let serving = async move {
            let admission = tokio::select! {
                admission = timeout_at(deadline, admitting) => admission,
                // A connection without a request must not delay the shutdown.
                _ = stopping.changed() => return,
            };
            let (admitted, slot) = match admission {
                Ok((Ok(Some(admitted)), slot)) => (admitted, slot),
                ended => {
                    metrics.connections_failed.inc();
                    if let Ok((Err(error), _)) = ended {
                        log.failed(&logger, remote, &error);
                    }
                    return;
                }
            };
            let Admitted {
                socket,
                first,
                access,
                name,
            } = admitted;
            // Only connections with a certificate are closed when their caller's role is revoked.
            // Plaintext connections need no such check. Access control can be enabled only when
            // every node requires TLS, and by then no plaintext connection is open.
            let has_certificate = socket.has_certificate();
            let caller =
                callers.map(|callers| callers.connect(remote, name, socket.remote_last_name()));
            match (access, &caller) {
                (Access::All, None) => slot.promote_to_client(""),
                (Access::All, Some(caller)) if caller.is_known() => {
                    slot.promote_to_client(caller.name())
                }
                (Access::All | Access::Pages | Access::Nothing, _) => {}
            }
            let watched = (caller.clone()).filter(|_| has_certificate || access != Access::All);
            let revoked = revoked(watched, has_certificate, &slot);
            tokio::pin!(revoked);
            if first == PREFACE[0]
                && let Some(exchange) = services.exchange
            {
                let refusal = access
                    .limit()
                    .map(str::to_owned)
                    .or_else(|| (caller.as_ref()?.keep(Role::Node, "Raft messages")).err());
                if refusal.is_none() {
                    slot.promote_to_node();
                }
                tokio::select! {
                    () = exchange.serve(socket, refusal) => {}
                    () = revoked => {}
                }
                return;
            }
            (services.access, services.caller) = (access, caller);
            services.is_identified = has_certificate;
            services.slot = Some(Arc::downgrade(&slot));
            if access != Access::All {
                builder
                    .http2()
                    .max_concurrent_streams(UNVERIFIED_STREAMS_MAX);
            }
            let socket = BufferedSocket::new(socket);
            let head = tokio::select! {
                biased;
                head = timeout_at(deadline, read_preface(&socket)) => head,
                _ = stopping.changed() => return,
            };
            let Ok(Ok(head)) = head else {
                metrics.connections_failed.inc();
                return;
            };
            let ended = tokio::select! {
                ended = serve_http(&builder, services, socket, head, &mut stopping) => ended,
                () = revoked => return,
            };
            // Do not count a timeout as a failure, because hyper reports one whenever it closes an
            // idle HTTP/1.1 connection.
            if let Err(error) = ended
                && (first == PREFACE[0]
                    || !error.downcast_ref().is_some_and(hyper::Error::is_timeout))
            {
                metrics.connections_failed.inc();
                debug!(logger, "connection failed"; "reason" => %error);
            }
        };
        // Box the future, because it is large and `select!` would otherwise store it twice.
        let serving = Box::pin(serving);
        tokio::spawn(async move {
            tokio::select! {
                () = serving => {}
                () = evicted => {}
            }
        });
    }
}

/// Serves a connection whose first bytes, `head`, have been read. When the node stops, the requests in
/// flight may complete.
async fn serve_http(
    builder: &Builder<TokioExecutor>,
    mut services: PortServices,
    socket: BufferedSocket,
    head: Vec<u8>,
    stopping: &mut watch::Receiver<bool>,
) -> Result<(), StdError> {
    let is_http1 = head != HTTP2_PREFACE;
    let (input, hangup) = Lookahead::new(socket.clone());
    if is_http1 {
        socket.write_through();
        services.hangup = Some(hangup);
    }
    let whole = tokio::io::join(Cursor::new(head).chain(input.clone()), socket.clone());
    let service = TowerToHyperService::new(services);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(whole), service));
    let watched = poll_fn(|context| {
        let polled = connection.as_mut().poll(context);
        if is_http1 && polled.is_pending() {
            input.look(context);
        }
        polled
    });
    tokio::select! {
        ended = async { socket.drive(pin!(watched)).await } => ended,
        _ = stopping.changed() => {
            connection.as_mut().graceful_shutdown();
            socket.drive(connection).await
        }
    }
}

/// Completes when the caller loses a role that an earlier call on this connection required. The
/// connection must then be closed. Meanwhile, a user who is removed, or whose token is revoked, loses
/// its client slot.
async fn revoked(caller: Option<Arc<Caller>>, has_certificate: bool, slot: &Slot) {
    let Some(caller) = caller else {
        return std::future::pending().await;
    };
    if !has_certificate {
        loop {
            caller.lose_last_token().await;
            slot.demote();
        }
    }
    let demoting = async {
        loop {
            caller.await_known(false).await;
            slot.demote();
            caller.await_known(true).await;
        }
    };
    tokio::select! {
        () = caller.lose_role() => {}
        () = demoting => {}
    }
}

/// Reads a connection's first bytes, until they are the HTTP/2 preface or differ from it.
///
/// A proxy or a slow link may deliver the preface in pieces. hyper would parse the first piece as
/// HTTP/1, and reject it, so it must get the preface at once. From then on, its own timeouts apply.
async fn read_preface(socket: &BufferedSocket) -> io::Result<Vec<u8>> {
    let (mut head, mut reader) = (Vec::with_capacity(HTTP2_PREFACE.len()), socket.clone());
    while head.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&head) {
        if socket.drive(pin!(reader.read_buf(&mut head))).await? == 0 {
            break;
        }
    }
    Ok(head)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn bad_input_silent_or_closed_connection_is_not_admitted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let mut admitted = pin!(admit(stream, None));
        let time = Duration::from_millis(20);
        assert!(timeout(time, admitted.as_mut()).await.is_err());
        client.write_all(b"P").await.unwrap();
        let admitted = admitted.await.unwrap().unwrap();
        assert_eq!((admitted.first, admitted.access), (b'P', Access::All));
        let (closing, _) = {
            drop(TcpStream::connect(address).await.unwrap());
            listener.accept().await.unwrap()
        };
        assert!(admit(closing, None).await.unwrap().is_none(), "closed");
    }

    #[tokio::test]
    async fn burst_of_connections_is_queued_until_the_node_accepts() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
        let burst = allowed.map_or(128, |text| text.trim().parse().unwrap());
        let listener = bind("127.0.0.1:0").await.unwrap();
        let (address, mut clients) = (listener.local_addr().unwrap(), Vec::new());
        for _ in 0..burst.min(300) {
            let connected = timeout(CLIENT_HANDSHAKE_TIME, TcpStream::connect(address)).await;
            clients.push(connected.expect("room in the queue").unwrap());
        }
    }

    /// Connects to a new port with the default settings, sends `bytes`, and skips `seconds`.
    async fn silent_after(bytes: &[u8], seconds: u64) -> TcpStream {
        let listener = bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let config = Config::default();
        tokio::spawn(serve_port(&config, listener, Handlers::new(&config)));
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(bytes).await.unwrap();
        tokio::time::pause();
        // A single long sleep could end before the server has accepted the connection.
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
        }
        tokio::time::resume();
        socket
    }

    async fn assert_closed_after(bytes: &[u8]) {
        let mut socket = silent_after(bytes, CLIENT_HANDSHAKE_TIME.as_secs() + 5).await;
        let read = timeout(Duration::from_secs(5), socket.read(&mut [0])).await;
        assert!(matches!(read, Ok(Ok(0) | Err(_))), "{read:?}");
    }

    #[tokio::test]
    async fn client_that_connects_long_before_its_request_is_served() {
        let mut socket = silent_after(b"", 30).await;
        socket.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.0 404"), "{response:?}");
    }

    #[tokio::test]
    async fn preface_that_arrives_in_two_pieces_starts_http2() {
        const SETTINGS: u8 = 4;
        for cut in 1..HTTP2_PREFACE.len() {
            let mut socket = silent_after(&HTTP2_PREFACE[..cut], 3).await;
            socket.write_all(&HTTP2_PREFACE[cut..]).await.unwrap();
            // A frame begins with three bytes of length, and its type.
            let mut frame = [0; 4];
            socket.read_exact(&mut frame).await.unwrap();
            assert_eq!(frame[3], SETTINGS, "cut at {cut}: {}", frame.escape_ascii());
        }
    }

    #[tokio::test]
    async fn bad_input_silent_connection_is_closed() {
        assert_closed_after(b"").await;
    }

    #[tokio::test]
    async fn bad_input_connection_with_an_incomplete_preface_is_closed() {
        assert_closed_after(b"P").await;
        assert_closed_after(b"PRI * HTTP/2.0\r\n\r\nSM").await;
    }
}
