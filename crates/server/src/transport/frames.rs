//! The wire format of a Raft message stream: a preface, followed by length-prefixed frames.
//!
//! ```text
//! sender   d7 "strata" 01 | length, StoreHello | length, messages | ping | pulse | ...
//! receiver                  length, StoreReply                      pong | ...
//! ```
//!
//! The receiver responds to each ping with a pong, which is an empty frame. The receiver also sends
//! pongs while bytes are arriving. On a slow link, a large frame can delay the next ping, and the
//! sender would otherwise time out while waiting for a pong.
//!
//! A ping is normally an empty frame. If the receiver's handshake reply included a wall clock, a
//! ping instead consists of a zero byte and the sender's wall clock. The clock is in milliseconds
//! since 1970, encoded as 8 little-endian bytes. A frame of messages never starts with a zero byte,
//! because that would be the length of an empty message.
//!
//! A pulse is the byte 1 followed by a Protobuf `Pulse`. A frame of messages never starts with the
//! byte 1 either, because that would be the length of a one-byte message, and no message is that
//! short.
//!
//! A fragment is the byte 2 followed by the next part of one large, length-delimited message. Other
//! frames may come between the fragments.
//!
//! Messages are length-delimited Protobuf `RaftMessage`s. Frame lengths are 4 bytes, little-endian.
//! A length above the reader's limit ends the stream.
//!
//! Unlike the gRPC calls on the same port, this stream does not use HTTP/2. A frame of Raft
//! messages is only a few hundred bytes, and each client write needs several frames. HTTP/2 would
//! pass each frame through three tasks and two buffers on either side. The features of HTTP/2 are
//! not needed: a connection has one stream, the reader never applies backpressure, and pings detect
//! a dead peer.
//!
//! The listener recognises the stream by the first byte of [`PREFACE`]. No HTTP method or TLS
//! record begins with that byte.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::Pulse;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The bytes that start every stream. The last byte is the version.
pub const PREFACE: [u8; 8] = *b"\xd7strata\x01";
/// An empty frame: a ping from the sender, a pong from the receiver.
pub const EMPTY_FRAME: [u8; LENGTH_BYTES] = [0; LENGTH_BYTES];
/// The first byte of a pulse.
const PULSE_MARK: u8 = 1;
/// The first byte of a fragment.
const FRAGMENT_MARK: u8 = 2;
/// Maximum size of a pulse, which is enough to list thousands of stores.
const PULSE_BYTES_MAX: usize = 64 << 10;
const LENGTH_BYTES: usize = size_of::<u32>();
/// Typical buffer size for one read from the socket.
const READ_BYTES: usize = 64 << 10;
/// The read buffer grows by at most this many times its contents.
const GROWTH_MAX: usize = 32;
/// Frames up to this size are copied out of the read buffer. Without the copy, a small log entry
/// that stays in memory would keep the whole buffer alive.
const COPIED_BYTES_MAX: usize = 32 << 10;

/// Why a frame could not be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The other side has closed the connection.
    #[error("the connection was closed")]
    Closed,
    /// The socket has failed.
    #[error("{0}")]
    Failed(#[from] io::Error),
    /// The stream does not begin with [`PREFACE`].
    #[error("unrecognized Raft stream preface")]
    Preface,
    /// A frame exceeds the limit.
    #[error("a frame of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge {
        /// The size of the frame.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// Nothing has arrived for this long.
    #[error("no data received for {0:?}")]
    Silent(Duration),
    /// A store has refused the other, for this reason.
    #[error("{0}")]
    Refused(String),
    /// A frame cannot be decoded.
    #[error("malformed frame: {0}")]
    Malformed(#[from] prost::DecodeError),
}

/// Appends a frame with a single message, for a handshake or its response.
pub fn put_frame(into: &mut Vec<u8>, message: &impl Message) {
    let bytes = message.encoded_len();
    put_length(into, bytes);
    into.reserve(bytes);
    message
        .encode(into)
        .expect("a growable buffer has space for any message");
}

/// Appends a frame of Raft messages. `messages` holds each message with its encoded length.
pub fn put_messages(into: &mut impl BufMut, messages: &[(RaftMessage, usize)]) {
    let bytes = messages.iter().map(|(_, bytes)| framed_bytes(*bytes)).sum();
    put_length(into, bytes);
    let space = into.remaining_mut();
    for (message, _) in messages {
        message
            .encode_length_delimited(into)
            .expect("a growable buffer has space for any message");
    }
    assert_eq!(space - into.remaining_mut(), bytes, "the length of a frame");
}

/// A keepalive, optionally with the sender's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping {
    /// The sender's wall clock, in milliseconds since 1970.
    pub wall_ms: Option<u64>,
}

