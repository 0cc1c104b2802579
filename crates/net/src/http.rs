//! Fetches a node's HTTP pages with HTTP/1.1 `GET`. The pages are served on the same port as gRPC.

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;

use crate::dial::{Security, dial};
use crate::unpinned;

/// Largest response body that is accepted. A node's pages are far smaller.
const BODY_BYTES_MAX: usize = 4 << 20;

type BoxError = Box<dyn Error + Send + Sync>;

/// Returns the status and body of a page. Invalid UTF-8 in the body is replaced.
///
/// # Errors
/// There was no complete HTTP response within `time`, or its body exceeds 4 MiB. The kind is
/// [`io::ErrorKind::Unsupported`] if a process accepted the connection, but did not speak HTTP.
pub async fn http_get(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> io::Result<(u16, String)> {
    match tokio::time::timeout(time, exchange(address, path, time, security)).await {
        Ok(response) => response.map_err(|error| explain(&*error)),
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no response within {time:?}"),
        )),
    }
}

async fn exchange(
    address: &str,
    path: &str,
    time: Duration,
    security: Option<&Security>,
) -> Result<(u16, String), BoxError> {
    let socket = dial(address, time, security).await?;
    let request = Request::get(path)
        .header(header::HOST, unpinned(address))
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // Queue the request before polling the connection, so that any connection error is returned
    // through the response future.
    let response = sender.send_request(request);
    let read = async move {
        let response = response.await?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX);
        let body = body.collect().await?.to_bytes();
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::pin!(read);
    tokio::select! {
        result = &mut read => result,
        _ = connection => read.await,
    }
}

/// Extracts the most useful cause of an error. The hyper library wraps socket errors, such as a
/// rejected certificate, in its own error.
fn explain(error: &(dyn Error + 'static)) -> io::Error {
    for cause in std::iter::successors(Some(error), |&error| error.source()) {
        if let Some(cause) = cause.downcast_ref::<io::Error>() {
            return io::Error::new(cause.kind(), cause.to_string());
        }
        if cause.is::<LengthLimitError>() {
            return io::Error::other(format!("the response exceeds {} MiB", BODY_BYTES_MAX >> 20));
        }
        if cause.downcast_ref().is_some_and(hyper::Error::is_parse) {
            return io::Error::new(io::ErrorKind::Unsupported, "the response is not HTTP");
        }
    }
    // Bytes that arrive before the request is sent cancel it, instead of failing to parse.
    let kind = match error.downcast_ref::<hyper::Error>() {
        Some(error) if error.is_canceled() || error.is_incomplete_message() => {
            io::ErrorKind::Unsupported
        }
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    /// Gets a page from a server that sends these bytes and closes the connection.
    async fn get_from(response: &[u8]) -> Result<(u16, String), String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serve = async {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            let first = lines.next_line().await.unwrap();
            assert_eq!(first.as_deref(), Some("GET /why?a=1 HTTP/1.1"));
            while lines.next_line().await.unwrap().unwrap() != "" {}
            // Ignore write errors, because the client does not read all of an oversized response.
            let _ = lines.into_inner().write_all(response).await;
        };
        let get = http_get(&address, "/why?a=1", Duration::from_secs(600), None);
        let (result, ()) = tokio::join!(get, serve);
        result.map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn status_and_body_are_returned() {
        let plain = b"HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\n{}";
        assert_eq!(get_from(plain).await, Ok((404, "{}".into())));
        let chunked =
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n";
        assert_eq!(get_from(chunked).await, Ok((200, "{}".into())));
    }

    #[tokio::test]
    async fn non_http_response_is_an_error() {
        for wrong in [&b"SSH-2.0\r\n\r\n"[..], b"HTTP/1.1 x\r\n\r\n"] {
            let error = get_from(wrong).await.unwrap_err();
            assert_eq!(error, "the response is not HTTP");
        }
    }

    #[tokio::test]
    async fn missing_truncated_and_oversized_responses_are_errors() {
        assert!(get_from(b"").await.is_err());
        let truncated = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{}";
        assert!(get_from(truncated).await.is_err());
        let mut oversized = b"HTTP/1.1 200 OK\r\n\r\n".to_vec();
        oversized.resize(oversized.len() + BODY_BYTES_MAX + 1, b' ');
        let error = get_from(&oversized).await.unwrap_err();
        assert_eq!(error, "the response exceeds 4 MiB");
    }
}
