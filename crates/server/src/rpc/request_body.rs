//! A gRPC request body that exposes the length of a message before the message is read.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use hyper::body::Frame;
use tonic::Status;
use tonic::codegen::{Body, StdError};

use super::offload::LARGE_MESSAGE_BYTES;

/// Size of the prefix before each message: a compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The prefix of a gRPC message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefix {
    /// 0 for an uncompressed message, 1 for a compressed one.
    pub(crate) flag: u8,
    pub(crate) length: usize,
}

impl Prefix {
    /// Returns whether decoding the message may take too long for a network thread. A compressed
    /// message can grow a thousandfold.
    pub(crate) fn is_expensive(self) -> bool {
        self.flag != 0 || self.length >= LARGE_MESSAGE_BYTES
    }
}

/// A body that can be read in pieces of any size. Flow control lets the client send more data only
/// as the body is read.
pub(crate) struct BodyReader<B> {
    body: B,
    /// Bytes that were received but not read yet.
    received: Bytes,
}

impl<B> BodyReader<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    pub(crate) fn new(body: B) -> Self {
        BodyReader {
            body,
            received: Bytes::new(),
        }
    }

    /// Returns the prefix of the next message, if it has arrived.
    pub(crate) fn prefix(&self) -> Option<Prefix> {
        let [flag, length @ ..] = *self.received.first_chunk::<PREFIX_BYTES>()?;
        let length = u32::from_be_bytes(length) as usize;
        Some(Prefix { flag, length })
    }

    /// Waits for the prefix of the next message without consuming it. Returns `None` at the end of
    /// the body.
    pub(crate) async fn peek(&mut self) -> Result<Option<Prefix>, Status> {
        loop {
            if let Some(prefix) = self.prefix() {
                return Ok(Some(prefix));
            }
            self.received = match (self.receive().await?, self.received.is_empty()) {
                (None, true) => return Ok(None),
                (None, false) => return Err(truncated()),
                (Some(data), true) => data,
                (Some(data), false) => [&self.received[..], &data].concat().into(),
            };
        }
    }

    /// Consumes the prefix that [`BodyReader::peek`] has returned.
    pub(crate) fn skip_prefix(&mut self) {
        self.received.advance(PREFIX_BYTES);
    }

    /// Reads up to `missing` bytes of a message. Returns at least one byte unless `missing` is 0.
    pub(crate) async fn read(&mut self, missing: usize) -> Result<Bytes, Status> {
        while self.received.is_empty() && missing > 0 {
            self.received = self.receive().await?.ok_or_else(truncated)?;
        }
        Ok(self.received.split_to(missing.min(self.received.len())))
    }

    /// Discards the rest of the body, so that the client receives the response rather than a reset.
    pub(crate) async fn discard(mut self) {
        while let Ok(Some(_)) = self.receive().await {}
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        match poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await {
            None => Ok(None),
            Some(Ok(frame)) => Ok(frame.into_data().ok()),
            Some(Err(error)) => Err(Status::from_error(error.into())),
        }
    }
}

fn truncated() -> Status {
    Status::internal("the request ends within a message")
}

impl<B: Body<Data = Bytes> + Unpin> Body for BodyReader<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match self.received.is_empty() {
            true => Pin::new(&mut self.body).poll_frame(context),
            false => Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.received))))),
        }
    }
}
