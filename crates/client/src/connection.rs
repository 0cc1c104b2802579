//! One HTTP/2 connection to a node, opened when it is needed and again after it broke.
//!
//! ```text
//! call -> open? no: a task connects, and all waiting calls share the result
//!      -> one sender for all calls, which waits while the node's limit of streams is reached
//!      -> stream: head and first piece of the body, in the caller's task
//!         the rest of a streamed body -> a task, as flow control allows
//!      -> answer, whose pieces release their window as they are read
//! ```
//!
//! This replaces tonic's channel, where a call passes a queue to a worker and a second queue to the
//! connection, and needs another task to wait for the answer. Here the caller's task does everything but
//! the socket's reads and writes, with half of the CPU time (`docs/decisions/performance.md`). Where a
//! node and its clients share processors, as in `make bench`, the node gets that time.
//!
//! Invariants
//! * [`tonic::ConnectError`] means that the node has done nothing for the call: it was not sent, or
//!   the node refused the stream.
//! * A failed connection is never used for a new call, and each call under way on it fails. A connection
//!   to a machine that is gone fails when a ping has no answer: the kernel would retransmit for a quarter
//!   of an hour, and a call that only reads would wait forever.

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http_body::Frame;
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use strata_socket::{BufferedSocket, Security, dial};
use tokio::sync::{oneshot, watch};
use tonic::ConnectError;
use tonic::body::Body;
use tonic::codegen::http::header::USER_AGENT;
use tonic::codegen::http::uri::{Authority, InvalidUri, Scheme, Uri};
use tonic::codegen::http::{HeaderValue, Request, Response, request};
use tonic::codegen::{Body as HttpBody, Service, StdError};

/// Bytes that a node may send on one stream ahead of its reader.
const STREAM_WINDOW: u32 = 4 << 20;
/// Bytes that a node may send on all streams together ahead of their readers.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Concurrent calls before the node's SETTINGS with its limit have arrived. It refuses calls beyond its
/// limit.
const STREAMS_BEFORE_SETTINGS: usize = 100;
/// Pause between two pings, and how long the node may take to answer one.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Cancelled calls that are remembered, so that answers that are still on their way are ignored and are no
/// protocol error. As many as a node can have under way at a time.
const GIVEN_UP_CALLS_MAX: usize = 4096;
/// Connections that are tried for a call: the present one, which may have failed, and a new one.
const ATTEMPTS: usize = 2;

const OUR_NAME: HeaderValue =
    HeaderValue::from_static(concat!("strata-client/", env!("CARGO_PKG_VERSION")));

/// A connection to one node, for clients that `tonic` generates. Clones share it.
///
/// Nothing is sent and nothing resolved before the first call. A call may wait as long as its
/// caller does; a time limit is the caller's to set.
#[derive(Clone)]
pub struct Connection {
    shared: Arc<Shared>,
}

struct Shared {
    authority: Authority,
    connect_timeout: Duration,
    security: Option<Arc<Security>>,
    state: Mutex<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Closed,
    /// A task of its own connects, so that a cancelled call does not end the attempt for the others.
    Connecting(watch::Receiver<Option<Attempt>>),
    Open(Open),
}

/// Result of an attempt to connect.
type Attempt = Result<Open, Arc<io::Error>>;

/// A connection that was open when it was last used.
type Open = Arc<Streams>;

/// Starts the streams of all calls with one sender. It holds back calls beyond the node's limit, before
/// anything of them is sent.
struct Streams {
    sender: Mutex<Sender>,
    /// Held by the call that waits for a free stream; other calls queue behind it. A call that finds a
    /// free stream never locks it: the lock passes to the next call in the queue, and would block all if
    /// that call were not polled.
    turn: tokio::sync::Mutex<()>,
}

struct Sender {
    streams: SendRequest<Bytes>,
    /// No stream was free for the last call. The sender wakes only the call that polled last.
    full: bool,
}

