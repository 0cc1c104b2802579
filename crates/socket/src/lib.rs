//! Sockets of clients and servers.
//!
//! [`dial`] connects, and secures what it connects where there are certificates ([`Security`]);
//! a [`Socket`] is read and written alike with TLS (RFC 8446) and without. [`http_get`] fetches a page.
//!
//! A connection of HTTP/2 (RFC 9113) reads from and writes to a [`BufferedSocket`] as to any other.
//! Writes of tasks that are ready together go out in one system call, and tasks run between two reads, so
//! that both ends of a connection work at the same time.

#[cfg(any(test, feature = "authority"))]
pub mod authority;
mod buffered;
mod credentials;
mod dial;
mod http;
mod resolver;
mod secure;
mod socket;

pub use buffered::BufferedSocket;
pub use credentials::{CertificateFiles, CertificateStatus, Credentials, CredentialsError};
pub use dial::{Security, dial};
pub use http::http_get;
pub use resolver::resolve;
pub use socket::{ReadHalf, Socket, WriteHalf};
