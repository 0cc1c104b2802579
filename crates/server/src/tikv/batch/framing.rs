//! Reads and writes the messages of a `BatchCommands` stream.
//!
//! This module does not use tonic, for three reasons. Tonic would read a message before its memory
//! is reserved, and would hold two copies while decoding it. It would also keep buffers as large as
//! the largest request and response until the stream ends.
//!
//! Compressed and large messages are decoded and encoded off the network threads.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Instant;

use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use futures::future::{Either, ready};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use strata_proto::codec::BatchDecoder;
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};

use super::backlog::Backlog;
use super::{BACKLOG_AGE_MAX, CommandStream, MEMORY_WAIT_MAX, MESSAGE_BYTES_MAX};
use crate::rpc::offload::{LARGE_MESSAGE_BYTES, Offload};
use crate::rpc::request_body::{BodyReader, PREFIX_BYTES, Prefix};
use crate::rpc::request_memory::Reservation;
use crate::rpc::response_memory::{Held, holding};
use crate::rpc::wire;
use crate::security::Caller;
use crate::tikv::TikvService;

const ENCODING: &str = "grpc-encoding";
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";
const GZIP: &str = "gzip";

pub(super) struct Received {
    pub(super) message: BatchCommandsRequest,
    pub(super) memory: Option<Reservation>,
    /// When the message's first bytes were read.
    pub(super) arrived: Instant,
}

/// Serves one stream.
pub(crate) fn serve(
    service: Arc<TikvService>,
    offload: Offload,
    request: Request<Body>,
) -> Response<Body> {
    let caller = match Caller::of(request.extensions()) {
        Ok(caller) => caller.clone(),
        Err(status) => return status.into_http(),
    };
    let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
    let is_gzip = match header(ENCODING) {
        None | Some(b"identity") => false,
        Some(b"gzip") => true,
        Some(_) => {
            let mut refusal =
                Status::unimplemented("the only supported compression is gzip").into_http();
            refusal
                .headers_mut()
                .insert(ACCEPT_ENCODING, HeaderValue::from_static(GZIP));
            return refusal;
        }
    };
    let mut accepted = header(ACCEPT_ENCODING)
        .unwrap_or_default()
        .split(|byte| *byte == b',');
    let compresses = accepted.any(|name| name.trim_ascii() == GZIP.as_bytes());
    let reader = Reader {
        body: BodyReader::new(request.into_body()),
        backlog: Backlog::new(service.memory.windows().0.into()),
        service: service.clone(),
        offload: offload.clone(),
        is_gzip,
    };
    let messages = stream::try_unfold(reader, Reader::next);
    let responses = CommandStream::new(service, caller, offload.clone(), messages.boxed())
        .and_then(move |(message, held)| {
            let is_large = held.iter().map(Held::bytes).sum::<usize>() >= LARGE_MESSAGE_BYTES;
            let encode = move || Ok(holding(encode(&message, compresses), held));
            match compresses || is_large {
                true => Either::Left(offload.run(async move { encode() }).boxed()),
                false => Either::Right(ready(encode())),
            }
        });
    let mut response = wire::response(responses);
    if compresses {
        response
            .headers_mut()
            .insert(ENCODING, HeaderValue::from_static(GZIP));
    }
    response
}

fn encode(message: &BatchCommandsResponse, compresses: bool) -> Vec<u8> {
    let plain = wire::encode(message);
    if !compresses {
        return plain;
    }
    let mut encoder = GzEncoder::new(vec![0; PREFIX_BYTES], Compression::default());
    let written = encoder.write_all(&plain[PREFIX_BYTES..]);
    let mut bytes = written
        .and_then(|()| encoder.finish())
        .expect("a vector grows as needed");
    wire::set_prefix(&mut bytes, true);
    bytes
}

struct Reader {
    body: BodyReader<Body>,
    backlog: Backlog,
    service: Arc<TikvService>,
    offload: Offload,
    is_gzip: bool,
}

