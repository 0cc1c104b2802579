//! JSON text that takes little more memory than the values in it.
//!
//! JSON can make a value six times as large. A value that would grow much is therefore *packed*: the
//! text holds a marker, the value's length and its bytes. It is encoded chunk by chunk as it is sent.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt, stream};
use http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::budget::{Buffer, MemoryBudget};
use crate::packing::{HEX, STRING, growth};
use crate::problem::{Member, Problem, Result};

pub(crate) type Response = http::Response<Body>;

const HEADER_BYTES: usize = 1 + size_of::<u64>();
/// Maximum size of a chunk of plain text. Smaller pieces are joined up to this size, because each chunk
/// costs a write to the socket. A caller that does not read keeps one chunk in memory, outside any budget.
const CHUNK_BYTES: usize = 16 << 10;
/// How much of a packed value is encoded at a time. No budget counts that copy.
const PIECE_BYTES: usize = 2 << 10;

pub(crate) struct Document {
    buffer: Buffer,
    saved_bytes: usize,
}

impl Document {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            buffer: budget.buffer(),
            saved_bytes: 0,
        }
    }

    /// Returns the size that the caller receives.
    pub(crate) fn len(&self) -> usize {
        self.packed_len() + self.saved_bytes
    }

    pub(crate) fn packed_len(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn push(&mut self, json: &str) -> Result<()> {
        self.buffer.push(json.as_bytes())
    }

    pub(crate) fn push_json(&mut self, value: &impl Serialize) -> Result<()> {
        let mut output =
            Serializer::with_formatter(&mut self.buffer, Packer(&mut self.saved_bytes));
        value.serialize(&mut output).map_err(|error| {
            let error = io::Error::from(error);
            error.downcast().expect("only the buffer can fail")
        })
    }

    pub(crate) fn push_line(&mut self, value: &impl Serialize) -> Result<()> {
        self.push_json(value)?;
        self.push("\n")
    }

    /// Returns the packed text, for [`body`].
    pub(crate) fn freeze(self) -> Bytes {
        self.buffer.freeze()
    }

    /// Returns the finished text, which many responses can share.
    pub(crate) fn finish(self) -> Frozen {
        Frozen {
            length: self.len(),
            is_packed: self.saved_bytes > 0,
            text: self.freeze(),
        }
    }

    pub(crate) fn into_response(self, content_type: &'static str) -> Response {
        self.finish().into_response(content_type)
    }
}

/// A finished [`Document`]. Its memory is charged once, until its last clone is dropped.
#[derive(Clone)]
pub(crate) struct Frozen {
    text: Bytes,
    length: usize,
    is_packed: bool,
}

impl Frozen {
    pub(crate) fn into_response(self, content_type: &'static str) -> Response {
        let mut response = Response::new(match self.is_packed {
            false => self.text.into(),
            true => body(stream::iter([self.text])),
        });
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert(CONTENT_LENGTH, self.length.into());
        response
    }
}

impl Problem {
    /// Only a problem with stored values needs the budget.
    pub(crate) fn into_response(self, budget: &Arc<MemoryBudget>) -> Response {
        let mut output = match self.member.as_deref() {
            None | Some(Member::Owner(_)) => Document::new(&MemoryBudget::new(usize::MAX)),
            Some(_) => Document::new(budget),
        };
        if let Err(exhausted) = output.push_line(&self.details()) {
            return exhausted.into_response(budget);
        }
        let mut response = output.into_response("application/problem+json");
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        if let Some(allowed) = self.allowed_methods {
            headers.insert(ALLOW, HeaderValue::from_static(allowed));
        }
        response
    }
}

/// Packs bytes, and adds up what that saves.
struct Packer<'a>(&'a mut usize);

impl Formatter for Packer<'_> {
    fn write_byte_array<W: ?Sized + io::Write>(
        &mut self,
        output: &mut W,
        value: &[u8],
    ) -> io::Result<()> {
        let (marker, added_bytes) = growth(value);
        *self.0 += added_bytes - HEADER_BYTES;
        let [before, after] = match marker {
            STRING => ["\"", "\""],
            _ => ["{\"hex\":\"", "\"}"],
        };
        let length = (value.len() as u64).to_be_bytes();
        let parts = [
            before.as_bytes(),
            &[marker],
            &length,
            value,
            after.as_bytes(),
        ];
        parts.iter().try_for_each(|part| output.write_all(part))
    }
}

/// Returns the JSON of a packed text.
fn chunks(text: Bytes) -> impl Iterator<Item = Bytes> {
    let mut pieces = pieces(text).peekable();
    std::iter::from_fn(move || {
        let mut parts = vec![pieces.next()?];
        let mut bytes = parts[0].len();
        while let Some(piece) = pieces.next_if(|piece| bytes + piece.len() <= CHUNK_BYTES) {
            bytes += piece.len();
            parts.push(piece);
        }
        match parts.len() {
            1 => parts.pop(),
            _ => Some(parts.concat().into()),
        }
    })
}

