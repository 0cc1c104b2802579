//! A gRPC codec that wraps prost and bounds the memory that decoding uses.
//!
//! An element of a repeated field can take two bytes on the wire and hundreds in memory. With only
//! a limit on message size, a 256 MiB message could allocate tens of gigabytes before it could be
//! checked. The elements of a large message are therefore counted before it is decoded.
//!
//! Invariant: the count includes every element that prost would allocate, unless prost refuses the
//! message anyway.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::tikvpb::BatchCommandsRequest;

/// Maximum commands per `BatchCommands` message. By default, clients send at most 128.
pub const COMMANDS_MAX: usize = 1 << 16;
/// Maximum number of fields in a message, which also limits its keys, pairs or ranges. A message
/// with this many pairs takes about 150 MB when decoded. Clients send at most 16,384.
pub const ELEMENTS_MAX: usize = 1 << 21;
/// Messages up to this size are decoded without counting their elements.
const UNCOUNTED_BYTES: usize = 64 << 10;
/// Messages up to this size are copied out of the receive buffer.
const COPIED_BYTES: usize = 4 << 10;
/// Maximum encoded size of a request ID in a `BatchCommands` message, which is a varint.
const ID_BYTES: usize = 10;

/// The codec of streams and of the generated servers.
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        BoundedCodec(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

/// A decoder that refuses messages with too many elements.
pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, arrived: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let is_batch = TypeId::of::<U>() == TypeId::of::<BatchCommandsRequest>();
        let message = take_checked(arrived, is_batch)?;
        let message = match is_batch {
            // Decode a batch from a slice, which copies each key and value. Without the copies, one
            // waiting command would keep the whole batch's buffer alive.
            true => U::decode(&message[..]),
            false => U::decode(message),
        };
        message.map(Some).map_err(malformed)
    }
}

/// Takes a message out of the receive buffer, unless it has too many elements.
pub(crate) fn take_checked(arrived: &mut DecodeBuf<'_>, is_batch: bool) -> Result<Bytes, Status> {
    // Decoded keys and values point into the message's buffer, and some are held for a long
    // time. Copy a small message, so that its keys and values do not pin the whole receive
    // buffer. A larger message is not copied if it is contiguous.
    let message = match arrived.chunk() {
        whole if whole.len() == arrived.remaining() && whole.len() <= COPIED_BYTES => {
            let copied = Bytes::copy_from_slice(whole);
            arrived.advance(copied.len());
            copied
        }
        _ => arrived.copy_to_bytes(arrived.remaining()),
    };
    if message.len() > UNCOUNTED_BYTES {
        if is_batch {
            Counts::default().add(&message)?;
        } else {
            check_elements(Fields(&message).count())?;
        }
    }
    Ok(message)
}

fn check_elements(elements: usize) -> Result<(), Status> {
    if elements <= ELEMENTS_MAX {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "the message has {elements} elements, but the limit is {ELEMENTS_MAX}; split it up"
    )))
}

/// Running totals for the fields of a `BatchCommands` message.
#[derive(Default)]
struct Counts {
    commands: usize,
    id_bytes: usize,
    elements: usize,
}

impl Counts {
    /// Counts the complete fields at the start of `fields`, and returns their length in bytes.
    fn add(&mut self, fields: &[u8]) -> Result<usize, Status> {
        let (mut rest, mut complete) = (Fields(fields), 0);
        while let Some((number, content)) = rest.next() {
            complete = fields.len() - rest.0.len();
            if number == 1 {
                self.commands += 1;
                // A command wraps exactly one request, such as a `RawPut`. Count that request and
                // its fields.
                self.elements += Fields(content)
                    .map(|(_, call)| 1 + Fields(call).count())
                    .sum::<usize>();
            } else {
                // Count the bytes of the request IDs, not their fields. The IDs may all be packed
                // into one field, or each ID may have its own field.
                self.id_bytes += content.len().max(1);
            }
            // Check after every field, to avoid scanning the rest of an oversized message.
            if self.commands > COMMANDS_MAX || self.id_bytes > COMMANDS_MAX * ID_BYTES {
                return Err(Status::resource_exhausted(format!(
                    "the message has more than {COMMANDS_MAX} commands; split it up"
                )));
            }
        }
        check_elements(self.elements).map(|()| complete)
    }
}

/// Decodes a `BatchCommands` message incrementally as its bytes arrive, so that the whole message
/// is never in memory both encoded and decoded.
#[derive(Default)]
pub struct BatchDecoder {
    message: BatchCommandsRequest,
    counts: Counts,
    /// The bytes of a field that has not fully arrived.
    incomplete: Vec<u8>,
}

impl BatchDecoder {
    /// Decodes a message that has arrived in one piece.
    ///
    /// # Errors
    /// The message is malformed, or has too many commands or elements.
    pub fn decode(message: &[u8]) -> Result<BatchCommandsRequest, Status> {
        if message.len() > UNCOUNTED_BYTES {
            Counts::default().add(message)?;
        }
        BatchCommandsRequest::decode(message).map_err(malformed)
    }