impl Sender {
    /// Starts a call if the node's limit allows it, and takes its head out of `head`.
    fn poll_begin(
        &mut self,
        head: &mut Request<()>,
        ends: bool,
        context: &mut Context<'_>,
    ) -> Poll<Result<Begun, h2::Error>> {
        let ready = self.streams.poll_ready(context);
        self.full = ready.is_pending();
        ready!(ready)?;
        Poll::Ready(self.streams.send_request(std::mem::take(head), ends))
    }
}

/// A call whose head was sent.
type Begun = (ResponseFuture, SendStream<Bytes>);

impl Streams {
    fn new(streams: SendRequest<Bytes>) -> Self {
        Self {
            sender: Mutex::new(Sender {
                streams,
                full: false,
            }),
            turn: tokio::sync::Mutex::default(),
        }
    }

    async fn begin(&self, head: &mut Request<()>, ends: bool) -> Result<Begun, h2::Error> {
        let begun = poll_fn(|context| {
            let mut sender = self.sender.lock();
            Poll::Ready(match sender.full {
                true => Poll::Pending,
                false => sender.poll_begin(head, ends, context),
            })
        });
        if let Poll::Ready(begun) = begun.await {
            return begun;
        }
        let _turn = self.turn.lock().await;
        poll_fn(|context| self.sender.lock().poll_begin(head, ends, context)).await
    }
}

impl Connection {
    /// A connection to `address`, which is `HOST:PORT`; an attempt to open it takes at most
    /// `connect_timeout`.
    ///
    /// # Errors
    /// When `address` cannot stand in a URI.
    pub fn new(address: &str, connect_timeout: Duration) -> Result<Self, InvalidUri> {
        Self::with_security(address, connect_timeout, None)
    }

    /// As [`Connection::new`], with TLS where there are certificates for it.
    ///
    /// # Errors
    /// As [`Connection::new`].
    pub fn with_security(
        address: &str,
        connect_timeout: Duration,
        security: Option<Arc<Security>>,
    ) -> Result<Self, InvalidUri> {
        Ok(Self {
            shared: Arc::new(Shared {
                authority: address.parse()?,
                connect_timeout,
                security,
                state: Mutex::default(),
            }),
        })
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<AnswerBody>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = self.shared.clone();
        Box::pin(async move { shared.send(request).await })
    }
}