/// Converts a response's buffer to JSON, piece by piece. The buffer alternates between finished
/// JSON and *packed* values, which are not encoded yet. Each piece is either finished JSON, or the
/// encoding of a part of one value.
fn pieces(mut text: Bytes) -> impl Iterator<Item = Bytes> {
    let (mut marker, mut value) = (STRING, Bytes::new());
    std::iter::from_fn(move || {
        if value.is_empty() {
            if *text.first()? > HEX {
                let plain = text
                    .iter()
                    .take(CHUNK_BYTES)
                    .take_while(|byte| **byte > HEX);
                return Some(text.split_to(plain.count()));
            }
            marker = text.get_u8();
            let length = text.get_u64();
            value = text.split_to(length as usize);
        }
        let length = value.len().min(PIECE_BYTES);
        if marker == HEX {
            return Some(hex::encode(value.split_to(length)).into());
        }
        // The limit may fall within a character.
        let piece = value[..length].utf8_chunks().next()?.valid();
        let quoted = Bytes::from(serde_json::to_vec(piece).expect("it is a string"));
        value.advance(piece.len());
        Some(quoted.slice(1..quoted.len() - 1))
    })
}

/// Sends packed texts. Each chunk waits until the connection has dropped the previous one. Chunks
/// thus never pile up, and the node's limit on unread responses sees a slow reader's progress.
pub(crate) fn body(texts: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    let turn = Arc::new(Semaphore::new(1));
    let chunks = texts.flat_map(|text| stream::iter(chunks(text)));
    Body::from_stream(stream::unfold(Box::pin(chunks), move |mut chunks| {
        let turn = turn.clone().acquire_owned();
        async move {
            let unsent = Unsent {
                _turn: turn.await.ok()?,
                chunk: chunks.next().await?,
            };
            Some((Ok::<_, Infallible>(Bytes::from_owner(unsent)), chunks))
        }
    }))
}

struct Unsent {
    chunk: Bytes,
    _turn: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use serde_json::json;

    use super::*;
    use crate::json::Data;
    use crate::problem::Code;

    #[test]
    fn packed_values_become_the_json_of_plain_ones() {
        let ascii = String::from_iter((0..128u8).map(char::from));
        for unit in [&ascii, "\0", "\u{1}\u{10348}é", "\"", "plain"] {
            for count in [0, 1, 205, PIECE_BYTES, PIECE_BYTES + 1, 20_000] {
                let text = unit.repeat(count);
                let binary = [text.as_bytes(), b"\xff"].concat();
                let expected = json!([text, {"hex": hex::encode(&binary)}]).to_string();
                let limit = 3 * text.len() + 4096;
                let mut document = Document::new(&MemoryBudget::new(limit));
                document
                    .push_json(&[Data(text.into()), Data(binary.into())])
                    .unwrap();
                assert_eq!(document.len(), expected.len(), "{count} times {unit:?}");
                let sent = Vec::from_iter(chunks(document.freeze()));
                assert!(
                    sent.concat() == expected.as_bytes(),
                    "{count} times {unit:?}"
                );
                assert!(sent.iter().all(|chunk| chunk.len() <= CHUNK_BYTES));
            }
        }
    }

    #[test]
    fn small_binary_values_take_little_memory_and_few_chunks() {
        for length in [1, 64, 65, 900] {
            let values = vec![Data(vec![0xff; length].into()); 1000];
            let mut document = Document::new(&MemoryBudget::new(1 << 20));
            document.push_json(&values).unwrap();
            assert!(document.packed_len() <= 1000 * (length + 80), "{length}");
            let expected = json!(vec![json!({"hex": "ff".repeat(length)}); 1000]).to_string();
            let sent = Vec::from_iter(chunks(document.freeze()));
            assert!(sent.concat() == expected.as_bytes(), "{length}");
            assert!(sent.len() <= 1 + expected.len() / (CHUNK_BYTES / 2));
        }
    }

    #[test]
    fn only_a_document_that_could_fit_is_worth_a_retry() {
        let budget = MemoryBudget::new(2000);
        let mut other = budget.reservation();
        other.resize(1000).unwrap();
        let codes = [1900, 2001].map(|bytes| {
            let pushed = Document::new(&budget).push_json(&"a".repeat(bytes));
            pushed.unwrap_err().code
        });
        assert_eq!(codes, [Code::Unavailable, Code::TooLarge]);
    }

    #[test]
    fn chunk_waits_until_the_previous_one_is_sent() {
        let mut body = body(stream::iter(["a".into(), "b".into()])).into_data_stream();
        let first = body.next().now_or_never().unwrap();
        assert!(body.next().now_or_never().is_none());
        drop(first);
        assert_eq!(body.next().now_or_never().flatten().unwrap().unwrap(), "b");
    }
}