    /// Decodes the next bytes of a message.
    ///
    /// # Errors
    /// Same as [`BatchDecoder::decode`].
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.incomplete.extend_from_slice(bytes);
        let complete = self.counts.add(&self.incomplete)?;
        let fields = &self.incomplete[..complete];
        self.message.merge(fields).map_err(malformed)?;
        self.incomplete.drain(..complete);
        Ok(())
    }

    /// Returns the decoded message. Call it after pushing the last byte.
    ///
    /// # Errors
    /// The message ends in the middle of a field.
    pub fn finish(self) -> Result<BatchCommandsRequest, Status> {
        match self.incomplete.is_empty() {
            true => Ok(self.message),
            false => Err(Status::internal("the message ends in a malformed field")),
        }
    }
}

/// Returns the status that gRPC specifies for a message that cannot be decoded.
pub(crate) fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// Iterates over a message's fields, and yields the field number and content of each. Stops at the
/// first malformed field. Varints and fixed-width values yield empty content, and groups are
/// flattened.
struct Fields<'a>(&'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (usize, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let mut varint = || prost::decode_length_delimiter(&mut self.0).ok();
        let key = varint()?;
        let (length, has_content) = match key & 7 {
            0 => varint().map(|_| (0, false))?,
            1 => (8, false),
            2 => (varint()?, true),
            3 | 4 => (0, false),
            5 => (4, false),
            _ => return None,
        };
        let (content, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some((key >> 3, if has_content { content } else { &[] }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kvrpcpb::{KvPair, RawBatchPutRequest, RawDeleteRequest};
    use crate::tikvpb::batch_commands_request::{Request, request::Cmd};

    fn refusal(message: &[u8]) -> Option<String> {
        let refused = Counts::default().add(message).err()?;
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        Some(refused.message().to_string())
    }

    fn batch(commands: usize, command: Cmd) -> BatchCommandsRequest {
        BatchCommandsRequest {
            requests: vec![Request { cmd: Some(command) }; commands],
            request_ids: (0..commands as u64).map(|id| u64::MAX - id).collect(),
        }
    }

    #[test]
    fn batch_is_refused_only_above_the_command_limit() {
        let delete = || Cmd::RawDelete(RawDeleteRequest::default());
        let full = batch(COMMANDS_MAX, delete()).encode_to_vec();
        assert_eq!(refusal(&full), None);
        let over = batch(COMMANDS_MAX + 1, delete()).encode_to_vec();
        assert!(refusal(&over).unwrap().contains("65536 commands"));
    }

    #[test]
    fn floods_of_empty_commands_or_ids_are_refused_before_decoding() {
        let empty = [0x0a, 0].repeat(COMMANDS_MAX + 1);
        assert!(refusal(&empty).is_some());
        let single_ids = [0x10, 1].repeat(COMMANDS_MAX * ID_BYTES + 1);
        assert!(refusal(&single_ids).is_some());
        let mut packed_ids = vec![0x12];
        prost::encode_length_delimiter(1 << 20, &mut packed_ids).unwrap();
        packed_ids.resize(packed_ids.len() + (1 << 20), 1);
        assert!(refusal(&packed_ids).is_some());
    }

    #[test]
    fn element_limit_applies_to_all_commands_of_a_batch_together() {
        let put = |pairs| {
            Cmd::RawBatchPut(RawBatchPutRequest {
                pairs: vec![KvPair::default(); pairs],
                ..Default::default()
            })
        };
        let full = batch(64, put(ELEMENTS_MAX / 64 - 1)).encode_to_vec();
        assert_eq!(refusal(&full), None);
        let over = batch(64, put(ELEMENTS_MAX / 64)).encode_to_vec();
        assert!(refusal(&over).unwrap().contains("2097216 elements"));
    }

    #[test]
    fn message_decodes_the_same_in_pieces_of_any_size() {
        let delete = RawDeleteRequest {
            key: vec![7; 200].into(),
            ..Default::default()
        };
        let message = batch(5, Cmd::RawDelete(delete));
        let decode = |bytes: &[u8], size| {
            let mut decoder = BatchDecoder::default();
            bytes
                .chunks(size)
                .try_for_each(|piece| decoder.push(piece))?;
            decoder.finish()
        };
        let bytes = message.encode_to_vec();
        for size in 1..=bytes.len() {
            assert_eq!(decode(&bytes, size).unwrap(), message, "pieces of {size}");
            let prefix = &bytes[..size];
            assert_eq!(
                decode(prefix, 3).ok(),
                BatchDecoder::decode(prefix).ok(),
                "the first {size}"
            );
        }
        let refused = decode(&[0x0a, 0].repeat(COMMANDS_MAX + 1), 1001).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }

    #[test]
    fn field_iterator_handles_every_wire_type() {
        // A varint, a fixed64, a string, a group that contains a varint, and a fixed32.
        let message = [
            &[0x08, 0x96, 0x01][..],
            &[0x11, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0x1a, 2, b'a', b'b'],
            &[0x23, 0x08, 1, 0x24],
            &[0x2d, 1, 2, 3, 4],
        ]
        .concat();
        let seen: Vec<_> = Fields(&message).collect();
        let none = &[][..];
        let text = &b"ab"[..];
        assert_eq!(
            seen,
            [
                (1, none),
                (2, none),
                (3, text),
                (4, none),
                (1, none),
                (4, none),
                (5, none)
            ]
        );
        // A truncated field is not counted, because prost refuses it.
        assert_eq!(Fields(&[0x1a, 3, b'a']).count(), 0);
    }
}
