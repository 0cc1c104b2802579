//! Connecting to a node, and being connected to, with TLS where there are certificates.
//!
//! A cluster changes to TLS node by node. Meanwhile its nodes accept both kinds of connections. They dial
//! with TLS first, and again without it if the other side does not speak it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::credentials::TlsError;
use crate::secure::Secure;
use crate::{CertificateFiles, Credentials, CredentialsError, Socket, resolve};

/// How connections are secured.
#[derive(Debug)]
pub struct Security {
    /// The certificates of this side.
    pub credentials: Credentials,
    /// Connections without TLS are allowed, too, in both directions.
    pub allow_plaintext: bool,
}

impl Security {
    /// First byte of a connection under TLS: a handshake record. No other protocol of a node begins with it.
    pub const FIRST_BYTE: u8 = 0x16;

    /// Connections with TLS alone, by the certificates in these files.
    ///
    /// # Errors
    /// One line that names a file.
    pub fn read(files: CertificateFiles) -> Result<Self, CredentialsError> {
        Ok(Security {
            credentials: Credentials::read(files, |_| {})?,
            allow_plaintext: false,
        })
    }

    /// Secures a connection from the side that was connected to.
    ///
    /// # Errors
    /// The other side speaks no TLS, or its certificate is not in order.
    pub async fn accept(&self, socket: TcpStream) -> io::Result<Socket> {
        let config = self.credentials.current().server;
        Ok(Socket::Secure(Arc::new(
            Secure::accept(socket, config).await?,
        )))
    }
}

/// Connects to the first address of `HOST:PORT` that takes the connection; each has its share of
/// the time.
///
/// # Errors
/// Why the last address failed; but `ConnectionRefused` of any address comes first, as it says more than a
/// timeout.
pub async fn dial(
    address: &str,
    patience: Duration,
    security: Option<&Security>,
) -> io::Result<Socket> {
    let late = |waited: Duration| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no connection within {waited:?}"),
        )
    };
    let addresses = timeout(patience, resolve(address)).await.map_err(|_| {
        let text = format!("the host name was not resolved within {patience:?}");
        io::Error::new(io::ErrorKind::TimedOut, text)
    })??;
    let share = patience / u32::try_from(addresses.len()).unwrap_or(1).max(1);
    let host = host_of(address);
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
            Err(_) => late(share),
        };
        if failure.kind() != io::ErrorKind::ConnectionRefused {
            failure = error;
        }
    }
    Err(failure)
}

/// The host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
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

/// True if the other side answered in another protocol, or closed the connection. A side that speaks TLS
/// would send an alert.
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
