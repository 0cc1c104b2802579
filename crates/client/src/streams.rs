//! One `BatchCommands` stream per store, on which concurrent small requests share messages.
//!
//! The stream is only an optimization. While it is opening, full or broken, callers make unary
//! calls instead. An unreachable store is detected by those unary calls. A request on the stream is
//! sent at most once.
//!
//! A single request cannot be cancelled, only the whole stream. `abandoned` decides when to do so.

use crate::call::Call;
use crate::environment::{Environment, Lost};
use futures::future::Either;
use futures::stream::{BoxStream, Map, ReadyChunks, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use strata_proto::REST_UNREAD;
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, batch_commands_request};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

pub(crate) use batch_commands_request::request::Cmd as Request;
pub(crate) use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;

/// Maximum number of pending requests on one stream. No request stays pending forever, because the
/// store responds to each request by its deadline.
const IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of requests in one message.
const MESSAGE_REQUESTS_MAX: usize = 128;
/// Limits for a request on the stream: its size in bytes, and the number of keys that it reads. A
/// larger request would delay the other requests on the stream.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const READ_KEYS_MAX: usize = 16;
/// How long callers make unary calls after a reset. Without this pause, a store that keeps missing
/// deadlines would cause one reset after another.
const PAUSE_AFTER_RESET: Duration = Duration::from_secs(10);

type Numbered = (u64, Request);
/// The stream of messages to a store. It has a concrete type, because with a boxed stream the
/// compiler cannot prove that the call is `Send`.
type Outgoing =
    Map<ReadyChunks<ReceiverStream<Numbered>>, fn(Vec<Numbered>) -> BatchCommandsRequest>;
type Incoming = BoxStream<'static, Result<BatchCommandsResponse, Status>>;

/// The streams of one client, which are closed when this value is dropped. They are keyed by
/// address rather than store ID, because a store's address may change.
pub(crate) struct Streams {
    pub(crate) environment: Environment,
    by_address: Mutex<BTreeMap<String, Stream>>,
    /// The runtime on which the client was created. Streams run there, because they may outlive
    /// the runtime of the caller that opens them.
    runtime: Option<Handle>,
}

struct Stream {
    requests: mpsc::Sender<Numbered>,
    state: Arc<Mutex<State>>,
}

enum State {
    Opening,
    Open {
        last_id: u64,
        waiting: BTreeMap<u64, oneshot::Sender<Result<Response, Status>>>,
        /// Dropping this sender ends [`receive`], which resets the stream.
        _reset: oneshot::Sender<()>,
    },
    Closed {
        reopen_at: Instant,
    },
}

impl State {
    fn close_until(&mut self, reopen_at: Instant) {
        if !matches!(self, State::Closed { .. }) {
            *self = State::Closed { reopen_at };
        }
    }
}

/// Closes a stream when it is dropped.
struct Closer(Arc<Mutex<State>>, Environment);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.lock().close_until(self.1.now());
    }
}

/// The response to a request on a stream. An error means what it does for a unary call: unless the
/// request [was never sent](crate::rpc::was_never_sent), it may have been executed.
pub(crate) struct Pending(oneshot::Receiver<Result<Response, Status>>);

impl Future for Pending {
    type Output = Result<Response, Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = Pin::new(&mut self.0).poll(context);
        let lost = |_| Err(Status::unavailable("the store did not report the outcome"));
        response.map(|response| response.unwrap_or_else(lost))
    }
}

/// Whether a request was sent on a stream.
#[expect(
    clippy::large_enum_variant,
    reason = "it is matched at once, never stored"
)]
pub(crate) enum Sent {
    /// The request was sent.
    OnStream(Pending),
    /// The request was not sent, so the caller must make a unary call.
    No(Request),
}

impl Streams {
    pub(crate) fn new(environment: Environment) -> Self {
        Self {
            environment,
            by_address: Mutex::default(),
            runtime: Handle::try_current().ok(),
        }
    }

    /// Tries to send a request on the stream to the call's store. See [`Streams::send`].
    pub(crate) fn send_to(&self, call: &Call, request: Request, time: Duration) -> Sent {
        self.send(&call.address, request, time, |outgoing| {
            if let Some(simulator) = self.environment.simulator() {
                let opening = simulator.open_stream(&call.address, outgoing.boxed());
                return Either::Left(async move {
                    let incoming = opening.await.map_err(Lost::status)?;
                    Ok(incoming.map_err(Lost::status).boxed())
                });
            }
            let mut client = call.client.clone();
            Either::Right(
                async move { Ok(client.batch_commands(outgoing).await?.into_inner().boxed()) },
            )
        })
    }

    /// Resets the stream to `address`. The store cancels the requests that it has not proposed, and
    /// the outcome of every pending request is unknown.
    pub(crate) fn reset(&self, address: &str) {
        if let Some(stream) = self.by_address.lock().get(address) {
            let reopen_at = self.environment.now() + PAUSE_AFTER_RESET;
            stream.state.lock().close_until(reopen_at);
        }
    }

