//! `BatchCommands`: many calls in one stream. Go clients send nearly everything this way.
//!
//! Take    The commands of a message are started in order: a raw write goes to its region's shard, any other
//!         command gets a task of its own. None waits for another.
//! Answer  All answers that are ready when the stream is polled go out in one message.
//! End     The end of the stream cancels commands that are not proposed yet, as a unary call ends with its
//!         client: the client repeats its puts on the next stream, and an old put must not overwrite a
//!         newer one.
//!
//! Invariants
//! * Each command has exactly one answer, unless the stream ends with an error.
//! * Either all commands of a message are started, or none.
//!
//! Bounds  The stream is polled only when there is room to send, so the server stops reading from a client
//!         that does not read its answers. Commands under way are bounded by [`COMMANDS_MAX`] and
//!         [`BYTES_MAX`], a message by the same before it is decoded.
//!
//! Elsewhere: what each call asks and answers (`tikv::raw_calls`, `tikv::txn_calls`), answers that wait (`answers`),
//! commands that are not served (`tikv::unserved`).

mod answers;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::Stream;
use prost::Message;
use strata_proto::codec::COMMANDS_MAX;
use strata_proto::kvrpcpb;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, batch_commands_response};
use strata_raftstore::RequestToken;
use strata_txn::{call_name, context_of};
use tokio::task::AbortHandle;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::raw_calls::RawCall;
use super::refusal::{deadline_as_busy, outcome_of};
use super::{TikvService, to_response, unserved};
use crate::metrics::Outcome;

use answers::{Answer, Answers};
use late::LateWrites;

mod late;

/// Largest message of a stream. Clients limit its commands, to 128 by default, but not its bytes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Most bytes of commands under way on a stream.
const BYTES_MAX: usize = 512 << 20;
/// Bytes of answers from which on a message takes no further one.
const ANSWER_BYTES: usize = 1 << 20;

/// How long a write without a timeout may wait to be proposed. If a connection breaks unnoticed, a put and
/// its repetition may both be pending for this long.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a command that states none: Go clients wait for 30 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(25);
/// Longest timeout that a client can request.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

const _: () = assert!(MESSAGE_BYTES_MAX <= BYTES_MAX);

/// One stream. Polling it takes commands in and yields messages of answers.
pub(crate) struct CommandStream<M> {
    service: Arc<TikvService>,
    messages: M,
    /// `Some`: no further message is taken.
    closing: Option<Closing>,
    stopping: WatchStream<bool>,
    commands: HashMap<u64, Command>,
    /// Sum over `commands`.
    bytes: usize,
    /// Commands taken so far. It numbers them, as clients use ids again.
    taken: u64,
    late: LateWrites,
    answers: Arc<Answers>,
    /// Taken from `answers` and not sent yet, in any order.
    unsent: Vec<Answer>,
}

/// Why no further message is taken.
#[derive(Clone, Copy, PartialEq)]
enum Closing {
    /// The client has closed its side of the stream.
    ClientDone,
    /// The node stops.
    Stopping,
}

/// A command that is not answered yet. Dropping it cancels it, unless it is proposed.
struct Command {
    order: u64,
    begun: Instant,
    bytes: usize,
    work: Work,
}

enum Work {
    /// Not started yet, answered without the store, or cancelled.
    None,
    Write(RequestToken),
    Task {
        _task: Task,
    },
}

/// Aborts the task when it is dropped.
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<M> Drop for CommandStream<M> {
    fn drop(&mut self) {
        self.cancel_all();
    }
}

impl<M> CommandStream<M> {
    fn cancel_all(&mut self) {
        for (_, command) in self.commands.drain() {
            let metrics = &self.service.metrics;
            metrics.ended("batch_commands", 0, Outcome::GivenUp, command.begun);
        }
    }

    pub(super) fn new(service: Arc<TikvService>, messages: M) -> Self {
        CommandStream {
            stopping: WatchStream::new(service.stopping.clone()),
            service,
            messages,
            closing: None,
            commands: HashMap::new(),
            bytes: 0,
            taken: 0,
            late: LateWrites::new(),
            answers: Arc::default(),
            unsent: Vec::new(),
        }
    }

    /// Starts all commands of a message.
    fn take(&mut self, message: BatchCommandsRequest) -> Result<(), Status> {
        let BatchCommandsRequest {
            requests,
            request_ids,
        } = message;
        if requests.len() != request_ids.len() {
            return Err(Status::invalid_argument(format!(
                "received {} commands with {} IDs; send one ID per command",
                requests.len(),
                request_ids.len()
            )));
        }
        let (first, begun) = (self.taken, Instant::now());
        for (id, request) in request_ids.iter().zip(&requests) {
            self.register(*id, request.encoded_len(), begun)?;
        }
        for ((id, request), order) in request_ids.into_iter().zip(requests).zip(first..) {
            let work = self.begin(id, order, request.cmd, begun);
            if let Some(command) = self.commands.get_mut(&id) {
                command.work = work;
            }
        }
        Ok(())
    }

