//! A connected socket, with or without TLS.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::secure::Secure;

static TRAFFIC: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes that all sockets of this process have sent and received, without TLS overhead.
pub fn traffic_bytes() -> u64 {
    TRAFFIC.load(Ordering::Relaxed)
}

fn counted(bytes: usize) -> usize {
    TRAFFIC.fetch_add(bytes as u64, Ordering::Relaxed);
    bytes
}

/// A connected socket.
pub enum Socket {
    /// A plaintext socket.
    Plain(TcpStream),
    /// A TLS socket.
    Secure(Arc<Secure>),
}

impl From<TcpStream> for Socket {
    fn from(socket: TcpStream) -> Self {
        Socket::Plain(socket)
    }
}

impl Socket {
    /// Returns whether the remote side presented a certificate signed by a trusted CA.
    pub fn has_certificate(&self) -> bool {
        match self {
            Socket::Plain(_) => false,
            Socket::Secure(socket) => socket.has_certificate(),
        }
    }

    /// Returns the last common name in the remote side's certificate, if it has several.
    pub fn remote_last_name(&self) -> Option<String> {
        match self {
            Socket::Plain(_) => None,
            Socket::Secure(socket) => socket.remote_last_name(),
        }
    }

    /// Returns the name in the remote side's certificate: its first common name, or else its first
    /// URI or DNS name.
    pub fn remote_name(&self) -> Option<String> {
        match self {
            Socket::Plain(_) => None,
            Socket::Secure(socket) => socket.remote_name(),
        }
    }

    /// Waits for the first byte and returns it without consuming it. Returns `None` if the remote
    /// side has closed the connection.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn first_byte(&self) -> io::Result<Option<u8>> {
        match self {
            Socket::Plain(socket) => {
                let mut first = [0];
                let read = socket.peek(&mut first).await?;
                Ok((read > 0).then_some(first[0]))
            }
            Socket::Secure(socket) => poll_fn(|context| socket.poll_first(context)).await,
        }
    }

    /// Splits the socket into two halves, which can be used concurrently.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Socket::Plain(socket) => {
                let (from, to) = socket.into_split();
                (ReadHalf::Plain(from), WriteHalf::Plain(to))
            }
            Socket::Secure(socket) => (ReadHalf::Secure(socket.clone()), WriteHalf::Secure(socket)),
        }
    }

    /// Returns whether all written bytes have been passed to the operating system.
    pub(crate) fn is_flushed(&self) -> bool {
        match self {
            Socket::Plain(_) => true,
            Socket::Secure(socket) => socket.is_flushed(),
        }
    }
}

/// The read half of a [`Socket`].
pub enum ReadHalf {
    /// Half of a plaintext socket.
    Plain(OwnedReadHalf),
    /// Half of a TLS socket.
    Secure(Arc<Secure>),
}

/// The write half of a [`Socket`].
pub enum WriteHalf {
    /// Half of a plaintext socket.
    Plain(OwnedWriteHalf),
    /// Half of a TLS socket.
    Secure(Arc<Secure>),
}

impl WriteHalf {
    /// Writes as many bytes as fit, without blocking. It can be called from any thread.
    ///
    /// # Errors
    /// `WouldBlock` if the socket is full. Retry after [`WriteHalf::writable`] returns. Any other
    /// error means that the connection failed.
    pub fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match (self, parts) {
            (WriteHalf::Plain(socket), [whole]) => socket.try_write(whole),
            (WriteHalf::Plain(socket), _) => socket.try_write_vectored(parts),
            (WriteHalf::Secure(socket), _) => socket.try_write(parts),
        }
        .map(counted)
    }

    /// Makes the socket count as full while this many bytes are unsent. Bytes in flight do not count,
    /// so the throughput of a distant link does not suffer.
    ///
    /// # Errors
    /// The operating system does not support the limit.
    #[cfg(target_os = "linux")]
    pub fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        socket2::SockRef::from(self.tcp()).set_tcp_notsent_lowat(bytes)
    }

    /// Tries to send all buffered bytes. Returns false if the socket cannot take all of them.
    ///
    /// # Errors
    /// The connection failed.
    pub fn try_flush(&self) -> io::Result<bool> {
        match self {
            WriteHalf::Plain(_) => Ok(true),
            WriteHalf::Secure(socket) => socket.try_flush(),
        }
    }

    /// Waits until the socket is writable.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn writable(&self) -> io::Result<()> {
        self.tcp().writable().await
    }

    fn tcp(&self) -> &TcpStream {
        match self {
            WriteHalf::Plain(half) => half.as_ref(),
            WriteHalf::Secure(secure) => &secure.socket,
        }
    }
}

/// Implements `AsyncRead` for a socket or its read half.
macro_rules! read {
    ($name:ident) => {
        impl AsyncRead for $name {
            fn poll_read(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                into: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                let before = into.filled().len();
                match self.get_mut() {
                    $name::Plain(socket) => Pin::new(socket).poll_read(context, into),
                    $name::Secure(socket) => socket.poll_read(context, into),
                }
                .map_ok(|()| _ = counted(into.filled().len() - before))
            }
        }
    };
}

/// Implements `AsyncWrite` for a socket or its write half.
macro_rules! write {
    ($name:ident) => {
        impl AsyncWrite for $name {
            fn poll_write(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    $name::Plain(socket) => Pin::new(socket).poll_write(context, bytes),
                    $name::Secure(socket) => socket.poll_write(context, &[IoSlice::new(bytes)]),
                }
                .map_ok(counted)
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                parts: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    $name::Plain(socket) => Pin::new(socket).poll_write_vectored(context, parts),
                    $name::Secure(socket) => socket.poll_write(context, parts),
                }
                .map_ok(counted)
            }

            fn is_write_vectored(&self) -> bool {
                true
            }

            fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    $name::Plain(socket) => Pin::new(socket).poll_flush(context),
                    $name::Secure(socket) => socket.poll_flush(context),
                }
            }

            fn poll_shutdown(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    $name::Plain(socket) => Pin::new(socket).poll_shutdown(context),
                    $name::Secure(socket) => socket.poll_shutdown(context),
                }
            }
        }
    };
}

read!(Socket);
write!(Socket);
read!(ReadHalf);
write!(WriteHalf);