impl Ping {
    const MARK: u8 = 0;
    const BYTES: usize = 1 + size_of::<u64>();

    /// Appends the ping as a frame.
    pub fn put(self, into: &mut impl BufMut) {
        let Some(wall_ms) = self.wall_ms else {
            return into.put_slice(&EMPTY_FRAME);
        };
        put_length(into, Self::BYTES);
        into.put_u8(Self::MARK);
        into.put_slice(&wall_ms.to_le_bytes());
    }

    /// Parses a frame as a ping. Returns `None` for any other frame.
    pub fn of_frame(frame: &[u8]) -> Option<Self> {
        if frame.is_empty() {
            return Some(Ping { wall_ms: None });
        }
        let (mark, wall_ms) = frame.split_first()?;
        let wall_ms = <[u8; 8]>::try_from(wall_ms).ok()?;
        (*mark == Self::MARK).then_some(Ping {
            wall_ms: Some(u64::from_le_bytes(wall_ms)),
        })
    }
}

/// Appends a pulse as a frame.
pub(super) fn put_pulse(into: &mut impl BufMut, pulse: &Pulse) {
    put_length(into, 1 + pulse.encoded_len());
    into.put_u8(PULSE_MARK);
    (pulse.encode(into)).expect("a growable buffer has space for any message");
}

/// Parses a frame as a pulse. Returns `None` for any other frame.
pub(super) fn pulse_of_frame(frame: &[u8]) -> Result<Option<Pulse>, FrameError> {
    match frame {
        [PULSE_MARK, ..] if frame.len() > PULSE_BYTES_MAX => Err(FrameError::TooLarge {
            bytes: frame.len(),
            bytes_max: PULSE_BYTES_MAX,
        }),
        [PULSE_MARK, pulse @ ..] => Ok(Some(Pulse::decode(pulse)?)),
        _ => Ok(None),
    }
}

/// Appends a fragment as a frame.
pub(super) fn put_fragment(into: &mut impl BufMut, part: Bytes) {
    put_length(into, 1 + part.len());
    into.put_u8(FRAGMENT_MARK);
    into.put(part);
}

/// Joins the fragments of a stream.
#[derive(Default)]
pub(super) struct Assembly(Vec<u8>);