    /// Registers a command under its id, within the limits of the stream.
    fn register(&mut self, id: u64, bytes: usize, begun: Instant) -> Result<(), Status> {
        if self.commands.len() >= COMMANDS_MAX || self.bytes + bytes > BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "more than {COMMANDS_MAX} commands or {BYTES_MAX} bytes are in flight on this \
                 stream; use more connections or fewer concurrent requests"
            )));
        }
        let Entry::Vacant(place) = self.commands.entry(id) else {
            return Err(Status::invalid_argument(format!(
                "command ID {id} is already in use by a command in flight"
            )));
        };
        place.insert(Command {
            order: self.taken,
            begun,
            bytes,
            work: Work::None,
        });
        self.bytes += bytes;
        self.taken += 1;
        Ok(())
    }

    fn begin(&mut self, id: u64, order: u64, request: Option<Request>, begun: Instant) -> Work {
        match request {
            Some(Request::RawGet(call)) => self.read(id, call, Response::RawGet, begun),
            Some(Request::RawBatchGet(call)) => self.read(id, call, Response::RawBatchGet, begun),
            Some(Request::RawScan(call)) => self.read(id, call, Response::RawScan, begun),
            Some(Request::RawBatchScan(call)) => self.read(id, call, Response::RawBatchScan, begun),
            Some(Request::RawPut(call)) => self.write(id, order, call, Response::RawPut, begun),
            Some(Request::RawBatchPut(call)) => {
                self.write(id, order, call, Response::RawBatchPut, begun)
            }
            Some(Request::RawDelete(call)) => {
                self.write(id, order, call, Response::RawDelete, begun)
            }
            Some(Request::RawBatchDelete(call)) => {
                self.write(id, order, call, Response::RawBatchDelete, begun)
            }
            Some(Request::RawDeleteRange(call)) => {
                self.write(id, order, call, Response::RawDeleteRange, begun)
            }
            Some(command) if call_name(&command).is_some() => {
                self.transactional(id, command, begun)
            }
            other => {
                self.answers.add(Answer {
                    id,
                    response: other.as_ref().and_then(unserved::answer),
                    name: "not_served",
                    outcome: Outcome::Failed,
                    region_id: 0,
                    begun,
                    _held: None,
                });
                Work::None
            }
        }
    }

    /// A read may wait for the disk, so each has a task.
    fn read<C: RawCall>(
        &mut self,
        id: u64,
        message: C,
        wrap: fn(C::Response) -> Response,
        begun: Instant,
    ) -> Work {
        let (service, answers) = (self.service.clone(), self.answers.clone());
        let region_id = region_of(message.context());
        let task = tokio::spawn(async move {
            let time = requested_timeout(message.context()).unwrap_or(DEFAULT_TIMEOUT);
            let mut held = None;
            let result = match service.request(message, time) {
                Err(refusal) => Err(refusal),
                Ok(None) => Ok(C::Response::default()),
                Ok(Some(request)) => {
                    let region_id = request.header.region_id;
                    let result = service.execute(request, &mut held).await;
                    let result = result.map_err(deadline_as_busy);
                    to_response::<C>(result, region_id, service.store_id)
                }
            };
            answers.add(Answer {
                id,
                region_id,
                outcome: outcome_of(&result),
                response: Some(wrap(result.unwrap_or_else(C::error_response))),
                name: C::NAME,
                begun,
                _held: held,
            });
        });
        Work::Task {
            _task: Task(task.abort_handle()),
        }
    }

    fn transactional(&mut self, id: u64, command: Request, begun: Instant) -> Work {
        let (service, answers) = (self.service.clone(), self.answers.clone());
        let (name, context) = (
            call_name(&command).unwrap_or_default(),
            context_of(&command),
        );
        let (region_id, time) = (
            region_of(context),
            requested_timeout(context).unwrap_or(DEFAULT_TIMEOUT),
        );
        let task = tokio::spawn(async move {
            let (response, outcome, held) = service.execute_command(command, time, true).await;
            answers.add(Answer {
                id,
                region_id,
                outcome,
                response,
                name,
                begun,
                _held: held,
            });
        });
        Work::Task {
            _task: Task(task.abort_handle()),
        }
    }

    /// Passes a write to the gate. The thread that applies it adds the answer.
    fn write<C: RawCall>(
        &mut self,
        id: u64,
        order: u64,
        message: C,
        wrap: fn(C::Response) -> Response,
        begun: Instant,
    ) -> Work {
        let region_id = region_of(message.context());
        let answer = move |result: Result<C::Response, _>| Answer {
            id,
            region_id,
            outcome: outcome_of(&result),
            response: Some(wrap(result.unwrap_or_else(C::error_response))),
            name: C::NAME,
            begun,
            _held: None,
        };
        let requested = requested_timeout(message.context());
        let request = match self
            .service
            .request(message, requested.unwrap_or(DEFAULT_TIMEOUT))
        {
            Ok(Some(request)) => request,
            Ok(None) => {
                self.answers.add(answer(Ok(C::Response::default())));
                return Work::None;
            }
            Err(refusal) => {
                self.answers.add(answer(Err(refusal)));
                return Work::None;
            }
        };
        if requested.is_none() {
            self.late.add(id, order, begun + QUEUE_TIMEOUT);
        }
        let (region_id, store_id) = (request.header.region_id, self.service.store_id);
        let answers = self.answers.clone();
        let token = self.service.store.execute(
            request,
            Box::new(move |result| {
                let result =
                    to_response::<C>(result.map_err(deadline_as_busy), region_id, store_id);
                answers.add(answer(result));
            }),
        );
        Work::Write(token)
    }

    /// Cancels writes that have waited too long to be proposed. One that is proposed by now goes on, and is
    /// answered when its outcome is known.
    fn cancel_late(&mut self, context: &mut Context<'_>) {
        let commands = &mut self.commands;
        let waits = |id, order| {
            commands
                .get(&id)
                .is_some_and(|command| command.order == order)
        };
        for id in self.late.take(context, waits) {
            if let Some(command) = commands.get_mut(&id) {
                command.work = Work::None;
            }
        }
    }

    /// The next message of answers, if there are any.
    fn answer(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<Option<BatchCommandsResponse>, Status> {
        if self.unsent.is_empty() {
            self.answers
                .take(context.waker(), &mut self.unsent)
                .map_err(|_| {
                    Status::resource_exhausted(
                        "the client is not reading the responses on this stream",
                    )
                })?;
        }
        if self.unsent.is_empty() {
            return Ok(None);
        }
        let mut message = BatchCommandsResponse {
            responses: Vec::with_capacity(self.unsent.len()),
            request_ids: Vec::with_capacity(self.unsent.len()),
        };
        let mut bytes = 0;
        while bytes < ANSWER_BYTES
            && let Some(answer) = self.unsent.pop()
        {
            let command = self.commands.remove(&answer.id);
            let command = command.expect("a command is under way until its answer is taken");
            self.bytes -= command.bytes;
            assert!(
                self.bytes == 0 || !self.commands.is_empty(),
                "{} bytes are under way without a command",
                self.bytes
            );
            if let Work::Write(token) = command.work {
                token.detach();
            }
            let metrics = &self.service.metrics;
            metrics.ended(answer.name, answer.region_id, answer.outcome, answer.begun);
            bytes += answer.bytes();
            message.request_ids.push(answer.id);
            message.responses.push(batch_commands_response::Response {
                cmd: answer.response,
            });
        }
        Ok(Some(message))
    }

    /// Cancels all commands that are not proposed, and ends the stream with an error.
    fn end(&mut self, status: Status) -> Poll<Option<Result<BatchCommandsResponse, Status>>> {
        self.cancel_all();
        Poll::Ready(Some(Err(status)))
    }
}

