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
//! The queue is bounded by count and by size. If it is full, the new message is dropped rather than
//! an older one, because messages are useful only in order.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::IntCounter;
use prost::Message as _;
use strata_net::WriteHalf;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::scattered::Scattered;
use strata_proto::stratapb::Pulse;
use tokio::sync::Notify;

use super::frames::{Ping, framed_bytes, put_messages, put_pulse};

/// Maximum number of frames that a caller of `push` writes to the socket itself. The sender task
/// writes the rest.
const PUSHED_FRAMES_MAX: usize = 2;
/// If more bytes than this are queued, writing is left to the sender task.
const PUSHED_BYTES_MAX: usize = 64 << 10;
/// Number of frames that the sender task writes before it yields.
const TASK_FRAMES_MAX: usize = 8;
/// Maximum capacity that a write buffer keeps for the next frame.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// Limits of a queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueLimits {
    /// Maximum number of queued messages.
    pub(super) messages: usize,
    /// Maximum total size of the queued messages.
    pub(super) bytes: usize,
    /// Once a frame reaches this size, no further messages are added to it.
    pub(super) frame_bytes: usize,
    /// Maximum size of one message. The receiver rejects larger frames.
    pub(super) message_bytes: usize,
}

/// A bounded queue with one writer at a time.
pub(super) struct MessageQueue {
    limits: QueueLimits,
    state: Mutex<State>,
    frames: IntCounter,
    ready: Notify,
    poked: Notify,
}

#[derive(Default)]
struct State {
    messages: VecDeque<(RaftMessage, usize)>,
    bytes: usize,
    ping: Option<Ping>,
    pulse: Option<Pulse>,
    /// Generation number of the current stream. A writer that belongs to an earlier generation is
    /// discarded.
    stream: u64,
    role: Role,
}

/// Who may use the socket's `Writer`.
#[derive(Default)]
enum Role {
    /// There is no stream.
    #[default]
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
            limits,
            state: Mutex::default(),
            frames,
            ready: Notify::new(),
            poked: Notify::new(),
        }
    }

    /// Adds messages in order, and returns how many were dropped. An empty queue always accepts one
    /// message, so that an entry larger than the queue's size limit can still be sent.
    pub(super) fn push(&self, messages: Vec<RaftMessage>) -> u64 {
        let mut state = self.state.lock();
        let dropped = state.add(messages, &self.limits);
        match std::mem::replace(&mut state.role, Role::Writing) {
            Role::Idle(writer) if state.bytes <= PUSHED_BYTES_MAX => {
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
        state.role = Role::Task(Writer {
            stream: state.stream,
            socket,
            outgoing: Scattered::default(),
            taken: 0,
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
        self.state.lock().pulse = Some(pulse);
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
                if state.bytes > waiting_bytes_max {
                    break;
                }
                let (ping, messages) = state.take_frame(self.limits.frame_bytes);
                let pulse = state.pulse.take();
                if ping.is_none() && pulse.is_none() && messages.is_empty() {
                    state.put_back(writer, Role::Idle);
                    return Written::All;
                }
                drop(state);
                writer.add(ping, pulse, &messages);
                self.frames.inc_by(u64::from(!messages.is_empty()));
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
        let mut state = self.state.lock();
        state.bytes = 0;
        let dropped = state.messages.len();
        state.messages.clear();
        dropped as u64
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
    fn add(&mut self, messages: Vec<RaftMessage>, limits: &QueueLimits) -> u64 {
        let mut dropped = 0;
        for message in messages {
            let bytes = message.encoded_len();
            let full = self.messages.len() >= limits.messages || self.bytes + bytes > limits.bytes;
            if full && !self.messages.is_empty() || framed_bytes(bytes) > limits.message_bytes {
                dropped += 1;
                continue;
            }
            self.bytes += bytes;
            self.messages.push_back((message, bytes));
        }
        dropped
    }

    /// Takes the contents of the next write: the pending ping, if any, and up to `frame_bytes`
    /// bytes of messages. The first queued message is always taken, whatever its size.
    fn take_frame(&mut self, frame_bytes: usize) -> (Option<Ping>, Vec<(RaftMessage, usize)>) {
        let mut total = 0;
        let fitting = self.messages.iter().take_while(|(_, bytes)| {
            total += bytes;
            total <= frame_bytes
        });
        let count = fitting.count().max(1).min(self.messages.len());
        let frame: Vec<_> = self.messages.drain(..count).collect();
        self.bytes -= frame.iter().map(|(_, bytes)| bytes).sum::<usize>();
        assert!(
            self.bytes == 0 || !self.messages.is_empty(),
            "{} bytes are counted in an empty queue",
            self.bytes
        );
        (self.ping.take(), frame)
    }

    /// Returns the writer to the queue, or drops the writer if its stream has been detached.
    fn put_back(&mut self, writer: Writer, role: impl FnOnce(Writer) -> Role) {
        if writer.stream == self.stream {
            self.role = role(writer);
        }
    }
}

impl Writer {
    fn add(&mut self, ping: Option<Ping>, pulse: Option<Pulse>, messages: &[(RaftMessage, usize)]) {
        if let Some(ping) = ping {
            ping.put(&mut self.outgoing);
        }
        if let Some(pulse) = pulse {
            put_pulse(&mut self.outgoing, &pulse);
        }
        if !messages.is_empty() {
            put_messages(&mut self.outgoing, messages);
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
