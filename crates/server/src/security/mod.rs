//! Access control for connections.
//!
//! * A TLS connection with a client certificate may send any request. While access control is
//!   enabled, `caller` checks each request against the `rules`.
//! * A TLS connection without a client certificate can use only the probes, the metrics and the login
//!   form.
//! * A plaintext connection is allowed if the node has no certificates, or while the cluster is
//!   migrating to TLS. It may then send any request, as an unknown user. In all other cases, it
//!   gets an error that says to use TLS.
//!
//! An HTTP request with a `token` is served as that of the token's user instead.

pub(crate) mod actions;
mod caller;
mod monitor;
mod recent;
pub(crate) mod rules;
pub mod token;

use std::io;
use std::sync::Arc;

use slog::{Logger, info, warn};
use strata_net::{CertificateFiles, Credentials, Security, Socket};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body as CallBody;
use tonic::codegen::http;

use crate::config::options::NodeError;
use crate::config::{SecurityConfig, Switch};
use crate::protocol;

pub use caller::{Caller, Callers};
pub(crate) use caller::{FORWARDED, FORWARDED_HOST};
pub use monitor::CertificateMonitor;
use rules::is_open;

/// Loads the node's certificates, if any are configured.
///
/// # Errors
/// A file cannot be used. The message names the file and the problem.
pub fn open(
    config: &SecurityConfig,
    advertised: &str,
    logger: &Logger,
) -> Result<Option<Arc<Security>>, NodeError> {
    if config.ca_path.is_empty() {
        return Ok(None);
    }
    let files = CertificateFiles {
        ca: config.ca_path.clone().into(),
        certificate: config.cert_path.clone().into(),
        key: config.key_path.clone().into(),
    };
    let logger = logger.clone();
    let mut credentials = Credentials::read(files, move |change| match change {
        Ok(()) => info!(logger, "reloaded the TLS certificates"),
        Err(error) => warn!(logger, "keeping the previous TLS certificates"; "reason" => %error),
    })
    .map_err(|error| {
        NodeError::Refused(format!(
            "{error}; check security.ca-path, security.cert-path and security.key-path"
        ))
    })?;
    if !config.public_cert_path.is_empty() {
        let (certificate, key) = (&config.public_cert_path, &config.public_key_path);
        let added = credentials.with_public(certificate.into(), key.into());
        credentials = added.map_err(|error| {
            NodeError::Refused(format!(
                "{error}; check security.public-cert-path and security.public-key-path"
            ))
        })?;
    }
    Ok(Some(Arc::new(Security {
        credentials: credentials.serving_at(advertised),
        allow_plaintext: config.transition == Switch::On,
    })))
}

/// A connection whose first byte has arrived.
pub(crate) struct Admitted {
    pub(crate) socket: Socket,
    /// The first byte. It is not consumed, so `socket` still yields it.
    pub(crate) first: u8,
    pub(crate) access: Access,
    /// The name in the client's certificate.
    pub(crate) name: Option<String>,
}

/// Waits for the first application byte, after a TLS handshake if the client starts one. Returns
/// `None` if the client closed the connection.
///
/// # Errors
/// The connection failed, or the client's certificate is invalid.
pub(crate) async fn admit(
    socket: TcpStream,
    security: Option<&Security>,
) -> io::Result<Option<Admitted>> {
    let mut socket = Socket::from(socket);
    let Some(mut first) = socket.first_byte().await? else {
        return Ok(None);
    };
    let mut access = Access::All;
    match (security, socket) {
        (Some(security), Socket::Plain(plain)) if first == Security::FIRST_BYTE => {
            socket = security.accept(plain).await?;
            if !socket.has_certificate() {
                access = Access::Pages;
            }
            let Some(inner) = socket.first_byte().await? else {
                return Ok(None);
            };
            first = inner;
        }
        (security, plain) => {
            socket = plain;
            if security.is_some_and(|security| !security.allow_plaintext) {
                access = Access::Nothing;
            }
        }
    }
    Ok(Some(Admitted {
        name: socket.remote_name(),
        socket,
        first,
        access,
    }))
}

/// What a connection may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    All,
    /// The connection may use only the pages that are [open](is_open).
    Pages,
    Nothing,
}

impl Access {
    /// Returns why the connection's access is restricted, or `None` if it has full access.
    pub(crate) fn limit(self) -> Option<&'static str> {
        match self {
            Access::All => None,
            Access::Pages => Some(
                "without a client certificate, this node serves only /healthz, /readyz and \
                 /metrics; connect with a certificate signed by the cluster's CA, or, for pages and \
                 /api, send a token as `Authorization: Bearer` or open /login",
            ),
            Access::Nothing => Some(strata_proto::refusal::ONLY_TLS),
        }
    }

    /// Returns an error response if the connection may not make this request.
    pub(crate) fn refuse<B>(self, request: &http::Request<B>) -> Option<http::Response<CallBody>> {
        let limit = self.limit()?;
        if self == Access::Pages && is_open(request.uri().path()) {
            return None;
        }
        if protocol::has_grpc_type(request) {
            return Some(Status::unauthenticated(limit).into_http());
        }
        let mut page = protocol::refusal(http::StatusCode::FORBIDDEN, limit);
        // Ask an HTTP/1 client to close the connection. HTTP/2 forbids the `Connection` header, so
        // an HTTP/2 connection stays open until it is evicted.
        if request.version() < http::Version::HTTP_2 {
            let close = http::HeaderValue::from_static("close");
            page.headers_mut().insert(http::header::CONNECTION, close);
        }
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probes_and_metrics_are_served_without_a_certificate() {
        let status = |access: Access, path: &str, kind: Option<&str>| {
            let mut request = http::Request::new(());
            *request.uri_mut() = path.parse().unwrap();
            if let Some(kind) = kind {
                let headers = request.headers_mut();
                headers.insert(http::header::CONTENT_TYPE, kind.parse().unwrap());
            }
            access.refuse(&request).map(|refusal| refusal.status())
        };
        let (forbidden, ok) = (http::StatusCode::FORBIDDEN, http::StatusCode::OK);
        for page in rules::OPEN_PAGES {
            assert_eq!(status(Access::Pages, page, None), None);
            assert_eq!(status(Access::Nothing, page, None), Some(forbidden));
        }
        for path in ["/", "/status", "/healthz/", "/pd/api/v1/regions"] {
            assert_eq!(status(Access::All, path, None), None);
            assert_eq!(status(Access::Pages, path, None), Some(forbidden), "{path}");
        }
        // A gRPC call gets HTTP status 200, with the error in its gRPC status.
        let call = Some("application/grpc+proto");
        assert_eq!(status(Access::Pages, "/tikvpb.Tikv/RawGet", call), Some(ok));
        assert_eq!(status(Access::All, "/tikvpb.Tikv/RawGet", call), None);
    }
}
