//! `BatchCommands`, which multiplexes many calls over one stream. Go clients use it for nearly
//! everything.
//!
//! The commands of a message are started in order, and run concurrently. A raw write goes to its
//! region's shard, and any other command gets its own task. If a message is larger than the memory
//! budget for requests, its commands are started gradually. Otherwise, the regions would reject
//! most of its writes as busy. The stream yields to Raft's tasks after every [`SLICE_COMMANDS`]
//! commands. All responses that are ready when the stream is polled are sent in one message.
//!
//! When the stream ends, commands that have not been proposed are cancelled, as a unary call is
//! when its client disconnects. This is necessary because the client retries its puts on a new
//! stream. A put that is left over from the old stream must not overwrite a newer write.
//!
//! Invariants
//! * Each command gets exactly one response, unless the stream ends with an error.
//! * No command of an invalid message is started.
//!
//! The stream is polled only when there is capacity to send responses. If a client stops reading
//! responses, the server therefore stops reading its requests. [`COMMANDS_MAX`] and [`BYTES_MAX`]
//! limit the commands in flight. Each message is also checked against these limits before it is
//! decoded.
//!
//! See `tikv::raw_calls` and `tikv::txn_calls` for the commands, `responses` for pending responses,
//! `framing` for the wire format, `backlog` for the age of messages, and `tikv::unserved` for
//! unsupported commands.

mod backlog;
mod framing;
mod late;
mod responses;
mod timeouts;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::{FutureExt, Stream};
use prost::Message;
use strata_proto::codec::COMMANDS_MAX;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse, batch_commands_response};
use strata_proto::{REST_UNREAD, kvrpcpb};
use strata_raftstore::RequestToken;
use strata_txn::{call_name, context_of};
use tokio::task::{AbortHandle, JoinHandle, yield_now};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::raw_calls::RawCall;
use super::refusal::{deadline_as_busy, outcome_of};
use super::{TikvService, to_response, unserved};
use crate::metrics::Outcome;
use crate::rpc::offload::Offload;
use crate::rpc::request_memory::Reservation;
use crate::rpc::response_memory::Held;
use crate::security::Caller;
use crate::trace::Trace;

use framing::Received;
pub(crate) use framing::serve;
use late::LateWrites;
use responses::{CommandResponse, Responses};
use timeouts::{Start, requested_timeout};

/// Maximum size of a message. Clients limit the number of commands per message (128 by default),
/// but do not limit the message's size.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Maximum total size of the commands in flight on a stream.
const BYTES_MAX: usize = 512 << 20;
/// Once a response message reaches this size, no further responses are added to it.
const RESPONSE_BYTES: usize = 1 << 20;
/// Maximum number of commands that the stream starts before it yields. This keeps Raft's tasks from
/// queueing behind too many command tasks. The value is the Go client's default batch size.
const SLICE_COMMANDS: usize = 128;
/// A command of at least this size can have thousands of keys, so it runs off the network threads.
const LARGE_COMMAND_BYTES: usize = 64 << 10;

/// How long a write may wait to be proposed if its client set no timeout. If a connection breaks
/// without the node noticing, the client retries its put. This timeout bounds how long the put and
/// its retry can both be pending.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A command that has waited this long for memory is rejected as busy. After a longer wait, its
/// client might have timed out or reconnected, and sent newer writes. The abandoned command could
/// then overwrite those writes.
pub const MEMORY_WAIT_MAX: Duration = Duration::from_secs(10);
/// A stream is closed if one of its messages may have been buffered for this long before the node
/// read it. The value is safely below the 30-second timeout of Go clients.
pub const BACKLOG_AGE_MAX: Duration = Duration::from_secs(20);

const _: () = assert!(MESSAGE_BYTES_MAX <= BYTES_MAX);

type Outgoing = (BatchCommandsResponse, Vec<Held>);

/// The state of one `BatchCommands` stream. Polling it reads commands and yields response messages.
struct CommandStream<M> {
    service: Arc<TikvService>,
    caller: Arc<Caller>,
    offload: Offload,
    messages: M,
    /// Set once the stream stops accepting messages.
    closing: Option<Closing>,
    stopping: WatchStream<bool>,
    commands: HashMap<u64, Command>,
    /// Total size of `commands`.
    bytes: usize,
    /// The commands that have not been started, with their IDs, in order.
    unstarted: VecDeque<(u64, Option<Request>)>,
    /// A task that only yields, spawned after every `SLICE_COMMANDS` commands so that their tasks
    /// run first. The stream starts no more commands until it completes. Yielding in the stream
    /// itself would not wait long enough, because each response wakes the stream.
    pause: Option<JoinHandle<()>>,
    /// The total size of the started commands. It is included in `bytes`.
    started_bytes: usize,
    /// Number of commands received so far, used to give each command a unique sequence number.
    /// Command IDs are not unique, because clients reuse them.
    taken: u64,
    late: LateWrites,
    responses: Arc<Responses>,
    /// Responses taken from `responses` but not sent yet, in no particular order.
    unsent: Vec<CommandResponse>,
}

