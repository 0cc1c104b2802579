//! Client and server sockets, with optional TLS.
//!
//! [`dial`] opens a connection, with TLS (RFC 8446) if certificates are configured ([`Security`]).
//! A [`Socket`] has the same interface with and without TLS. [`http_get`] fetches a page.
//! [`expand`] finds the nodes behind a host name that has several addresses.
//!
//! An HTTP/2 connection (RFC 9113) can use a [`BufferedSocket`] like any other socket. This socket
//! coalesces the writes of all ready tasks into one system call. It also yields between reads, so
//! that both ends of a connection can work in parallel.

#[cfg(any(test, feature = "authority"))]
pub mod authority;
mod buffered;
mod credentials;
mod dial;
mod endpoints;
mod http;
mod resolver;
mod secure;
mod socket;

pub use buffered::BufferedSocket;
pub use credentials::{CertificateFiles, CertificateStatus, Credentials, CredentialsError};
pub use dial::{Security, dial, dial_as};
pub use endpoints::{expand, unpinned};
pub use http::http_get;
pub use resolver::resolve;
pub use socket::{ReadHalf, Socket, WriteHalf, traffic_bytes};
