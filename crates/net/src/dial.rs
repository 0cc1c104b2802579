//! Opens and accepts connections, with TLS if certificates are configured.
//!
//! A cluster switches to TLS one node at a time. During the switch, its nodes accept both TLS and
//! plaintext connections. They dial with TLS first, and retry in plaintext if the remote side does
//! not support TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::credentials::TlsError;
use crate::endpoints::{host_of, split, unpinned};
use crate::secure::Secure;
use crate::{CertificateFiles, Credentials, CredentialsError, Socket, resolve};

/// The TLS settings of a node or client.
#[derive(Debug)]
pub struct Security {
    /// The local certificates.
    pub credentials: Credentials,
    /// Whether plaintext connections are also allowed, in both directions.
    pub allow_plaintext: bool,
}

impl Security {
    /// First byte of a TLS connection (the handshake record type). It identifies TLS, because no
    /// other protocol that a node serves starts with this byte.
    pub const FIRST_BYTE: u8 = 0x16;

    /// Loads the certificates in these files, and allows only TLS connections.
    ///
    /// # Errors
    /// A file is unreadable or unusable. The error names the file.
    pub fn read(files: CertificateFiles) -> Result<Self, CredentialsError> {
        Ok(Security {
            credentials: Credentials::read(files, |_| {})?,
            allow_plaintext: false,
        })
    }

    /// Performs the server side of the TLS handshake.
    ///
    /// # Errors
    /// The client does not use TLS, or its certificate is invalid.
    pub async fn accept(&self, socket: TcpStream) -> io::Result<Socket> {
        let config = self.credentials.current().server;
        Ok(Socket::Secure(Arc::new(
            Secure::accept(socket, config).await?,
        )))
    }
}

/// Connects to the first address of `HOST:PORT` that accepts the connection. The timeout is divided
/// equally among the addresses. A [pinned](crate::expand) endpoint has only one.
///
/// # Errors
/// Returns `ConnectionRefused` if any address refused the connection, because that error is more
/// informative than a timeout. Otherwise returns the error of the last address that was tried.
pub async fn dial(
    address: &str,
    time_limit: Duration,
    security: Option<&Security>,
) -> io::Result<Socket> {
    dial_as(address, address, time_limit, security).await
}

/// Like [`dial`], but expects a certificate for the host of `advertised`.
///
/// # Errors
/// Same as [`dial`].
pub async fn dial_as(
    address: &str,
    advertised: &str,
    time_limit: Duration,
    security: Option<&Security>,
) -> io::Result<Socket> {
    let timed_out = |waited: Duration| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no connection within {waited:?}"),
        )
    };
    let addresses = timeout(time_limit, resolve(split(address).1))
        .await
        .map_err(|_| {
            let text = format!("the host name was not resolved within {time_limit:?}");
            io::Error::new(io::ErrorKind::TimedOut, text)
        })??;
    let share = time_limit / u32::try_from(addresses.len()).unwrap_or(1).max(1);
    let host = host_of(unpinned(advertised));
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in addresses {
        let connecting = async {
            let socket = connect(address).await?;
            match security {
                Some(security) => secure(socket, host, security).await,
                None => Ok(socket.into()),
            }
        };
        let error = match timeout(share, connecting).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(error)) => error,
            Err(_) => timed_out(share),
        };
        if failure.kind() != io::ErrorKind::ConnectionRefused {
            failure = error;
        }
    }
    Err(failure)
}

async fn connect(address: std::net::SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn secure(socket: TcpStream, host: &str, security: &Security) -> io::Result<Socket> {
    let address = socket.peer_addr()?;
    let config = security.credentials.current().client;
    match Secure::connect(socket, host, config).await {
        Ok(secure) => Ok(Socket::Secure(Arc::new(secure))),
        Err(error) if security.allow_plaintext && speaks_no_tls(&error) => {
            Ok(connect(address).await?.into())
        }
        Err(error) => Err(error),
    }
}

/// Returns whether a handshake error shows that the remote side does not support TLS: it responded
/// in another protocol or closed the connection. A TLS endpoint would have sent an alert instead.
fn speaks_no_tls(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(TlsError(rustls::Error::InvalidMessage(_))))
        || matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe
        )
}