impl Shared {
    async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<AnswerBody>, StdError> {
        let (head, body) = request.into_parts();
        let outgoing = Outgoing::begin(body).await?;
        let head = self.complete(head)?;
        let (response, stream) = self.begin(head, outgoing.is_empty()).await?;
        let cancel = outgoing.send(stream)?;
        match response.await {
            Ok(response) => Ok(response.map(|stream| AnswerBody::new(stream, cancel))),
            // RFC 9113, section 8.7: the node has done nothing for it.
            Err(error) if error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM) => {
                Err(never_sent(error).into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Completes the head for HTTP/2: tonic leaves scheme and authority out.
    fn complete(&self, mut head: request::Parts) -> Result<Request<()>, StdError> {
        let mut uri = head.uri.into_parts();
        uri.scheme = Some(match self.security {
            Some(_) => Scheme::HTTPS,
            None => Scheme::HTTP,
        });
        uri.authority = Some(self.authority.clone());
        head.uri = Uri::from_parts(uri)?;
        head.headers.insert(USER_AGENT, OUR_NAME);
        Ok(Request::from_parts(head, ()))
    }

    /// Sends the head of a call, as soon as the node's limit allows it.
    async fn begin(
        self: &Arc<Self>,
        mut head: Request<()>,
        ends: bool,
    ) -> Result<Begun, ConnectError> {
        let mut attempt = 1;
        loop {
            let open = self.open().await?;
            let error = match open.begin(&mut head, ends).await {
                Ok(begun) => return Ok(begun),
                Err(error) => error,
            };
            self.forget(&open);
            // Without its authority, the head was taken for sending, and cannot be sent again.
            if attempt == ATTEMPTS || head.uri().authority().is_none() {
                return Err(never_sent(error));
            }
            attempt += 1;
        }
    }

    /// The connection, opened if there is none.
    async fn open(self: &Arc<Self>) -> Result<Open, ConnectError> {
        let mut attempt = {
            let mut state = self.state.lock();
            match &*state {
                State::Open(open) => return Ok(open.clone()),
                State::Connecting(attempt) => attempt.clone(),
                State::Closed => {
                    let (ended, attempt) = watch::channel(None);
                    *state = State::Connecting(attempt.clone());
                    tokio::spawn(self.clone().connect(ended));
                    attempt
                }
            }
        };
        let ended = attempt.wait_for(Option::is_some).await;
        let attempt = ended.ok().and_then(|ended| ended.clone());
        match attempt {
            Some(Ok(open)) => Ok(open),
            Some(Err(error)) => Err(ConnectError(Box::new(error))),
            // The runtime of the call that started the attempt has ended. The next call starts a new one.
            None => {
                let mut state = self.state.lock();
                if matches!(&*state, State::Connecting(attempt) if attempt.has_changed().is_err()) {
                    *state = State::Closed;
                }
                Err(ConnectError("the connection attempt was abandoned".into()))
            }
        }
    }

    /// Connects, and passes the result to all waiting calls.
    async fn connect(self: Arc<Self>, ended: watch::Sender<Option<Attempt>>) {
        let waited = self.connect_timeout;
        let attempt = tokio::time::timeout(waited, self.handshake()).await;
        let attempt = attempt.unwrap_or_else(|_| {
            let text = format!("no connection within {waited:?}");
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        });
        let attempt = attempt.map_err(Arc::new);
        *self.state.lock() = match &attempt {
            Ok(open) => State::Open(open.clone()),
            Err(_) => State::Closed,
        };
        ended.send_replace(Some(attempt));
    }

    async fn handshake(&self) -> io::Result<Open> {
        let address = self.authority.as_str();
        let socket = dial(address, self.connect_timeout, self.security.as_deref()).await?;
        let socket = BufferedSocket::new(socket);
        let handshake = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(STREAMS_BEFORE_SETTINGS)
            .max_concurrent_reset_streams(GIVEN_UP_CALLS_MAX)
            // By default h2 closes a connection after a thousand late answers in total. A node that hung,
            // or callers that cancel early, would reach that.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(socket.clone());
        let (streams, mut connection) = handshake.await.map_err(io::Error::other)?;
        let pings = connection.ping_pong().expect("taken once");
        // Ends when all streams and senders are dropped, or with an error that all calls on it receive.
        tokio::spawn(async move {
            let mut connection = pin!(connection);
            tokio::select! {
                // An answer to a ping counts even if this task runs late.
                biased;
                _ = socket.drive(connection.as_mut()) => {}
                () = silence(pings) => {}
            }
        });
        Ok(Arc::new(Streams::new(streams)))
    }

    /// Makes the next call open a new connection, unless that has happened already.
    fn forget(&self, failed: &Open) {
        let mut state = self.state.lock();
        if let State::Open(open) = &*state
            && Arc::ptr_eq(open, failed)
        {
            *state = State::Closed;
        }
    }
}

/// Returns when the node has not answered a ping in time.
async fn silence(mut pings: PingPong) {
    loop {
        tokio::time::sleep(KEEPALIVE).await;
        match tokio::time::timeout(KEEPALIVE, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The connection has ended by itself.
            Ok(Err(_)) => std::future::pending().await,
            Err(_) => return,
        }
    }
}

fn never_sent(error: h2::Error) -> ConnectError {
    ConnectError(Box::new(error))
}

/// A call's body on its way out.
struct Outgoing {
    /// The pieces that are ready, in order.
    pieces: [Option<Bytes>; 2],
    /// The rest of the body; `None`: nothing more comes.
    rest: Option<Body>,
}

impl Outgoing {
    /// Takes the pieces that are ready without waiting: the whole body of a call with one message.
    async fn begin(body: Body) -> Result<Self, StdError> {
        let mut outgoing = Self {
            pieces: [None, None],
            rest: Some(body),
        };
        for place in 0..outgoing.pieces.len() {
            let Some(body) = &mut outgoing.rest else {
                break;
            };
            match poll_fn(|context| Poll::Ready(poll_piece(body, context))).await {
                Poll::Ready(Some(piece)) => outgoing.pieces[place] = Some(piece?),
                Poll::Ready(None) => outgoing.rest = None,
                Poll::Pending => break,
            }
        }
        Ok(outgoing)
    }

    fn is_empty(&self) -> bool {
        self.pieces[0].is_none() && self.rest.is_none()
    }

    /// Sends the ready pieces, and ends the stream if nothing more comes. Otherwise a task sends the rest,
    /// until the returned sender is dropped.
    fn send(self, mut stream: SendStream<Bytes>) -> Result<Option<oneshot::Sender<()>>, h2::Error> {
        let Self { pieces, rest } = self;
        let mut pieces = pieces.into_iter().flatten().peekable();
        while let Some(piece) = pieces.next() {
            let ends = rest.is_none() && pieces.peek().is_none();
            stream.send_data(piece, ends)?;
        }
        Ok(rest.map(|rest| {
            let (cancel, cancelled) = oneshot::channel();
            tokio::spawn(async move {
                tokio::select! {
                    () = send_rest(&mut stream, rest) => {}
                    _ = cancelled => stream.send_reset(Reason::CANCEL),
                }
            });
            cancel
        }))
    }
}

/// The next piece of a body. Other frames are skipped, as requests have no trailers.
fn poll_piece(
    body: &mut Body,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, tonic::Status>>> {
    loop {
        match ready!(Pin::new(&mut *body).poll_frame(context)) {
            Some(Ok(frame)) => {
                if let Ok(piece) = frame.into_data() {
                    return Poll::Ready(Some(Ok(piece)));
                }
            }
            Some(Err(status)) => return Poll::Ready(Some(Err(status))),
            None => return Poll::Ready(None),
        }
    }
}

/// Sends a body piece by piece, as flow control allows, until either side ends the stream.
async fn send_rest(stream: &mut SendStream<Bytes>, mut body: Body) {
    loop {
        let next = poll_fn(|context| match stream.poll_reset(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => poll_piece(&mut body, context).map(Some),
        });
        let sent = match next.await {
            // The node has reset the stream, or the connection failed.
            None => return,
            Some(Some(Ok(piece))) => send_piece(stream, piece).await,
            Some(Some(Err(_))) => {
                stream.send_reset(Reason::CANCEL);
                return;
            }
            Some(None) => {
                // The reader of the answer receives an error.
                let _ = stream.send_data(Bytes::new(), true);
                return;
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn send_piece(stream: &mut SendStream<Bytes>, mut piece: Bytes) -> Result<(), h2::Error> {
    while !piece.is_empty() {
        stream.reserve_capacity(piece.len());
        match poll_fn(|context| stream.poll_capacity(context)).await {
            Some(room) => {
                let part = piece.split_to(room?.min(piece.len()));
                if !part.is_empty() {
                    stream.send_data(part, false)?;
                }
            }
            None => return Err(Reason::CANCEL.into()),
        }
    }
    Ok(())
}

/// The body of an answer. The flow-control window of read data is released at once.
pub struct AnswerBody {
    stream: RecvStream,
    /// Cancels the rest of the request when the answer is dropped.
    _cancel: Option<oneshot::Sender<()>>,
    /// All data was read; trailers are next.
    data_ended: bool,
}

impl AnswerBody {
    fn new(stream: RecvStream, cancel: Option<oneshot::Sender<()>>) -> Self {
        Self {
            stream,
            _cancel: cancel,
            data_ended: false,
        }
    }
}

impl HttpBody for AnswerBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if !self.data_ended {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    // Fails only if the stream has ended with an error, which the next read returns.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.data_ended = true,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(context));
        Poll::Ready(trailers.transpose().map(|end| end.map(Frame::trailers)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

#[cfg(test)]
#[path = "connection_tests.rs"]
mod tests;
