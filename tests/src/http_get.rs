//! `GET` over HTTP/1.1, with TLS or without.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use strata_client::Security;
use strata_socket::dial;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const PATIENCE: Duration = Duration::from_secs(30);

/// Status and body of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpAnswer {
    /// 200 and the like.
    pub status: u16,
    /// The body. Nodes send it whole, never in chunks.
    pub body: String,
}

/// Gets a path of a node.
///
/// # Errors
/// When the node does not answer, or not with HTTP.
pub fn http_get(address: &str, path: &str) -> anyhow::Result<HttpAnswer> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(request(address, path).as_bytes())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    parse(&answer)
}

/// Gets a path of a node, with TLS if there are certificates.
///
/// # Errors
/// As [`http_get`].
pub(crate) fn page(
    address: &str,
    path: &str,
    security: Option<&Security>,
) -> anyhow::Result<HttpAnswer> {
    if security.is_none() {
        return http_get(address, path);
    }
    let exchange = async {
        let mut stream = dial(address, PATIENCE, security).await?;
        stream.write_all(request(address, path).as_bytes()).await?;
        stream.flush().await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(2 * PATIENCE, exchange).await? })
    };
    // On a thread of its own: the caller's may have a runtime already.
    let answer = std::thread::scope(|scope| scope.spawn(run).join().expect("it does not panic"));
    parse(&answer?)
}

fn request(address: &str, path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")
}

fn parse(answer: &[u8]) -> anyhow::Result<HttpAnswer> {
    let answer = String::from_utf8_lossy(answer);
    let (head, body) = answer
        .split_once("\r\n\r\n")
        .ok_or_else(|| anyhow::anyhow!("no HTTP answer: {answer:?}"))?;
    let status = head
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.parse().ok())
        .ok_or_else(|| anyhow::anyhow!("no status in {head:?}"))?;
    Ok(HttpAnswer {
        status,
        body: body.into(),
    })
}