impl Reader {
    async fn next(mut self) -> Result<Option<(Received, Self)>, Status> {
        let peeked = match self.body.peek().now_or_never() {
            Some(buffered) => buffered,
            None => {
                self.backlog.clear();
                self.body.peek().await
            }
        };
        let Some(prefix) = peeked? else {
            return Ok(None);
        };
        let bytes_max = MESSAGE_BYTES_MAX.max(self.service.config.max_message_size.bytes());
        if prefix.length > bytes_max {
            return Err(too_large(bytes_max));
        }
        if prefix.flag > self.is_gzip.into() {
            return Err(Status::internal(format!(
                "the compression flag {} does not match the {ENCODING} header",
                prefix.flag
            )));
        }
        self.body.skip_prefix();
        let arrived = Instant::now();
        let memory = self.service.memory.reserve(prefix.length).await;
        let now = Instant::now();
        let is_late = now - arrived >= MEMORY_WAIT_MAX || self.backlog.age(now) >= BACKLOG_AGE_MAX;
        let message;
        if prefix.is_expensive() {
            let offload = self.offload.clone();
            (message, self) = offload.run(self.read_owned(prefix, bytes_max)).await?;
        } else {
            message = self.read_plain(prefix.length).await?;
        }
        if is_late {
            // Later messages may have waited just as long, so end the whole stream.
            return Err(Status::unavailable(
                "server is busy: the stream has waited too long for the memory for requests",
            ));
        }
        let (bytes, held) = (
            PREFIX_BYTES + prefix.length,
            memory.as_ref().map(|_| arrived),
        );
        self.backlog.advance(bytes as u64, held, Instant::now());
        let received = Received {
            message,
            memory,
            arrived,
        };
        Ok(Some((received, self)))
    }

    /// Reads a message. Takes ownership of the reader, so that the future can run on another
    /// thread.
    async fn read_owned(
        mut self,
        prefix: Prefix,
        bytes_max: usize,
    ) -> Result<(BatchCommandsRequest, Self), Status> {
        let message = match prefix.flag {
            0 => self.read_plain(prefix.length).await?,
            _ => self.read_gzip(prefix.length, bytes_max).await?,
        };
        Ok((message, self))
    }

    async fn read_plain(&mut self, length: usize) -> Result<BatchCommandsRequest, Status> {
        let (mut decoder, mut missing) = (BatchDecoder::default(), length);
        while missing > 0 {
            let piece = self.body.read(missing).await?;
            if piece.len() == length {
                return BatchDecoder::decode(&piece);
            }
            missing -= piece.len();
            decoder.push(&piece)?;
        }
        decoder.finish()
    }

    async fn read_gzip(
        &mut self,
        mut missing: usize,
        bytes_max: usize,
    ) -> Result<BatchCommandsRequest, Status> {
        let mut gzip = GzDecoder::new(Decompressed {
            decoder: BatchDecoder::default(),
            bytes: 0,
            bytes_max,
        });
        let failed = |error: io::Error| {
            let other = |error| Status::internal(format!("cannot decompress the message: {error}"));
            error.downcast().unwrap_or_else(other)
        };
        while missing > 0 {
            let piece = self.body.read(missing).await?;
            missing -= piece.len();
            gzip.write_all(&piece).map_err(failed)?;
        }
        gzip.finish().map_err(failed)?.decoder.finish()
    }
}

/// A writer that feeds decompressed bytes to the batch decoder, and enforces a size limit.
struct Decompressed {
    decoder: BatchDecoder,
    bytes: usize,
    bytes_max: usize,
}

impl Write for Decompressed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len();
        if self.bytes > self.bytes_max {
            return Err(io::Error::other(too_large(self.bytes_max)));
        }
        self.decoder.push(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn too_large(bytes_max: usize) -> Status {
    Status::out_of_range(format!(
        "the message is too large: the limit is {bytes_max} bytes"
    ))
}
