//! TLS over a socket, for one reader and any number of writers on any threads.
//!
//! ```text
//! write -> encrypted -> socket        bytes that the socket does not accept stay in the TLS
//!                                     buffer, and are sent before the next write is accepted
//! read  <- decrypted <- received <- socket
//! ```
//!
//! No call blocks. As with a plain socket, a caller that cannot write or read retries when the
//! socket is ready.
//!
//! Invariants
//! * Bytes are encrypted and sent in the order in which they were accepted.
//! * At most one encrypted write, of up to [`AHEAD_BYTES_MAX`] bytes, is waiting for the socket.
//! * A reader never waits for a writer. Reading may produce TLS control messages. The reader sends
//!   as much of them as the socket accepts, and the next write sends the rest.

use std::io::{self, BufRead, IoSlice, Write};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use tokio::io::ReadBuf;
use tokio::net::TcpStream;

use crate::credentials::{TlsError, last_common_name, owner_name};

/// Maximum number of bytes that one write call encrypts.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// Bytes to read from the socket at a time: two TLS records.
const READ_BYTES: usize = 32 << 10;

/// A socket that uses TLS.
pub struct Secure {
    pub(crate) socket: TcpStream,
    session: Mutex<Session>,
}

struct Session {
    tls: Connection,
    /// Encrypted bytes that were read but not processed yet. The buffer is freed while the socket
    /// is idle.
    received: BytesMut,
}

impl Secure {
    /// Performs the client side of the handshake: presents the local certificate, and verifies that
    /// the server's certificate is valid for `host`.
    pub(crate) async fn connect(
        socket: TcpStream,
        host: &str,
        config: Arc<rustls::ClientConfig>,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Self::handshake(socket, Connection::Client(tls)).await
    }

    /// Performs the server side of the handshake.
    pub(crate) async fn accept(
        socket: TcpStream,
        config: Arc<rustls::ServerConfig>,
    ) -> io::Result<Self> {
        let tls = ServerConnection::new(config).map_err(io::Error::other)?;
        Self::handshake(socket, Connection::Server(tls)).await
    }

    async fn handshake(socket: TcpStream, mut tls: Connection) -> io::Result<Self> {
        tls.set_buffer_limit(Some(AHEAD_BYTES_MAX));
        let secure = Secure {
            socket,
            session: Mutex::new(Session {
                tls,
                received: BytesMut::new(),
            }),
        };
        std::future::poll_fn(|context| secure.poll_handshake(context)).await?;
        Ok(secure)
    }

    fn poll_handshake(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_flush(context))?;
            let mut session = self.session.lock();
            if !session.tls.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            if ready!(session.poll_receive(&self.socket, context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Returns whether the remote side presented a certificate. If so, the certificate is valid,
    /// because the handshake would have failed otherwise.
    pub(crate) fn has_certificate(&self) -> bool {
        let session = self.session.lock();
        let shown = session.tls.peer_certificates();
        shown.is_some_and(|chain| !chain.is_empty())
    }

    pub(crate) fn remote_last_name(&self) -> Option<String> {
        last_common_name(self.session.lock().tls.peer_certificates()?.first()?)
    }

    pub(crate) fn remote_name(&self) -> Option<String> {
        owner_name(self.session.lock().tls.peer_certificates()?.first()?)
    }

    /// Waits for the next byte and returns it without consuming it. Returns `None` at end of
    /// stream.
    pub(crate) fn poll_first(&self, context: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        self.session
            .lock()
            .poll_decrypted(&self.socket, context, |bytes| (bytes.first().copied(), 0))
    }

    pub(crate) fn poll_read(
        &self,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.session
            .lock()
            .poll_decrypted(&self.socket, context, |bytes| {
                let count = bytes.len().min(into.remaining());
                into.put_slice(&bytes[..count]);
                ((), count)
            })
    }

    pub(crate) fn poll_write(
        &self,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            match self.try_write(parts) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(self.socket.poll_write_ready(context))?;
                }
                written => return Poll::Ready(written),
            }
        }
    }

    /// Encrypts and sends bytes without blocking, and returns how many were accepted. Fails with
    /// `WouldBlock` if bytes from earlier writes are still buffered and the socket cannot take
    /// them.
    pub(crate) fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut session = self.session.lock();
        if !session.send(&self.socket)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let taken = session.tls.writer().write_vectored(parts)?;
        session.send(&self.socket)?;
        Ok(taken)
    }

    pub(crate) fn poll_flush(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.try_flush()? {
            ready!(self.socket.poll_write_ready(context))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Tries to send all buffered bytes, and returns whether it succeeded.
    pub(crate) fn try_flush(&self) -> io::Result<bool> {
        self.session.lock().send(&self.socket)
    }

    /// Returns whether all accepted bytes have been sent. This call itself sends nothing.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.session.lock().tls.wants_write()
    }

    /// Sends the TLS close notification.
    pub(crate) fn poll_shutdown(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // rustls queues the notification only once, however often this is called.
        self.session.lock().tls.send_close_notify();
        self.poll_flush(context)
    }
}

impl Session {
    /// Passes decrypted bytes to `take`, which returns a result and the number of bytes it
    /// consumed. At end of stream, `take` receives an empty slice.
    fn poll_decrypted<T>(
        &mut self,
        socket: &TcpStream,
        context: &mut Context<'_>,
        take: impl FnOnce(&[u8]) -> (T, usize),
    ) -> Poll<io::Result<T>> {
        loop {
            let mut reader = self.tls.reader();
            match reader.fill_buf() {
                Ok(bytes) => {
                    let (taken, count) = take(bytes);
                    reader.consume(count);
                    return Poll::Ready(Ok(taken));
                }
                // Treat this as a normal end of stream, because many peers close the socket without
                // a TLS close notification. The application protocol has length prefixes, so it
                // detects truncation itself.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Poll::Ready(Ok(take(&[]).0));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            ready!(self.poll_receive(socket, context))?;
        }
    }

    /// Feeds more received bytes to rustls and returns their number, which is 0 at end of stream.
    fn poll_receive(
        &mut self,
        socket: &TcpStream,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        while self.received.is_empty() {
            self.received.reserve(READ_BYTES);
            match socket.try_read_buf(&mut self.received) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.received = BytesMut::new();
                    ready!(socket.poll_read_ready(context))?;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        // rustls may consume only part of the buffer. If the buffer is empty, rustls treats that as
        // the end of the stream.
        let read = self.tls.read_tls(&mut (&mut self.received).reader())?;
        if let Err(error) = self.tls.process_new_packets() {
            // Try to send the alert, so that the remote side learns the cause.
            let _ = self.send(socket);
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                TlsError(error),
            )));
        }
        self.send(socket)?;
        Poll::Ready(Ok(read))
    }

    /// Sends the encrypted bytes. Returns false if the socket could not take all of them.
    fn send(&mut self, socket: &TcpStream) -> io::Result<bool> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut Unbuffered(socket)) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

/// Adapts a socket's non-blocking writes to `Write`.
struct Unbuffered<'a>(&'a TcpStream);

impl Write for Unbuffered<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
