//! An archive consists of a header, blocks of pairs in ascending key order, and a trailer with
//! totals. Each of these parts is stored in a checksummed frame.
//!
//! An archive is written and read as a stream, so only one block is in memory at a time. A frame's
//! checksums are seeded with the archive's id and the frame's position. A checksum therefore also
//! fails if a frame is missing, repeated, or copied from another archive.

mod block;
mod frame;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::io;

use strata_proto::stratapb::{ArchiveHeader, ArchiveTotals, StoredPair};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Space;

pub use block::Block;
pub(crate) use read::read_block_at;
pub use read::{Reader, verify};
pub use write::Writer;

/// The highest format version that this release reads and writes.
pub const VERSION: u32 = 3;

/// Returns the format version of an archive with this header: 3 if it omits the raw key spaces, 2 if
/// it has keyspace or user fields, and 1 otherwise. A higher version makes older releases reject the
/// archive, instead of silently ignoring those fields.
#[must_use]
pub fn version(header: &ArchiveHeader) -> u32 {
    let has_keyspaces = !header.keyspaces.is_empty() || !header.deleted_keyspaces.is_empty();
    if header.without_raw {
        3
    } else if header.keyspace_id.is_some() || has_keyspaces || !header.users.is_empty() {
        2
    } else {
        1
    }
}

/// Why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The input has no bytes.
    #[error("the archive is empty")]
    Empty,
    /// The input does not start with the archive's magic bytes.
    #[error("this is not a StrataKV archive; decompress or decrypt it first, if necessary")]
    NotAnArchive,
    /// The archive has a newer format version than this release can read.
    #[error(
        "the archive has format {0}, but this version reads only formats up to {VERSION}: use a newer version"
    )]
    Newer(u32),
    /// The input ends before the end of the trailer.
    #[error("the archive is truncated after byte {0}: use another copy")]
    Truncated(u64),
    /// A checksum does not match, or the archive violates a rule of the format.
    #[error("the archive is corrupt at or after byte {offset} ({reason}): use another copy")]
    Corrupt {
        /// Offset of the start of the frame.
        offset: u64,
        /// What is wrong with the frame.
        reason: &'static str,
    },
    /// Reading the input failed.
    #[error("cannot read the archive: {0}")]
    Read(io::Error),
    /// Writing the output failed.
    #[error("cannot write the archive: {0}")]
    Write(io::Error),
    /// A pair was added to the archive out of key order.
    #[error("the {0} keys were not read in ascending order")]
    Unordered(Space),
}

/// The header, totals and size of a complete archive.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The archive's first frame.
    pub header: ArchiveHeader,
    /// Totals for each key space, in the order of [`Space::ALL`].
    pub totals: [ArchiveTotals; 4],
    /// Size of the archive.
    pub archive_bytes: u64,
}

impl Summary {
    /// Returns the sum of the totals of all key spaces.
    #[must_use]
    pub fn total(&self) -> ArchiveTotals {
        self.totals.iter().fold(ArchiveTotals::default(), sum)
    }
}

/// Adds a pair to `totals`. The result does not depend on the order in which pairs are added.
pub(crate) fn count(totals: &mut ArchiveTotals, pair: &StoredPair) {
    let hash = xxh3_64_with_seed(
        &pair.value,
        xxh3_64_with_seed(&pair.key, pair.expires_at_ms),
    );
    totals.pairs += 1;
    totals.bytes += bytes_of(pair);
    totals.checksum = totals.checksum.wrapping_add(hash);
}

pub(crate) fn sum(one: ArchiveTotals, other: &ArchiveTotals) -> ArchiveTotals {
    ArchiveTotals {
        pairs: one.pairs + other.pairs,
        bytes: one.bytes + other.bytes,
        checksum: one.checksum.wrapping_add(other.checksum),
    }
}

pub(crate) fn bytes_of(pair: &StoredPair) -> u64 {
    (pair.key.len() + pair.value.len()) as u64
}

/// Checks that pairs are sorted by key space and key, and accumulates their totals.
#[derive(Default)]
struct Tally {
    last: Option<(Space, bytes::Bytes)>,
    totals: [ArchiveTotals; 4],
}

impl Tally {
    /// Adds a pair. Returns false if the pair is out of order.
    fn add(&mut self, space: Space, pair: &StoredPair) -> bool {
        count(&mut self.totals[space as usize], pair);
        let before = self.last.replace((space, pair.key.clone()));
        before < self.last
    }
}
