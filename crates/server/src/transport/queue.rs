//! The queue of messages for one other store, and the socket that they are written to.
//!
//! ```text
//! push -> queue -> frame -> socket      written by the pushing thread while the socket accepts it
//!                       \-> sender task writes the rest when the socket is writable again
//! ```
//!
//! Only the thread that holds the [`Writer`] writes to the socket. Other threads just add to the
//! queue. Usually, the thread that pushes a message takes the writer and sends the message itself,
//! because waking a network thread costs more than the write. Large or repeated writes are left to
//! the sender task, so that a shard or log writer does at most one small write.
//!
//! [`SendQueue`] decides what is written next, and what is dropped.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use prost::Message as _;
use strata_net::WriteHalf;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::scattered::Scattered;
use strata_proto::stratapb::Pulse;
use strata_raftstore::{Fragment, Frame, QueueLimits, SendQueue};
use tokio::sync::Notify;

use super::frames::{Ping, put_fragment, put_messages, put_pulse};

/// Maximum number of frames that a caller of `push` writes to the socket itself. The sender task
/// writes the rest.
const PUSHED_FRAMES_MAX: usize = 2;
/// If more bytes than this are queued, writing is left to the sender task.
const PUSHED_BYTES_MAX: usize = 64 << 10;
/// Number of frames that the sender task writes before it yields.
const TASK_FRAMES_MAX: usize = 8;
/// Maximum capacity that a write buffer keeps for the next frame.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// A bounded queue with one writer at a time.
pub(super) struct MessageQueue {
    state: Mutex<State>,
    frames: IntCounter,
    ready: Notify,
    poked: Notify,
}

struct State {
    waiting: SendQueue,
    ping: Option<Ping>,
    /// Generation number of the current stream. A writer that belongs to an earlier generation is
    /// discarded.
    stream: u64,
    role: Role,
}

/// Who may use the socket's `Writer`.
enum Role {
    /// There is no stream.
    Detached,
    /// The writer is available to the next thread that pushes.
    Idle(Writer),
    /// A thread is using the writer.
    Writing,
    /// The writer is reserved for the sender task.
    Task(Writer),
    /// The stream has failed.
    Failed(io::Error),
}

/// A socket and the frame that is being written to it.
struct Writer {
    stream: u64,
    socket: Arc<WriteHalf>,
    outgoing: Scattered,
    /// Number of bytes of `outgoing` that have been written.
    taken: usize,
    /// The rest of the message that is being sent in fragments.
    unsent: Bytes,
    /// How many unsent bytes the operating system may hold.
    quantum: usize,
}

/// The result of writing.
#[derive(Debug)]
pub(super) enum Written {
    /// Nothing is left for the caller to write: the queue is empty, or another thread is writing.
    All,
    /// Data remains, but the socket is full.
    Blocked,
    /// Data remains, but this call has reached its limit on frames or bytes.
    More,
    /// The stream has failed.
    Failed(io::Error),
}

impl MessageQueue {
    /// Creates an empty queue. `frames` counts the frames sent, excluding pings and pulses.
    pub(super) fn new(limits: QueueLimits, frames: IntCounter) -> Self {
        MessageQueue {
            state: Mutex::new(State {
                waiting: SendQueue::new(limits),
                ping: None,
                stream: 0,
                role: Role::Detached,
            }),
            frames,
            ready: Notify::new(),
            poked: Notify::new(),
        }
    }

    /// Adds messages, and returns how many were dropped.
    pub(super) fn push(&self, messages: Vec<RaftMessage>) -> u64 {
        let mut state = self.state.lock();
        let dropped = messages
            .into_iter()
            .map(|message| u64::from(!state.waiting.push(message)))
            .sum();
        match std::mem::replace(&mut state.role, Role::Writing) {
            Role::Idle(writer) if state.waiting.bytes() <= PUSHED_BYTES_MAX => {
                drop(state);
                let written = self.write(writer, PUSHED_FRAMES_MAX, PUSHED_BYTES_MAX);
                if !matches!(written, Written::All) {
                    self.ready.notify_one();
                }
            }
            Role::Idle(writer) => {
                state.role = Role::Task(writer);
                drop(state);
                self.ready.notify_one();
            }
            role => state.role = role,
        }
        dropped
    }

    /// Sends pushed messages over `socket` until [`MessageQueue::detach`] is called.
    pub(super) fn attach(&self, socket: Arc<WriteHalf>) {
        let mut state = self.state.lock();
        state.stream += 1;
        state.ping = None;
        state.waiting.connect();
        state.role = Role::Task(Writer {
            stream: state.stream,
            socket,
            outgoing: Scattered::default(),
            taken: 0,
            unsent: Bytes::new(),
            quantum: 0,
        });
        drop(state);
        self.ready.notify_one();
    }

    /// Detaches the stream. Messages pushed afterwards stay queued.
    pub(super) fn detach(&self) {
        let mut state = self.state.lock();
        state.stream += 1;
        state.role = Role::Detached;
    }

    /// Schedules a ping ahead of the queued messages. The sender task writes it.
    pub(super) fn ping(&self, ping: Ping) {
        self.state.lock().ping = Some(ping);
    }