    /// If the stream to `address` is being closed, waits until it can send no more requests.
    pub(crate) async fn wait_for_reset(&self, address: &str) {
        let closing = (self.by_address.lock().get(address))
            .filter(|stream| matches!(*stream.state.lock(), State::Closed { .. }))
            .map(|stream| stream.requests.clone());
        if let Some(requests) = closing {
            requests.closed().await;
        }
    }

    /// Sends a request if it is small and the store's stream has capacity. If there is no stream,
    /// runs `open` in the background so that later requests can use it.
    fn send<F>(
        &self,
        address: &str,
        mut request: Request,
        time: Duration,
        open: impl FnOnce(Outgoing) -> F,
    ) -> Sent
    where
        F: Future<Output = Result<Incoming, Status>> + Send + 'static,
    {
        if !prepare(&mut request, time) {
            return Sent::No(request);
        }
        let mut streams = self.by_address.lock();
        if let Some(stream) = streams.get(address) {
            match &mut *stream.state.lock() {
                State::Open {
                    last_id, waiting, ..
                } if waiting.len() < IN_FLIGHT_MAX => {
                    let Ok(slot) = stream.requests.try_reserve() else {
                        return Sent::No(request);
                    };
                    let (reply, response) = oneshot::channel();
                    *last_id += 1;
                    waiting.insert(*last_id, reply);
                    slot.send((*last_id, request));
                    return Sent::OnStream(Pending(response));
                }
                State::Closed { reopen_at } if *reopen_at <= self.environment.now() => {}
                _ => return Sent::No(request),
            }
        }
        let (requests, queue) = mpsc::channel(IN_FLIGHT_MAX);
        let chunks = ReceiverStream::new(queue).ready_chunks(MESSAGE_REQUESTS_MAX);
        let state = Arc::new(Mutex::new(State::Opening));
        // The closer also runs if the runtime shuts down and drops the task.
        let closer = Closer(state.clone(), self.environment.clone());
        let receiving = receive(open(chunks.map(message)), state.clone(), closer);
        self.environment.spawn(self.runtime.as_ref(), receiving);
        streams.insert(address.to_owned(), Stream { requests, state });
        Sent::No(request)
    }
}

/// Returns whether the request is suitable for a stream. If so, stores the timeout in the request's
/// context, because requests on a stream have no gRPC deadline.
fn prepare(request: &mut Request, time: Duration) -> bool {
    if request.encoded_len() > REQUEST_BYTES_MAX {
        return false;
    }
    let context = match request {
        Request::Get(get) => &mut get.context,
        Request::BatchGet(get) if get.keys.len() <= READ_KEYS_MAX => &mut get.context,
        Request::Prewrite(prewrite) => &mut prewrite.context,
        Request::Commit(commit) => &mut commit.context,
        Request::RawGet(get) => &mut get.context,
        Request::RawPut(put) => &mut put.context,
        Request::RawDelete(delete) => &mut delete.context,
        _ => return false,
    };
    // Set a timeout of at least 1 ms, because zero would select the store's default timeout.
    context.get_or_insert_default().max_execution_duration_ms = (time.as_millis() as u64).max(1);
    true
}

fn message(chunk: Vec<Numbered>) -> BatchCommandsRequest {
    let wrap = |(id, request)| (id, batch_commands_request::Request { cmd: Some(request) });
    let (request_ids, requests) = chunk.into_iter().map(wrap).unzip();
    BatchCommandsRequest {
        requests,
        request_ids,
    }
}

