//! A socket that coalesces small writes.
//!
//! With HTTP/2, each call runs in its own task, and wakes the connection's task when it has data to
//! send. The tokio runtime runs a newly woken task before other ready tasks, so every request and
//! response would be written separately. Each write costs a system call, a packet and a wake-up of
//! the remote side. Together, these make up a third of the cost of a get. This socket therefore
//! batches the writes:
//!
//! * Read: after [`READ_BYTES_MAX`] bytes, the task yields to the other tasks on its thread.
//!   Otherwise all concurrent calls would form one batch, and the client and the server would take
//!   turns: one side would be idle while the other processes the batch.
//! * Write: small writes are buffered. A large write first drains the buffer, then goes directly to
//!   the socket.
//! * Flush: writes nothing, but returns the error of the last write.
//! * After each poll: if the buffer is not empty, the connection's task yields once, so that other
//!   ready tasks can add their responses. When it runs again, it writes the buffer.
//!
//! Data thus waits only for tasks that were already ready, never for a timer. An idle thread writes
//! immediately.
//!
//! Invariants
//! * Bytes are sent in the order in which they were written.
//! * If the buffer is not empty, the connection's task is either scheduled or waiting for the
//!   socket. This holds only if the connection is polled through [`BufferedSocket::drive`].
//! * The buffer holds at most [`BUFFER_BYTES_MAX`] plus one small write.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio_util::either::Either;

use crate::Socket;

/// Buffer size at which further writes wait for the socket.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Number of bytes to read before yielding to other ready tasks.
///
/// In a measurement with one connection, throughput was the same for all values from 1 byte to 4
/// KiB, and 30 % lower at 16 KiB.
const READ_BYTES_MAX: usize = 4 << 10;
/// Writes of at least this many bytes are not copied into the buffer.
const LARGE_BYTES: usize = 16 << 10;

/// A connected socket that coalesces writes. Clones share the socket.
///
/// Give one clone to the HTTP/2 connection, and run that connection by calling
/// [`drive`](Self::drive) on another clone. A connection that is polled in any other way stalls.
/// One task must do all reading and writing.
#[derive(Clone)]
pub struct BufferedSocket {
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    socket: Either<Socket, DuplexStream>,
    buffer: BytesMut,
    /// Whether small writes are buffered.
    coalesces: bool,
    /// Whether a write to the socket has failed. The unsent bytes are then discarded.
    lost: bool,
    /// Whether the task has yielded since the buffer was last empty.
    yielded: bool,
    /// Bytes read during the current poll of the connection.
    read: usize,
    /// Total bytes read on this connection.
    received: u64,
    /// The error of a deferred write. It is kept here until it is returned to the connection.
    failed: Option<io::Error>,
}

impl BufferedSocket {
    /// Wraps a socket. No application data may have been read from the socket yet.
    pub fn new(socket: impl Into<Socket>) -> Self {
        Self::wrap(Either::Left(socket.into()))
    }

    /// Wraps one end of a connection within this process.
    pub fn pipe(end: DuplexStream) -> Self {
        Self::wrap(Either::Right(end))
    }

    fn wrap(socket: Either<Socket, DuplexStream>) -> Self {
        BufferedSocket {
            shared: Arc::new(Mutex::new(Shared {
                socket,
                buffer: BytesMut::new(),
                coalesces: true,
                lost: false,
                yielded: false,
                read: 0,
                received: 0,
                failed: None,
            })),
        }
    }

    /// Sends all further writes directly. A connection with one request at a time has nothing to
    /// coalesce, and if its client reads slowly, the buffer would only take memory.
    pub fn write_through(&self) {
        self.shared.lock().coalesces = false;
    }

    /// Returns the total number of bytes received.
    pub fn received(&self) -> u64 {
        self.shared.lock().received
    }

    /// Polls the connection until it ends, and writes the data that each poll leaves in the buffer.
    /// If such a write fails, the connection's next write, flush or shutdown returns the error.
    ///
    /// If the connection ends without a shutdown, data that does not fit in the socket is lost.
    pub async fn drive<C: Future>(&self, mut connection: Pin<&mut C>) -> C::Output {
        poll_fn(|context| {
            self.shared.lock().read = 0;
            let polled = connection.as_mut().poll(context);
            self.shared.lock().after_poll(polled.is_ready(), context);
            polled
        })
        .await
    }
}

impl Shared {
    fn after_poll(&mut self, ended: bool, context: &mut Context<'_>) {
        let holds_bytes = || matches!(&self.socket, Either::Left(socket) if !socket.is_flushed());
        if self.buffer.is_empty() && (self.lost || !holds_bytes()) {
            self.yielded = false;
        } else if self.yielded || ended {
            if let Poll::Ready(Err(error)) = self.poll_buffer(context) {
                // Discard the buffer, so that the write is not retried on every poll. Save the
                // error, which is returned to the connection once.
                self.buffer.clear();
                self.lost = true;
                self.failed = Some(error);
                context.waker().wake_by_ref();
            }
        } else {
            self.yielded = true;
            context.waker().wake_by_ref();
        }
    }

    /// Writes the whole buffer, then flushes the socket.
    fn poll_buffer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(error) = self.failed.take() {
            return Poll::Ready(Err(error));
        }
        while !self.buffer.is_empty() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(context, &self.buffer))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.buffer.advance(written);
        }
        ready!(Pin::new(&mut self.socket).poll_flush(context))?;
        self.yielded = false;
        Poll::Ready(Ok(()))
    }

    fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let is_direct = bytes >= LARGE_BYTES || !self.coalesces;
        if is_direct || self.failed.is_some() || self.buffer.len() >= BUFFER_BYTES_MAX {
            ready!(self.poll_buffer(context))?;
        }
        if is_direct {
            assert!(
                self.buffer.is_empty(),
                "{bytes} bytes would overtake {} in the buffer",
                self.buffer.len()
            );
            return Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        }
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        Poll::Ready(Ok(bytes))
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut shared = self.shared.lock();
        if shared.read >= READ_BYTES_MAX {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = into.filled().len();
        let polled = Pin::new(&mut shared.socket).poll_read(context, into);
        let read = into.filled().len() - before;
        shared.read += read;
        shared.received += read as u64;
        polled
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.shared
            .lock()
            .poll_write(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.shared.lock().poll_write(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.shared.lock().failed.take().map_or(Ok(()), Err))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.shared.lock();
        ready!(shared.poll_buffer(context))?;
        Pin::new(&mut shared.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests;