impl Assembly {
    /// Returns a frame of messages: `frame` itself, or the one that it completes.
    pub(super) fn add(
        &mut self,
        frame: Bytes,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, FrameError> {
        let [FRAGMENT_MARK, part @ ..] = &frame[..] else {
            return Ok(Some(frame));
        };
        let start = if self.0.is_empty() { part } else { &self.0 };
        let length = prost::decode_length_delimiter(start)?;
        let bytes = length.saturating_add(prost::length_delimiter_len(length));
        let received = self.0.len() + part.len();
        if bytes.max(received) > bytes_max {
            return Err(FrameError::TooLarge {
                bytes: bytes.max(received),
                bytes_max,
            });
        }
        // As in `FrameReader::read`, the declared length may be false.
        if received > self.0.capacity() {
            self.0
                .reserve_exact(bytes.min(GROWTH_MAX * received) - self.0.len());
        }
        self.0.extend_from_slice(part);
        Ok((received >= bytes).then(|| std::mem::take(&mut self.0).into()))
    }
}

/// Decodes a frame. Returns the messages that are addressed from store `from` to store `to`, and
/// the number of misaddressed messages. Misaddressed messages are dropped during decoding, because
/// an empty message takes one byte in a frame but much more in memory.
pub(crate) fn messages_between(
    mut frame: Bytes,
    from: u64,
    to: u64,
) -> Result<(Vec<RaftMessage>, u64), prost::DecodeError> {
    let is_on = |peer: &Option<Peer>, store| peer.is_some_and(|peer| peer.store_id == store);
    let (mut fitting, mut refused) = (Vec::new(), 0);
    while frame.has_remaining() {
        let message = RaftMessage::decode_length_delimited(&mut frame)?;
        if is_on(&message.from_peer, from) && is_on(&message.to_peer, to) {
            fitting.push(message);
        } else {
            refused += 1;
        }
    }
    Ok((fitting, refused))
}

/// Returns the size of a message of `bytes` bytes, including its length prefix.
fn framed_bytes(bytes: usize) -> usize {
    prost::length_delimiter_len(bytes) + bytes
}

fn put_length(into: &mut impl BufMut, bytes: usize) {
    let length = u32::try_from(bytes).expect("a frame is bounded far below 4 GiB");
    into.put_slice(&length.to_le_bytes());
}

/// Reads frames from a connection. All methods are cancellation-safe.
pub struct FrameReader<R> {
    from: R,
    buffer: BytesMut,
    /// Number of reads that returned data.
    reads: u64,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Creates a reader of the frames in `from`.
    pub fn new(from: R) -> Self {
        FrameReader {
            from,
            buffer: BytesMut::new(),
            reads: 0,
        }
    }

    /// Returns a counter that increases whenever bytes arrive.
    pub(super) fn reads(&self) -> u64 {
        self.reads
    }

    /// Reads and checks the preface.
    pub async fn preface(&mut self) -> Result<(), FrameError> {
        while self.buffer.len() < PREFACE.len() {
            self.read(PREFACE.len()).await?;
        }
        if self.buffer[..PREFACE.len()] != PREFACE {
            return Err(FrameError::Preface);
        }
        self.buffer.advance(PREFACE.len());
        Ok(())
    }

    /// Reads the next frame, which may be at most `bytes_max` long.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Bytes, FrameError> {
        loop {
            let mut missing = LENGTH_BYTES;
            if let Some(length) = self.buffer.first_chunk() {
                let bytes = u32::from_le_bytes(*length) as usize;
                if bytes > bytes_max {
                    return Err(FrameError::TooLarge { bytes, bytes_max });
                }
                if self.buffer.len() - LENGTH_BYTES >= bytes {
                    self.buffer.advance(LENGTH_BYTES);
                    return Ok(self.take(bytes));
                }
                missing += bytes;
            }
            self.read(missing - self.buffer.len()).await?;
        }
    }

    fn take(&mut self, bytes: usize) -> Bytes {
        if bytes > COPIED_BYTES_MAX {
            let frame = self.buffer.split_to(bytes).freeze();
            // Copy the bytes that follow the frame into a new buffer. These bytes share an
            // allocation with the frame, and would otherwise keep the whole allocation alive.
            self.buffer = BytesMut::from(&self.buffer[..]);
            return frame;
        }
        let frame = Bytes::copy_from_slice(&self.buffer[..bytes]);
        self.buffer.advance(bytes);
        frame
    }

    /// Reads from the socket once. The buffer grows in proportion to the bytes that have already
    /// arrived. It is not sized by the frame's declared length, because that length may be false.
    async fn read(&mut self, missing: usize) -> Result<(), FrameError> {
        // Growing copies the buffer, so fill it first.
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES / 4 {
            let most = (GROWTH_MAX * self.buffer.len()).max(READ_BYTES);
            self.buffer.reserve(missing.min(most) + READ_BYTES / 4);
        }
        if self.from.read_buf(&mut self.buffer).await? == 0 {
            return Err(FrameError::Closed);
        }
        self.reads += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