/// Why the stream no longer accepts messages.
#[derive(Clone, Copy, PartialEq)]
enum Closing {
    /// The client has closed its side of the stream.
    ClientDone,
    /// The node is stopping.
    Stopping,
}

/// A command that is awaiting its response. Dropping this value cancels the command, unless it has
/// already been proposed.
struct Command {
    order: u64,
    begun: Instant,
    bytes: usize,
    /// The memory reservation of the command's message.
    memory: Option<Arc<Reservation>>,
    work: Work,
}

enum Work {
    /// The command has not started, or was handled without the store.
    None,
    /// The token is `None` once the write has been cancelled.
    Write(Option<RequestToken>, Trace),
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
        self.unstarted.clear();
        for (_, command) in self.commands.drain() {
            let metrics = &self.service.metrics;
            let took = command.begun.elapsed();
            metrics.ended("batch_commands", 0, Outcome::Cancelled, took);
            if let Work::Write(_, trace) = &command.work {
                let tracer = self.service.tracer(&self.caller);
                tracer.ended(trace, Outcome::Cancelled, took);
            }
        }
    }

    fn new(service: Arc<TikvService>, caller: Arc<Caller>, offload: Offload, messages: M) -> Self {
        CommandStream {
            stopping: WatchStream::new(service.stopping.clone()),
            service,
            caller,
            offload,
            messages,
            closing: None,
            commands: HashMap::new(),
            bytes: 0,
            unstarted: VecDeque::new(),
            pause: None,
            started_bytes: 0,
            taken: 0,
            late: LateWrites::new(),
            responses: Arc::default(),
            unsent: Vec::new(),
        }
    }

    /// Registers all commands of a message.
    fn take(&mut self, received: Received) -> Result<(), Status> {
        let BatchCommandsRequest {
            requests,
            request_ids,
        } = received.message;
        if requests.len() != request_ids.len() {
            return Err(Status::invalid_argument(format!(
                "received {} commands with {} IDs; send one ID per command",
                requests.len(),
                request_ids.len()
            )));
        }
        let (memory, begun) = (received.memory.map(Arc::new), received.arrived);
        for (id, request) in request_ids.iter().zip(&requests) {
            self.register(*id, request.encoded_len(), memory.clone(), begun)?;
        }
        let commands = requests.into_iter().map(|request| request.cmd);
        let commands = request_ids.into_iter().zip(commands);
        if commands.len() <= SLICE_COMMANDS && self.bytes <= self.service.memory.bytes() {
            let now = Instant::now();
            commands.for_each(|(id, request)| self.start_one(id, request, now));
        } else {
            self.unstarted.extend(commands);
        }
        Ok(())
    }

    /// Starts queued commands. Stops when the total size of the started commands reaches the memory
    /// budget for requests, or when the stream must yield.
    fn start(&mut self, context: &mut Context<'_>) {
        let mut started: usize = 0;
        while self.started_bytes < self.service.memory.bytes()
            && !self.is_paused(context)
            && let Some((id, request)) = self.unstarted.pop_front()
        {
            self.start_one(id, request, Instant::now());
            started += 1;
            if started.is_multiple_of(SLICE_COMMANDS) {
                self.pause = Some(tokio::spawn(yield_now()));
            }
        }
        if self.unstarted.is_empty() {
            self.unstarted.shrink_to_fit();
        }
    }

    fn is_paused(&mut self, context: &mut Context<'_>) -> bool {
        self.pause
            .take_if(|pause| pause.poll_unpin(context).is_ready());
        self.pause.is_some()
    }

    fn start_one(&mut self, id: u64, request: Option<Request>, now: Instant) {
        let Command { order, begun, .. } = self.commands[&id];
        let work = self.begin(id, order, request, Start { begun, now });
        let command = self.commands.get_mut(&id).expect("it is registered");
        self.started_bytes += command.bytes;
        command.work = work;
    }

    /// Registers a command under its ID, after checking the stream's limits.
    fn register(
        &mut self,
        id: u64,
        bytes: usize,
        memory: Option<Arc<Reservation>>,
        begun: Instant,
    ) -> Result<(), Status> {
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
            memory,
            work: Work::None,
        });
        self.bytes += bytes;
        self.taken += 1;
        Ok(())
    }

    fn begin(&mut self, id: u64, order: u64, request: Option<Request>, start: Start) -> Work {
        match request {
            Some(Request::RawGet(call)) => self.read(id, call, Response::RawGet, start),
            Some(Request::RawBatchGet(call)) => self.read(id, call, Response::RawBatchGet, start),
            Some(Request::RawScan(call)) => self.read(id, call, Response::RawScan, start),
            Some(Request::RawBatchScan(call)) => self.read(id, call, Response::RawBatchScan, start),
            Some(Request::RawPut(call)) => self.write(id, order, call, Response::RawPut, start),
            Some(Request::RawBatchPut(call)) => {
                self.write(id, order, call, Response::RawBatchPut, start)
            }
            Some(Request::RawDelete(call)) => {
                self.write(id, order, call, Response::RawDelete, start)
            }
            Some(Request::RawBatchDelete(call)) => {
                self.write(id, order, call, Response::RawBatchDelete, start)
            }
            Some(Request::RawDeleteRange(call)) => {
                self.write(id, order, call, Response::RawDeleteRange, start)
            }
            Some(command) if call_name(&command).is_some() => {
                self.transactional(id, command, start)
            }
            other => {
                self.responses.add(CommandResponse {
                    id,
                    response: other.as_ref().and_then(unserved::response),
                    name: "not_served",
                    outcome: Outcome::Failed,
                    region_id: 0,
                    begun: start.begun,
                    held: None,
                });
                Work::None
            }
        }
    }

    fn spawn(&self, id: u64, work: impl Future<Output = ()> + Send + 'static) -> Work {
        let task = match self.commands[&id].bytes >= LARGE_COMMAND_BYTES {
            true => tokio::spawn(self.offload.run(work)),
            false => tokio::spawn(work),
        };
        Work::Task {
            _task: Task(task.abort_handle()),
        }
    }

    /// Starts a read in its own task, because the read may have to wait for the disk.
    fn read<C: RawCall>(
        &mut self,
        id: u64,
        message: C,
        wrap: fn(C::Response) -> Response,
        start: Start,
    ) -> Work {
        let (service, responses) = (self.service.clone(), self.responses.clone());
        let caller = self.caller.clone();
        let region_id = region_of(message.context());
        self.spawn(id, async move {
            let time = start.time_left(message.context());
            let mut held = None;
            let mut traced =
                service
                    .tracer(&caller)
                    .streamed(C::NAME, message.context(), start.begun);
            let result = match service.request(&caller, message, time) {
                Err(refusal) => Err(refusal),
                Ok(None) => Ok(C::Response::default()),
                Ok(Some(request)) => {
                    let region_id = request.header.region_id;
                    let result = service.execute(request, &mut held, &mut traced.trace).await;
                    let result = result.map_err(deadline_as_busy);
                    to_response::<C>(result, region_id, service.store_id)
                }
            };
            traced.finish(outcome_of(&result));
            responses.add(CommandResponse {
                id,
                region_id,
                outcome: outcome_of(&result),
                response: Some(wrap(result.unwrap_or_else(C::error_response))),
                name: C::NAME,
                begun: start.begun,
                held,
            });
        })
    }

    fn transactional(&mut self, id: u64, command: Request, start: Start) -> Work {
        let (service, responses) = (self.service.clone(), self.responses.clone());
        let caller = self.caller.clone();
        let (name, context) = (
            call_name(&command).unwrap_or_default(),
            context_of(&command),
        );
        let (region_id, time) = (region_of(context), start.time_left(context));
        self.spawn(id, async move {
            let mut traced =
                service
                    .tracer(&caller)
                    .streamed(name, context_of(&command), start.begun);
            let (response, outcome, held) = service
                .execute_command(&caller, command, time, true, &mut traced.trace)
                .await;
            traced.finish(outcome);
            responses.add(CommandResponse {
                id,
                region_id,
                outcome,
                response,
                name,
                begun: start.begun,
                held,
            });
        })
    }

    /// Submits a raw write to the store. The thread that applies it queues the response.
    fn write<C: RawCall>(
        &mut self,
        id: u64,
        order: u64,
        message: C,
        wrap: fn(C::Response) -> Response,
        start: Start,
    ) -> Work {
        let region_id = region_of(message.context());
        let reply = move |result: Result<C::Response, _>| CommandResponse {
            id,
            region_id,
            outcome: outcome_of(&result),
            response: Some(wrap(result.unwrap_or_else(C::error_response))),
            name: C::NAME,
            begun: start.begun,
            held: None,
        };
        let mut trace = Trace::new(C::NAME, message.context());
        let requested = requested_timeout(message.context());
        let time = start.time_left(message.context());
        let request = match self.service.request(&self.caller, message, time) {
            Ok(Some(request)) => request,
            Ok(None) => {
                self.responses.add(reply(Ok(C::Response::default())));
                return Work::None;
            }
            Err(refusal) => {
                self.responses.add(reply(Err(refusal)));
                return Work::None;
            }
        };
        if requested.is_none() {
            self.late.add(id, order, start.now + QUEUE_TIMEOUT);
        }
        let (region_id, store_id) = (request.header.region_id, self.service.store_id);
        let responses = self.responses.clone();
        trace.key.set_raw(&request.body);
        let token = self.service.store.execute(
            request,
            Box::new(move |result| {
                let result =
                    to_response::<C>(result.map_err(deadline_as_busy), region_id, store_id);
                responses.add(reply(result));
            }),
        );
        trace.stages.timeline = token.timeline();
        Work::Write(Some(token), trace)
    }

    /// Cancels writes that have waited too long to be proposed. A write that was already proposed
    /// continues, and gets a response when its outcome is known.
    fn cancel_late(&mut self, context: &mut Context<'_>) {
        let commands = &mut self.commands;
        let waits = |id, order| {
            commands
                .get(&id)
                .is_some_and(|command| command.order == order)
        };
        for id in self.late.take(context, waits) {
            if let Some(command) = commands.get_mut(&id)
                && let Work::Write(token, _) = &mut command.work
            {
                *token = None;
            }
        }
    }

    /// Returns the next response message, if any, with the memory reservations that must be held
    /// until the message is sent.
    fn response(&mut self, context: &mut Context<'_>) -> Result<Option<Outgoing>, Status> {
        if self.unsent.is_empty() {
            self.responses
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
        let (mut bytes, mut held) = (0, Vec::new());
        while bytes < RESPONSE_BYTES
            && let Some(response) = self.unsent.pop()
        {
            let command = self.commands.remove(&response.id);
            let command = command.expect("a command is in flight until its response is taken");
            self.bytes -= command.bytes;
            self.started_bytes -= command.bytes;
            if let Some(memory) = &command.memory {
                memory.release(command.bytes);
            }
            assert!(
                self.bytes == 0 || !self.commands.is_empty(),
                "{} bytes are in flight without a command",
                self.bytes
            );
            let took = response.begun.elapsed();
            if let Work::Write(token, trace) = command.work {
                let tracer = self.service.tracer(&self.caller);
                tracer.ended(&trace, response.outcome, took);
                if let Some(token) = token {
                    token.detach();
                }
            }
            let metrics = &self.service.metrics;
            metrics.ended(response.name, response.region_id, response.outcome, took);
            bytes += response.bytes();
            held.extend(response.held);
            message.request_ids.push(response.id);
            message.responses.push(batch_commands_response::Response {
                cmd: response.response,
            });
        }
        Ok(Some((message, held)))
    }

    /// Cancels all commands that have not been proposed, and ends the stream with an error.
    fn end(&mut self, status: Status) -> Poll<Option<Result<Outgoing, Status>>> {
        self.cancel_all();
        Poll::Ready(Some(Err(status)))
    }
}

