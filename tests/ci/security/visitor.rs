//! An HTTP/2 client that may lack a certificate, and an administrator's command line.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use strata_tests::{Cluster, DEADLINE, Finished, eventually, strata, tls_flags};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The name in the certificate of a test cluster's nodes.
pub const NODE_USER: &str = "node";

/// Runs a command with the certificate of the nodes, which has all rights.
pub fn try_admin(cluster: &Cluster, command: &str) -> Finished {
    let (endpoints, flags) = (cluster.endpoints_flag(), tls_flags(&cluster.certificates()));
    let mut args = vec!["--endpoints", &endpoints, "--timeout", "60"];
    args.extend(flags.iter().map(String::as_str).chain(command.split(' ')));
    strata(&args, b"")
}

/// Like [`try_admin`], for a command that must succeed. Returns its output, without the last newline.
pub fn admin(cluster: &Cluster, command: &str) -> String {
    let output = try_admin(cluster, command).expect(0).stdout;
    output.trim_end().to_owned()
}

/// A whole response.
#[derive(Debug)]
pub struct Seen {
    pub status: u16,
    /// Includes the trailers.
    pub headers: HeaderMap,
    pub body: String,
}

impl Seen {
    /// Reads a response to its end, or until `is_enough` accepts its body.
    pub async fn read(response: Response<Incoming>, is_enough: impl Fn(&str) -> bool) -> Self {
        let (head, mut incoming) = response.into_parts();
        let (mut headers, mut body) = (head.headers, String::new());
        while !is_enough(&body)
            && let Some(frame) = timeout(DEADLINE, incoming.frame()).await.unwrap()
        {
            match frame.unwrap().into_data() {
                Ok(bytes) => body += &String::from_utf8_lossy(&bytes),
                Err(frame) => headers.extend(frame.into_trailers().unwrap()),
            }
        }
        Seen {
            status: head.status.as_u16(),
            headers,
            body,
        }
    }

    pub fn header(&self, name: &str) -> &str {
        (self.headers.get(name)).map_or("", |value| value.to_str().unwrap())
    }
}

/// A connection, and the headers of its requests. Clones share the connection.
#[derive(Clone)]
pub struct Visitor {
    sender: SendRequest<Full<Bytes>>,
    headers: Vec<(&'static str, String)>,
}

impl Visitor {
    /// Connects to a node, with the certificate of `user` or with none.
    pub async fn connect(cluster: &Cluster, id: u64, user: Option<&str>) -> Self {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(cluster.certificates().ca).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match user.map(|user| cluster.certificates_of(user)) {
            None => config.with_no_client_auth(),
            Some(files) => {
                let chain = vec![CertificateDer::from_pem_file(files.certificate).unwrap()];
                let key = PrivateKeyDer::from_pem_file(files.key).unwrap();
                config.with_client_auth_cert(chain, key).unwrap()
            }
        };
        let socket = TcpStream::connect(cluster.address(id)).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let connecting = TlsConnector::from(Arc::new(config));
        let socket = connecting.connect("localhost".try_into().unwrap(), socket);
        let socket = TokioIo::new(socket.await.unwrap());
        let (sender, connection) = handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);
        let headers = Vec::new();
        Visitor { sender, headers }
    }

    pub fn with(&self, name: &'static str, value: &str) -> Self {
        let mut visitor = self.clone();
        visitor.headers.push((name, value.to_owned()));
        visitor
    }

    pub fn with_token(&self, token: &str) -> Self {
        self.with("authorization", &format!("Bearer {token}"))
    }

    /// Submits the login form, and returns a visitor with the cookie.
    pub async fn logged_in(&self, token: &str) -> Self {
        let seen = self.send("POST /login", format!("token={token}")).await;
        let (cookie, _) = seen.header("set-cookie").split_once(';').unwrap();
        self.with("cookie", cookie)
    }

    /// Sends a request such as `GET /`, and waits for the response's headers.
    pub async fn open(&self, line: &str, body: impl Into<Bytes>) -> Response<Incoming> {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request =
            (Request::builder().method(method)).uri(format!("https://localhost{path}"));
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(body.into())).unwrap();
        let response = timeout(DEADLINE, self.sender.clone().send_request(request)).await;
        response.expect(line).expect(line)
    }

    /// Like [`Visitor::open`], but reads the response. A watch is read up to its first snapshot's end.
    pub async fn send(&self, line: &str, body: impl Into<Bytes>) -> Seen {
        let has_snapshot = |body: &str| body.contains(r#""type":"resolved""#);
        Seen::read(self.open(line, body).await, has_snapshot).await
    }

    /// Repeats a request without a body until its response has this status, and contains `text`.
    pub async fn wait_for(&self, line: &str, status: u16, text: &str) -> Seen {
        eventually(line, || async {
            let seen = self.send(line, "").await;
            match seen.status == status && seen.body.contains(text) {
                true => Ok(seen),
                false => Err(seen),
            }
        })
        .await
    }
}