    /// Sends a pulse ahead of the queued messages. If an earlier pulse is still waiting, the new
    /// pulse replaces it.
    pub(super) fn pulse(&self, pulse: Pulse) {
        let mut state = self.state.lock();
        let is_blocked = matches!(&state.role, Role::Task(writer) if !writer.outgoing.is_empty());
        state.waiting.pulse(pulse, is_blocked);
        drop(state);
        self.push(Vec::new());
    }

    /// Writes queued messages unless another thread is doing so. Called by the sender task.
    pub(super) fn write_pending(&self) -> Written {
        let mut state = self.state.lock();
        let writer = match std::mem::replace(&mut state.role, Role::Writing) {
            Role::Idle(writer) | Role::Task(writer) => writer,
            Role::Failed(error) => {
                state.role = Role::Detached;
                return Written::Failed(error);
            }
            role => {
                state.role = role;
                return Written::All;
            }
        };
        drop(state);
        self.write(writer, TASK_FRAMES_MAX, usize::MAX)
    }

    /// Writes up to `frames` frames. Stops early if the queue is empty, if more than
    /// `waiting_bytes_max` bytes are queued, or if the socket is full.
    fn write(&self, mut writer: Writer, frames: usize, waiting_bytes_max: usize) -> Written {
        for _ in 0..frames {
            if writer.outgoing.is_empty() {
                let mut state = self.state.lock();
                if state.stream != writer.stream {
                    // This writer's stream has been detached. Leave the queued messages for the
                    // next stream.
                    return Written::All;
                }
                if state.waiting.bytes() > waiting_bytes_max {
                    break;
                }
                let (ping, frame, quantum) = (
                    state.ping.take(),
                    state.waiting.take(),
                    state.waiting.quantum(),
                );
                if ping.is_none() && frame.is_empty() {
                    state.put_back(writer, Role::Idle);
                    return Written::All;
                }
                drop(state);
                self.frames.inc_by(u64::from(
                    !frame.messages.is_empty() || frame.fragment.is_some(),
                ));
                writer.set_quantum(quantum);
                writer.add(ping, frame);
            }
            match writer.write() {
                Ok(true) => {}
                Ok(false) => {
                    self.state.lock().put_back(writer, Role::Task);
                    return Written::Blocked;
                }
                Err(error) => {
                    let again = io::Error::new(error.kind(), error.to_string());
                    self.state.lock().put_back(writer, |_| Role::Failed(again));
                    return Written::Failed(error);
                }
            }
        }
        self.state.lock().put_back(writer, Role::Task);
        Written::More
    }

    /// Drops all queued messages, and returns how many there were.
    pub(super) fn clear(&self) -> u64 {
        self.state.lock().waiting.clear() as u64
    }

    /// Waits until the sender task has something to write.
    pub(super) async fn ready(&self) {
        self.ready.notified().await;
    }

    /// Interrupts the sender task's reconnect backoff.
    pub(super) fn poke(&self) {
        self.poked.notify_one();
    }

    /// Waits until `poke` is called.
    pub(super) async fn poked(&self) {
        self.poked.notified().await;
    }
}

impl State {
    /// Returns the writer to the queue, or drops the writer if its stream has been detached.
    fn put_back(&mut self, writer: Writer, role: impl FnOnce(Writer) -> Role) {
        if writer.stream == self.stream {
            self.role = role(writer);
        }
    }
}

impl Writer {
    /// Keeps the operating system from queueing megabytes, which no heartbeat could pass.
    fn set_quantum(&mut self, quantum: usize) {
        if std::mem::replace(&mut self.quantum, quantum) != quantum {
            // The stream also works without the limit.
            #[cfg(target_os = "linux")]
            let _ = self.socket.limit_unsent(quantum as u32);
        }
    }

    fn add(&mut self, ping: Option<Ping>, frame: Frame) {
        if let Some(ping) = ping {
            ping.put(&mut self.outgoing);
        }
        if let Some(pulse) = &frame.pulse {
            put_pulse(&mut self.outgoing, pulse);
        }
        if !frame.messages.is_empty() {
            put_messages(&mut self.outgoing, &frame.messages);
        }
        let Some(Fragment {
            message,
            mut bytes,
            is_last,
        }) = frame.fragment
        else {
            return;
        };
        if let Some(message) = message {
            if is_last {
                return put_messages(&mut self.outgoing, &[(*message, bytes)]);
            }
            self.unsent = message.encode_length_delimited_to_vec().into();
            bytes += prost::length_delimiter_len(message.encoded_len());
        }
        put_fragment(&mut self.outgoing, self.unsent.split_to(bytes));
        assert_eq!(
            is_last,
            self.unsent.is_empty(),
            "{} bytes are left",
            self.unsent.len()
        );
        if is_last {
            // Even an empty slice keeps its allocation.
            self.unsent = Bytes::new();
        }
    }

    /// Writes the pending frame. Returns false if the socket filled up first.
    fn write(&mut self) -> io::Result<bool> {
        while self.taken < self.outgoing.len() {
            let mut parts = &mut self.outgoing.slices().map(IoSlice::new).collect::<Vec<_>>()[..];
            IoSlice::advance_slices(&mut parts, self.taken);
            match self.socket.try_write(parts) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.taken += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if !self.socket.try_flush()? {
            return Ok(false);
        }
        self.outgoing.clear(KEPT_BYTES_MAX);
        self.taken = 0;
        Ok(true)
    }
}

#[cfg(test)]
mod tests;
