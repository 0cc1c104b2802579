//! TLS over a socket, for one reader and any number of writers, whichever thread they are on.
//!
//! ```text
//! write -> encrypted -> socket        bytes that the socket does not accept stay in TLS's buffer, and are
//!                                     sent before anything else is taken
//! read  <- decrypted <- arrived <- socket
//! ```
//!
//! Nothing here blocks: as with the socket itself, a caller that finds no room or no bytes tries again
//! when the socket is ready.
//!
//! Invariants
//! * Bytes are encrypted, and so sent, in the order in which they were taken.
//! * At most one write is encrypted ahead of the socket, of at most [`AHEAD_BYTES_MAX`] bytes.
//! * A reader never waits for a writer: messages of TLS itself are sent as far as the socket has room, and
//!   the rest with the next write.

use std::io::{self, BufRead, IoSlice, Write};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use tokio::io::ReadBuf;
use tokio::net::TcpStream;

use crate::credentials::TlsError;

/// Bytes of one write that are encrypted at a time.
const AHEAD_BYTES_MAX: usize = 64 << 10;
/// Bytes that are read from the socket at a time: two records of TLS.
const READ_BYTES: usize = 32 << 10;

/// A socket under TLS.
pub struct Secure {
    socket: TcpStream,
    session: Mutex<Session>,
}

struct Session {
    tls: Connection,
    /// Encrypted bytes that were read and not looked at. It takes no room while it is empty.
    arrived: BytesMut,
}

impl Secure {
    /// The side that connects: shows its certificate, and checks that the other side's is for
    /// `host`.
    pub(crate) async fn connect(
        socket: TcpStream,
        host: &str,
        config: Arc<rustls::ClientConfig>,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Self::shake_hands(socket, Connection::Client(tls)).await
    }

    /// The side that is connected to.
    pub(crate) async fn accept(
        socket: TcpStream,
        config: Arc<rustls::ServerConfig>,
    ) -> io::Result<Self> {
        let tls = ServerConnection::new(config).map_err(io::Error::other)?;
        Self::shake_hands(socket, Connection::Server(tls)).await
    }

    async fn shake_hands(socket: TcpStream, mut tls: Connection) -> io::Result<Self> {
        tls.set_buffer_limit(Some(AHEAD_BYTES_MAX));
        let secure = Secure {
            socket,
            session: Mutex::new(Session {
                tls,
                arrived: BytesMut::new(),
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
            if ready!(session.poll_arrive(&self.socket, context))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// True if the other side showed a certificate; one that is not in order has ended the
    /// handshake.
    pub(crate) fn has_certificate(&self) -> bool {
        let session = self.session.lock();
        let shown = session.tls.peer_certificates();
        shown.is_some_and(|chain| !chain.is_empty())
    }

    /// Waits for a byte and leaves it there; `None` at the end.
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

    /// Takes bytes if all before them have left; `WouldBlock` if the socket has no room.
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

    /// True if all that was taken has left.
    pub(crate) fn try_flush(&self) -> io::Result<bool> {
        self.session.lock().send(&self.socket)
    }

    /// As [`Secure::try_flush`], without an attempt.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.session.lock().tls.wants_write()
    }

    /// Says that nothing more is sent.
    pub(crate) fn poll_shutdown(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Said once, however often this is called.
        self.session.lock().tls.send_close_notify();
        self.poll_flush(context)
    }

    /// Waits until the socket has room.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }
}

impl Session {
    /// Hands decrypted bytes to `take`, which says how many it took; none at the end.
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
                // Many close the socket and say nothing. What is cut off by that is for the
                // protocol above, which has lengths, to notice.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Poll::Ready(Ok(take(&[]).0));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            ready!(self.poll_arrive(socket, context))?;
        }
    }

    /// Brings more of what the other side has sent into TLS; 0 at the end.
    fn poll_arrive(
        &mut self,
        socket: &TcpStream,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        while self.arrived.is_empty() {
            self.arrived.reserve(READ_BYTES);
            match socket.try_read_buf(&mut self.arrived) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.arrived = BytesMut::new();
                    ready!(socket.poll_read_ready(context))?;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        // It takes a part, and is told of the end by a read of nothing.
        let read = self.tls.read_tls(&mut (&mut self.arrived).reader())?;
        if let Err(error) = self.tls.process_new_packets() {
            // The other side may learn why.
            let _ = self.send(socket);
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                TlsError(error),
            )));
        }
        self.send(socket)?;
        Poll::Ready(Ok(read))
    }

    /// Sends what is encrypted; false if the socket has no room for all.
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

/// Writes to a socket as far as it has room.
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
#[path = "secure_tests.rs"]
mod tests;
