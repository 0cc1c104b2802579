//! gRPC responses that are written without tonic.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use strata_proto::{errorpb, kvrpcpb};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Response, header};

use super::request_body::PREFIX_BYTES;

/// Backoff suggested to a client when there is no memory for its request or response.
pub(crate) const BUSY_MS: u64 = 500;

/// Encodes a message with its gRPC prefix.
pub(crate) fn encode(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + message.encoded_len());
    bytes.resize(PREFIX_BYTES, 0);
    message
        .encode(&mut bytes)
        .expect("a vector grows as needed");
    set_prefix(&mut bytes, false);
    bytes
}

/// Writes the gRPC prefix into the first [`PREFIX_BYTES`] of `bytes`. The rest of `bytes` is the
/// message.
pub(crate) fn set_prefix(bytes: &mut [u8], is_compressed: bool) {
    let length =
        u32::try_from(bytes.len() - PREFIX_BYTES).expect("settings limit a response to 1 GiB");
    bytes[0] = is_compressed.into();
    bytes[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Builds a response from a stream of encoded messages. The first error in the stream ends the
/// response, and becomes its gRPC status.
pub(crate) fn response(
    messages: impl Stream<Item = Result<Bytes, Status>> + Unpin + Send + 'static,
) -> Response<Body> {
    let frames = stream::unfold(Some(messages), async |messages| {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Frame::data(message), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        // Errors can be ignored, because `add_header` adds the status code before any step that can
        // fail.
        let _ = status.add_header(&mut trailers);
        Some((Frame::trailers(trailers), None))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Returns `ServerIsBusy` for a unary call whose request was not read. One encoded message works
/// for every call that carries keys or values, because field 1 is the region error in each of their
/// response types.
pub(crate) fn busy(reason: &str) -> Response<Body> {
    let message = kvrpcpb::RawPutResponse {
        region_error: Some(errorpb::Error {
            message: format!("server is busy: {reason}"),
            server_is_busy: Some(errorpb::ServerIsBusy {
                reason: reason.to_owned(),
                backoff_ms: BUSY_MS,
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    response(stream::iter([Ok(encode(&message).into())]))
}