/// Passes responses to their callers until the stream ends.
async fn receive(
    open: impl Future<Output = Result<Incoming, Status>>,
    state: Arc<Mutex<State>>,
    closer: Closer,
) {
    let Ok(incoming) = open.await else { return };
    let (_reset, was_reset) = oneshot::channel();
    *state.lock() = State::Open {
        last_id: 0,
        waiting: BTreeMap::new(),
        _reset,
    };
    let mut incoming = incoming.take_until(was_reset);
    while let Some(received) = incoming.next().await {
        let mut state = state.lock();
        let State::Open { waiting, .. } = &mut *state else {
            break;
        };
        let message = match received {
            Ok(message) => message,
            // A graceful stop must not leave the outcome of writes unknown.
            Err(status) if status.metadata().contains_key(REST_UNREAD) => {
                for reply in std::mem::take(waiting).into_values() {
                    drop(reply.send(Err(status.clone())));
                }
                return state.close_until(closer.1.now());
            }
            Err(_) => break,
        };
        for (id, response) in message.request_ids.iter().zip(message.responses) {
            // An empty response means that the store does not know the outcome. Dropping `reply`
            // reports that to the caller.
            if let (Some(reply), Some(response)) = (waiting.remove(id), response.cmd) {
                drop(reply.send(Ok(response)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::{is_final, was_never_sent};
    use strata_proto::kvrpcpb::{GetRequest, GetResponse, RawPutRequest, ScanRequest};
    use strata_proto::tikvpb::batch_commands_response;

    const ADDRESS: &str = "a:1";
    const TIME: Duration = Duration::from_secs(2);

    /// The store's side of a stream.
    struct Store {
        requests: Outgoing,
        responses: mpsc::Sender<Result<BatchCommandsResponse, Status>>,
    }

    fn get(key_bytes: usize) -> Request {
        Request::Get(GetRequest {
            key: vec![0; key_bytes].into(),
            ..GetRequest::default()
        })
    }

    /// Asserts that the request fails with an unknown outcome. Neither a "never sent" error nor a
    /// final error is acceptable, because the client could then report a successful commit as
    /// failed.
    async fn assert_unknown(sent: Pending) {
        let status = sent.await.unwrap_err();
        assert!(!was_never_sent(&status) && !is_final(&status), "{status:?}");
    }

    /// Opens a stream and returns the store's side of it. Panics if a stream already exists.
    async fn open(streams: &Streams) -> Store {
        let ((responses, incoming), mut requests) = (mpsc::channel(1), None);
        let sent = streams.send(ADDRESS, get(1), TIME, |outgoing| {
            requests = Some(outgoing);
            async { Ok(ReceiverStream::new(incoming).boxed()) }
        });
        assert!(matches!(sent, Sent::No(_)));
        assert!(send(streams, get(1)).is_none(), "the stream is opening");
        tokio::time::sleep(TIME).await;
        Store {
            requests: requests.expect("a stream is opened"),
            responses,
        }
    }

    fn send(streams: &Streams, request: Request) -> Option<Pending> {
        let open = |_| -> std::future::Pending<_> { panic!("a second stream is opened") };
        match streams.send(ADDRESS, request, TIME, open) {
            Sent::OnStream(response) => Some(response),
            Sent::No(_) => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_a_message_and_get_their_own_responses() {
        let streams = Streams::new(Environment::default());
        let mut store = open(&streams).await;
        let [first, second, third] = [1, 2, 3].map(|bytes| send(&streams, get(bytes)).unwrap());
        let message = store.requests.next().await.unwrap();
        let [first_id, second_id, _] = message.request_ids[..] else {
            panic!("{message:?}")
        };
        let Some(Request::Get(GetRequest { context, .. })) = &message.requests[0].cmd else {
            panic!("{message:?}")
        };
        assert_eq!(context.as_ref().unwrap().max_execution_duration_ms, 2000);

        let found = Response::Get(GetResponse::default());
        let responses = [Some(found.clone()), None];
        let message = BatchCommandsResponse {
            request_ids: vec![second_id, first_id],
            responses: (responses.map(|cmd| batch_commands_response::Response { cmd })).into(),
        };
        store.responses.send(Ok(message)).await.unwrap();
        assert_eq!(second.await.unwrap(), found);
        assert_unknown(first).await;

        drop(store);
        assert_unknown(third).await;
        let mut store = open(&streams).await;
        drop(streams);
        assert!(store.requests.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn reset_fails_pending_requests_and_pauses_the_stream() {
        let put = || Request::RawPut(RawPutRequest::default());
        let streams = Streams::new(Environment::default());
        let store = open(&streams).await;
        drop(send(&streams, put()).unwrap());
        let completed = send(&streams, put()).unwrap();
        let cmd = Some(Response::RawPut(Default::default()));
        let message = BatchCommandsResponse {
            request_ids: vec![2],
            responses: vec![batch_commands_response::Response { cmd }],
        };
        store.responses.send(Ok(message)).await.unwrap();
        completed.await.unwrap();
        let other = send(&streams, get(1)).unwrap();

        streams.reset(ADDRESS);
        let reset = tokio::time::timeout(TIME, store.responses.closed());
        assert!(reset.await.is_ok(), "the stream is still open");
        assert_unknown(other).await;
        let wait_for_reset = || tokio::time::timeout(TIME, streams.wait_for_reset(ADDRESS));
        assert!(wait_for_reset().await.is_err());
        drop(store);
        assert!(wait_for_reset().await.is_ok());
        assert!(send(&streams, get(1)).is_none());
        tokio::time::sleep(PAUSE_AFTER_RESET).await;
        open(&streams).await;
    }

    #[tokio::test(start_paused = true)]
    async fn another_address_gets_its_own_stream() {
        let (streams, mut opened) = (Streams::new(Environment::default()), false);
        let _store = open(&streams).await;
        let sent = streams.send("b:1", get(1), TIME, |_| {
            opened = true;
            std::future::pending()
        });
        assert!(opened && matches!(sent, Sent::No(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_declines_large_requests_and_requests_beyond_its_limit() {
        let streams = Streams::new(Environment::default());
        let mut store = open(&streams).await;
        assert!(send(&streams, get(REQUEST_BYTES_MAX)).is_none());
        assert!(send(&streams, Request::Scan(ScanRequest::default())).is_none());
        for _ in 0..IN_FLIGHT_MAX {
            assert!(send(&streams, get(1)).is_some());
            store.requests.next().await.unwrap();
        }
        assert!(send(&streams, get(1)).is_none());
    }
}
