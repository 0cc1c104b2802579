//! Allocates the keys and values of a response.

use bytes::{Bytes, BytesMut};

/// Minimum and maximum size of the chunks that `Copies` allocates. Each chunk is twice as large as
/// the previous one. A copy larger than an eighth of the maximum gets its own allocation.
const COPIES_BYTES_MIN: usize = 512;
const COPIES_BYTES_MAX: usize = 64 << 10;

/// Copies the keys and values of one response into shared chunks of memory. Allocating each copy
/// separately would cost as much as looking up its key. Sharing is possible because all copies are
/// freed together.
#[derive(Default)]
pub(super) struct Copies {
    chunk: BytesMut,
    /// Size of the most recent chunk.
    chunk_bytes: usize,
}

impl Copies {
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        // Allocate large copies separately. Otherwise a large copy that did not fit in the current
        // chunk would waste the rest of that chunk.
        if bytes.is_empty() || bytes.len() > COPIES_BYTES_MAX / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        // Earlier copies have been split off from `chunk`, so `capacity()` returns only its free
        // space.
        if self.chunk.capacity() < bytes.len() {
            self.chunk_bytes = (self.chunk_bytes * 2).clamp(COPIES_BYTES_MIN, COPIES_BYTES_MAX);
            self.chunk = BytesMut::with_capacity(self.chunk_bytes.max(bytes.len()));
        }
        self.chunk.extend_from_slice(bytes);
        self.chunk.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_copies_are_packed_into_shared_chunks() {
        let mut copies = Copies::default();
        let originals: Vec<Vec<u8>> = (0..2000usize)
            .map(|number| vec![number as u8; (number * 37) % 1500])
            .chain([vec![7; COPIES_BYTES_MAX * 3]])
            .collect();
        let copied: Vec<Bytes> = originals.iter().map(|bytes| copies.copy(bytes)).collect();
        assert_eq!(copied, originals);
        let next_to_each_other = copied
            .windows(2)
            .filter(|pair| !pair[0].is_empty() && pair[0].as_ptr_range().end == pair[1].as_ptr())
            .count();
        assert!(next_to_each_other > 1800, "{next_to_each_other} of 2000");
    }
}