/// Returns the region ID in the context, or 0 if there is none.
fn region_of(context: Option<&kvrpcpb::Context>) -> u64 {
    context.map_or(0, |context| context.region_id)
}

impl<M> Stream for CommandStream<M>
where
    M: Stream<Item = Result<Received, Status>> + Unpin,
{
    type Item = Result<Outgoing, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(stopping)) = Pin::new(&mut this.stopping).poll_next(context) {
            if stopping {
                this.closing = Some(Closing::Stopping);
            }
        }
        loop {
            // Read only one message per poll, so that responses are sent between messages.
            let (mut taken, was_paced) = (false, !this.unstarted.is_empty());
            if this.closing.is_none() && this.unstarted.is_empty() {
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
            this.start(context);
            this.cancel_late(context);
            match this.response(context) {
                Err(status) => return this.end(status),
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Ok(None) => {}
            }
            match this.closing {
                Some(Closing::ClientDone) if this.commands.is_empty() => return Poll::Ready(None),
                Some(Closing::Stopping) if this.commands.is_empty() => {
                    let mut status = Status::unavailable("the node is stopping");
                    status.metadata_mut().insert(REST_UNREAD, 1.into());
                    return this.end(status);
                }
                _ if taken || (was_paced && this.unstarted.is_empty()) => {}
                _ => return Poll::Pending,
            }
        }
    }
}
