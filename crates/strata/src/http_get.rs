//! HTTP `GET` of a node's pages, which share its port with gRPC.

use serde_json::Value;
use std::time::Duration;
use strata_client::Security;
use strata_socket::dial;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Most bytes of an answer that are read. Pages of a node are far smaller.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

/// Status and body of a page.
///
/// # Errors
/// The reason why there is no answer within `time`, in one line.
pub async fn http_get(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<(u16, String), String> {
    match tokio::time::timeout(time, exchange(address, path, time, security)).await {
        Ok(Ok(answer)) => parse(&answer).ok_or_else(|| "the response is not HTTP".to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {time:?}")),
    }
}

/// A page that is JSON.
///
/// # Errors
/// As [`http_get`]; also for another status than 200 and for a page that is no JSON.
pub async fn json_page(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<Value, String> {
    match http_get(address, path, time, security).await? {
        (200, body) => serde_json::from_str(&body).map_err(|error| error.to_string()),
        (status, _) => Err(format!("HTTP status {status}")),
    }
}

async fn exchange(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> std::io::Result<Vec<u8>> {
    let mut stream = dial(address, time, security).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream
        .take(ANSWER_BYTES_MAX)
        .read_to_end(&mut answer)
        .await?;
    Ok(answer)
}

/// A node sends its pages whole, with their length; they are never chunked.
fn parse(answer: &[u8]) -> Option<(u16, String)> {
    let text = String::from_utf8_lossy(answer);
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.1 ")?.split(' ').next()?;
    Some((status.parse().ok()?, body.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_body_are_found() {
        let answer = b"HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\n{}";
        assert_eq!(parse(answer), Some((404, "{}".into())));
        for wrong in [&b""[..], b"SSH-2.0\r\n\r\n", b"HTTP/1.1 x\r\n\r\n"] {
            assert_eq!(parse(wrong), None);
        }
    }
}