/// The region that the client names; 0: none.
fn region_of(context: Option<&kvrpcpb::Context>) -> u64 {
    context.map_or(0, |context| context.region_id)
}

/// The timeout that the client states for its command.
fn requested_timeout(context: Option<&kvrpcpb::Context>) -> Option<Duration> {
    match context.map_or(0, |context| context.max_execution_duration_ms) {
        0 => None,
        requested => Some(Duration::from_millis(requested).min(TIMEOUT_MAX)),
    }
}

impl<M> Stream for CommandStream<M>
where
    M: Stream<Item = Result<BatchCommandsRequest, Status>> + Unpin,
{
    type Item = Result<BatchCommandsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(stopping)) = Pin::new(&mut this.stopping).poll_next(context) {
            if stopping {
                this.closing = Some(Closing::Stopping);
            }
        }
        loop {
            // One message at a time: answers go out between them.
            let mut taken = false;
            if this.closing.is_none() {
                match Pin::new(&mut this.messages).poll_next(context) {
                    Poll::Pending => {}
                    Poll::Ready(None) => this.closing = Some(Closing::ClientDone),
                    Poll::Ready(Some(Err(status))) => return this.end(status),
                    Poll::Ready(Some(Ok(message))) => {
                        if let Err(status) = this.take(message) {
                            return this.end(status);
                        }
                        taken = true;
                    }
                }
            }
            this.cancel_late(context);
            match this.answer(context) {
                Err(status) => return this.end(status),
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Ok(None) => {}
            }
            match this.closing {
                Some(Closing::ClientDone) if this.commands.is_empty() => return Poll::Ready(None),
                Some(Closing::Stopping) if this.commands.is_empty() => {
                    return this.end(Status::unavailable("the node is stopping"));
                }
                _ if taken => {}
                _ => return Poll::Pending,
            }
        }
    }
}
