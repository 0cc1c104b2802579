//! The payload of a block: its key space, and its compressed pairs.

use std::io;

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};
use strata_keys::range_contains;
use strata_proto::stratapb::StoredPair;

use super::frame::PAYLOAD_BYTES_MAX;
use crate::Space;
use crate::space::{Scope, SpaceExt};

/// Maximum size of a block before compression. A block with a single pair may be larger.
const BLOCK_BYTES_MAX: usize = 1 << 20;
/// Maximum number of pairs in a block. This bounds the memory use for tiny pairs.
const BLOCK_PAIRS_MAX: usize = 8192;
/// Maximum encoded size of the three varints that precede a pair.
const NUMBERS_BYTES_MAX: usize = 30;
/// Zstandard's fastest regular level.
const COMPRESSION_LEVEL: i32 = 1;

/// Pairs of one key space, in ascending key order.
#[derive(Clone, Debug, PartialEq)]
pub struct Block {
    /// The block's position in the archive, counted from 0.
    pub number: u64,
    /// The key space of all pairs in the block.
    pub space: Space,
    /// The pairs. A stored block is never empty.
    pub pairs: Vec<StoredPair>,
}

impl Block {
    /// Returns the keyspace IDs of the block's keys. Skips `DEFAULT`, and IDs that are too high for
    /// a named keyspace.
    pub(crate) fn keyspace_ids(&self) -> impl Iterator<Item = u32> {
        (self.pairs.iter()).filter_map(|pair| self.space.keyspace_id(&pair.key))
    }

    /// Removes the pairs outside `scope`, which may be all of them.
    pub(crate) fn clip(&mut self, scope: Scope<'_>) {
        match self.space.range(scope) {
            Some((start, end)) => self
                .pairs
                .retain(|pair| range_contains(&start, &end, &pair.key)),
            None => self.pairs.clear(),
        }
    }

    /// Returns the total size of the block's keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pairs.iter().map(super::bytes_of).sum()
    }

    /// Decodes a block. Returns `None` if the payload is malformed.
    pub(super) fn decode(number: u64, mut payload: Bytes) -> Option<Block> {
        let space = *Space::ALL.get(usize::from(payload.try_get_u8().ok()?))?;
        let length = payload.try_get_u32().ok()? as usize;
        if length > PAYLOAD_BYTES_MAX {
            return None;
        }
        let mut rest = Bytes::from(zstd::bulk::decompress(&payload, length).ok()?);
        let mut pairs = Vec::new();
        let is_whole = rest.len() == length;
        while !rest.is_empty() && pairs.len() < BLOCK_PAIRS_MAX {
            let mut number = || decode_varint(&mut rest).ok();
            let (key_bytes, value_bytes, expires_at_ms) = (number()?, number()?, number()?);
            let mut take =
                |count: u64| (count <= rest.len() as u64).then(|| rest.split_to(count as usize));
            pairs.push(StoredPair {
                key: take(key_bytes)?,
                value: take(value_bytes)?,
                expires_at_ms,
            });
        }
        (is_whole && rest.is_empty() && !pairs.is_empty()).then_some(Block {
            number,
            space,
            pairs,
        })
    }
}

/// Collects the pairs of the next block.
pub(super) struct BlockBuilder {
    space: Space,
    pairs: usize,
    encoded: Vec<u8>,
    compressor: zstd::bulk::Compressor<'static>,
}

impl BlockBuilder {
    pub(super) fn new() -> io::Result<Self> {
        Ok(BlockBuilder {
            space: Space::ALL[0],
            pairs: 0,
            encoded: Vec::new(),
            compressor: zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pairs == 0
    }

    pub(super) fn has_capacity(&self, space: Space, pair: &StoredPair) -> bool {
        let bytes = self.encoded.len() + NUMBERS_BYTES_MAX + pair.key.len() + pair.value.len();
        self.is_empty()
            || (space == self.space && self.pairs < BLOCK_PAIRS_MAX && bytes <= BLOCK_BYTES_MAX)
    }

    pub(super) fn push(&mut self, space: Space, pair: &StoredPair) {
        for number in [
            pair.key.len() as u64,
            pair.value.len() as u64,
            pair.expires_at_ms,
        ] {
            encode_varint(number, &mut self.encoded);
        }
        self.encoded.extend_from_slice(&pair.key);
        self.encoded.extend_from_slice(&pair.value);
        (self.space, self.pairs) = (space, self.pairs + 1);
    }

    /// Returns the payload, and begins the next block.
    pub(super) fn take(&mut self) -> io::Result<Vec<u8>> {
        let (pairs, bytes) = (self.pairs, self.encoded.len());
        assert!(
            pairs == 1 || ((2..=BLOCK_PAIRS_MAX).contains(&pairs) && bytes <= BLOCK_BYTES_MAX),
            "a block has {pairs} pairs and {bytes} bytes, with limits of {BLOCK_PAIRS_MAX} and {BLOCK_BYTES_MAX}"
        );
        let length = (bytes as u32).to_be_bytes();
        let compressed = self.compressor.compress(&self.encoded)?;
        self.encoded.clear();
        self.pairs = 0;
        Ok([&[self.space as u8][..], &length, &compressed].concat())
    }
}
