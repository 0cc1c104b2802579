//! An output buffer that shares large values instead of copying them.

use bytes::buf::UninitSlice;
use bytes::{Buf, BufMut, Bytes};

/// A smaller value is cheaper to copy than to track.
pub const SHARED_BYTES_MIN: usize = 4 << 10;

/// Bytes for a vectored write. [`BufMut::put`] keeps a reference to a large [`Bytes`], and prost
/// encodes every `bytes` field with that method.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scattered {
    copied: Vec<u8>,
    /// Each shared value, with the length of `copied` that precedes it.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Scattered {
    /// Returns the total number of bytes.
    pub fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    /// Returns whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes in order. No slice is empty.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let shared = self.shared.iter().map(|(end, value)| (*end, &value[..]));
        let mut start = 0;
        shared
            .chain([(self.copied.len(), &[][..])])
            .flat_map(move |(end, value)| {
                [&self.copied[std::mem::replace(&mut start, end)..end], value]
            })
            .filter(|slice| !slice.is_empty())
    }

    /// Removes all bytes, and keeps at most `capacity_max` for reuse.
    pub fn clear(&mut self, capacity_max: usize) {
        self.copied.clear();
        self.copied.shrink_to(capacity_max);
        self.shared.clear();
        self.shared_bytes = 0;
    }
}

// SAFETY: `chunk_mut` and `advance_mut` are those of the vector.
unsafe impl BufMut for Scattered {
    #[inline]
    fn remaining_mut(&self) -> usize {
        self.copied.remaining_mut() - self.shared_bytes
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: the caller has initialized that many bytes of `chunk_mut`.
        unsafe { self.copied.advance_mut(count) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.copied.chunk_mut()
    }

    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.copied.extend_from_slice(bytes);
    }

    fn put<T: Buf>(&mut self, mut value: T) {
        let bytes = value.remaining();
        if bytes < SHARED_BYTES_MIN {
            return self.copied.put(value);
        }
        let value = value.copy_to_bytes(bytes);
        self.shared.push((self.copied.len(), value));
        self.shared_bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::eraftpb::{Entry, Message};

    #[test]
    fn message_has_its_usual_encoding_and_shares_only_large_values() {
        let sizes = [0, SHARED_BYTES_MIN - 1, SHARED_BYTES_MIN, 1, 1 << 20];
        let (mut message, mut encoded) = (Message::default(), Scattered::default());
        for (index, bytes) in (1..).zip(sizes) {
            let data = Bytes::from(vec![index as u8; bytes]);
            message.entries.push(Entry {
                index,
                data: data.clone(),
                ..Entry::default()
            });
            encoded.clear(100);
            message.encode(&mut encoded).unwrap();
            let slices: Vec<_> = encoded.slices().collect();
            assert!(slices.concat() == message.encode_to_vec(), "{bytes}");
            assert_eq!(encoded.len(), message.encoded_len());
            assert!(slices.iter().all(|slice| !slice.is_empty()));
            let is_shared = slices.iter().any(|slice| slice.as_ptr() == data.as_ptr());
            assert_eq!(is_shared, bytes >= SHARED_BYTES_MIN, "{bytes}");
        }
    }
}
