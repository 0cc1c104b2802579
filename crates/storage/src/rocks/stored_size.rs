//! Predicts the space that records take in the data engine's files.

use super::options::KV_BLOCK_BYTES;

/// The approximate cost of a record's header and filter bits.
const RECORD_BYTES: usize = 4;
/// The same for a blob's header and reference.
const BLOB_BYTES: usize = 40;

/// Compresses ascending records as the engine does with its default settings, and adds up the sizes.
#[derive(Default)]
pub struct StoredSize {
    bytes: usize,
    block: Vec<u8>,
}

fn compressed(plain: &[u8]) -> usize {
    lz4::block::compress(plain, None, false)
        .map_or(plain.len(), |block| block.len().min(plain.len()))
}

impl StoredSize {
    /// Adds a record.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.bytes += RECORD_BYTES;
        self.block.extend_from_slice(key);
        if value.len() >= KV_BLOCK_BYTES / 2 {
            self.bytes += BLOB_BYTES + key.len() + compressed(value);
        } else {
            self.block.extend_from_slice(value);
        }
        if self.block.len() >= KV_BLOCK_BYTES {
            self.bytes += compressed(&self.block);
            self.block.clear();
        }
    }

    /// Returns the size so far. An incomplete block counts uncompressed.
    #[must_use]
    pub fn total(&self) -> u64 {
        (self.bytes + self.block.len()) as u64
    }
}
