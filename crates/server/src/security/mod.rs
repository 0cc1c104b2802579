//! Who may do what on a connection.
//!
//! ```text
//! TLS with a certificate   everything
//! TLS without              the pages for probes and metrics
//! no TLS                   everything where the node has no certificates, or while a cluster
//!                          changes to them; else one line that says so
//! ```

mod monitor;

use std::io;
use std::sync::Arc;

use slog::{Logger, info, warn};
use strata_socket::{CertificateFiles, Credentials, Security, Socket};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body as CallBody;
use tonic::codegen::http;

use crate::config::options::NodeError;
use crate::config::{SecurityConfig, Switch};
use crate::rpc::protocol;

pub(crate) use monitor::CertificateMonitor;

/// What is served to clients without a certificate.
const PAGES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];

/// The node's certificates, if it has any.
///
/// # Errors
/// One line that names the file and what is wrong with it.
pub(crate) fn open(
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
    let credentials = Credentials::read(files, move |change| match change {
        Ok(()) => info!(logger, "reloaded the TLS certificates"),
        Err(error) => warn!(logger, "keeping the previous TLS certificates"; "reason" => %error),
    })
    .map_err(|error| {
        NodeError::Refused(format!(
            "{error}; check security.ca-path, security.cert-path and security.key-path"
        ))
    })?;
    Ok(Some(Arc::new(Security {
        credentials: credentials.serving_at(advertised),
        allow_plaintext: config.transition == Switch::On,
    })))
}

/// A connection whose first byte has come.
pub(crate) struct Admitted {
    pub(crate) socket: Socket,
    /// It was not consumed: `socket` yields it again.
    pub(crate) first: u8,
    pub(crate) access: Access,
}

/// Waits for the first byte, under TLS if that is what it begins. `None`: the other side closed.
///
/// # Errors
/// The connection failed, or its certificate is not in order.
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
        socket,
        first,
        access,
    }))
}

/// What a connection may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    All,
    /// [`PAGES`].
    Pages,
    Nothing,
}

impl Access {
    /// Why the connection may not do all; `None` where it may.
    pub(crate) fn limit(self) -> Option<&'static str> {
        match self {
            Access::All => None,
            Access::Pages => Some(
                "without a client certificate, this node serves only /healthz, /readyz and \
                 /metrics; connect with a certificate signed by the cluster's CA",
            ),
            Access::Nothing => Some(
                "this node accepts only TLS connections; connect with the cluster's certificates",
            ),
        }
    }

    /// The refusal of a request that the connection may not make.
    pub(crate) fn refuse<B>(self, request: &http::Request<B>) -> Option<http::Response<CallBody>> {
        let limit = self.limit()?;
        if self == Access::Pages && PAGES.contains(&request.uri().path()) {
            return None;
        }
        if protocol::has_grpc_type(request) {
            return Some(Status::unauthenticated(limit).into_http());
        }
        let mut page = protocol::refusal(http::StatusCode::FORBIDDEN, limit);
        // HTTP/2 forbids this header. Its connections stay until their slot is needed.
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
    fn only_pages_are_served_without_a_certificate() {
        let ask = |access: Access, path: &str, kind: Option<&str>| {
            let mut request = http::Request::new(());
            *request.uri_mut() = path.parse().unwrap();
            if let Some(kind) = kind {
                let headers = request.headers_mut();
                headers.insert(http::header::CONTENT_TYPE, kind.parse().unwrap());
            }
            access.refuse(&request).map(|refusal| refusal.status())
        };
        let (forbidden, answered) = (http::StatusCode::FORBIDDEN, http::StatusCode::OK);
        for page in PAGES {
            assert_eq!(ask(Access::Pages, page, None), None);
            assert_eq!(ask(Access::Nothing, page, None), Some(forbidden));
        }
        for path in ["/", "/status", "/healthz/", "/pd/api/v1/regions"] {
            assert_eq!(ask(Access::All, path, None), None);
            assert_eq!(ask(Access::Pages, path, None), Some(forbidden), "{path}");
        }
        // A call has its refusal in the trailers.
        let call = Some("application/grpc+proto");
        assert_eq!(
            ask(Access::Pages, "/tikvpb.Tikv/RawGet", call),
            Some(answered)
        );
        assert_eq!(ask(Access::All, "/tikvpb.Tikv/RawGet", call), None);
    }
}
