//! The archive: a header, blocks of ascending pairs, and a trailer with totals, each in a checksummed frame.
//!
//! It is written and read as a stream, with memory for one block. A frame's checksums depend on the archive and on
//! the frame's position, so frames that are missing, repeated or from another archive are detected like corrupt ones.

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

/// The version of the format that is written, and the highest that is read.
pub const VERSION: u32 = 1;

/// Why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The input has no bytes.
    #[error("the archive is empty")]
    Empty,
    /// The input does not begin like an archive.
    #[error("this is not a StrataKV archive; decompress or decrypt it first, if necessary")]
    NotAnArchive,
    /// A later release wrote it.
    #[error(
        "the archive has format {0}, but this version reads only format {VERSION}: use a newer version"
    )]
    Newer(u32),
    /// The input ends before the trailer does.
    #[error("the archive is truncated after byte {0}: use another copy")]
    Truncated(u64),
    /// A checksum or a rule of the format does not hold.
    #[error("the archive is corrupt at or after byte {offset} ({reason}): use another copy")]
    Corrupt {
        /// Where the frame begins.
        offset: u64,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The input failed.
    #[error("cannot read the archive: {0}")]
    Read(io::Error),
    /// The output failed.
    #[error("cannot write the archive: {0}")]
    Write(io::Error),
    /// The source of the pairs returned one out of order.
    #[error("the {0} keys were not read in ascending order")]
    Unordered(Space),
}

/// What a complete archive holds.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// Its first frame.
    pub header: ArchiveHeader,
    /// By [`Space::ALL`].
    pub totals: [ArchiveTotals; 4],
    /// Its size.
    pub archive_bytes: u64,
}

impl Summary {
    /// The totals of all key spaces together.
    #[must_use]
    pub fn total(&self) -> ArchiveTotals {
        self.totals.iter().fold(ArchiveTotals::default(), sum)
    }
}

/// Adds a pair to totals, which do not depend on the order of the pairs.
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

/// Checks that pairs ascend by key space and key, and adds them up.
#[derive(Default)]
struct Tally {
    last: Option<(Space, bytes::Bytes)>,
    totals: [ArchiveTotals; 4],
}

impl Tally {
    /// False if the pair is out of order.
    fn add(&mut self, space: Space, pair: &StoredPair) -> bool {
        count(&mut self.totals[space as usize], pair);
        let before = self.last.replace((space, pair.key.clone()));
        before < self.last
    }
}
