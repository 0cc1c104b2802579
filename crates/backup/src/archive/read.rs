//! Reads and verifies an archive.

use std::io::{Read, Seek, SeekFrom};

use bytes::Bytes;
use prost::Message;
use strata_keys::range_contains;
use strata_proto::stratapb::{ArchiveHeader, ArchiveTrailer, Version1Use};

use super::frame::{self, BLOCK, Frames, HEADER, PREAMBLE_BYTES, TRAILER};
use super::{ArchiveError, Block, Summary, Tally, version};
use crate::space::{Scope, SpaceExt};
use crate::{Progress, Space, Stage, policy};

/// Reads an archive. Each block is verified before it is returned, but only the trailer proves that
/// no block is missing.
pub struct Reader<R> {
    frames: Frames<R>,
    header: ArchiveHeader,
    tally: Tally,
    blocks: u64,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The input is not an intact archive of a known version.
    pub fn new(input: R) -> Result<Self, ArchiveError> {
        let mut frames = Frames { input, offset: 0 };
        let format = frames.read_preamble()?;
        let (kind, payload) = frames.read(0)?;
        let header = ArchiveHeader::decode(payload).ok();
        let header = header.filter(|header| {
            kind == HEADER
                && Version1Use::try_from(header.api_v1).is_ok()
                && version(header) == format
                && policy::is_well_formed(header)
        });
        let reason = "the header is malformed";
        let header = header.ok_or(ArchiveError::Corrupt {
            offset: PREAMBLE_BYTES,
            reason,
        })?;
        Ok(Reader {
            frames,
            header,
            tally: Tally::default(),
            blocks: 0,
        })
    }

    /// Returns the archive's header.
    pub fn header(&self) -> &ArchiveHeader {
        &self.header
    }

    /// Returns the offset of the next frame.
    pub(crate) fn offset(&self) -> u64 {
        self.frames.offset
    }

    /// Returns the next block, or `None` once the trailer has been verified against all blocks.
    /// After that, only [`Reader::summary`] may be called.
    ///
    /// # Errors
    /// Reading the input failed, or the archive is truncated or corrupt.
    pub fn next_block(&mut self) -> Result<Option<Block>, ArchiveError> {
        let offset = self.offset();
        let corrupt = |reason| ArchiveError::Corrupt { offset, reason };
        let (kind, payload) = self
            .frames
            .read(frame::seed(self.header.id, self.blocks + 1))?;
        if kind == TRAILER {
            if !ArchiveTrailer::decode(payload)
                .is_ok_and(|trailer| trailer.totals == self.tally.totals)
            {
                return Err(corrupt("the totals do not match the blocks"));
            }
            return match self.frames.read_up_to(1)?.is_empty() {
                true => Ok(None),
                false => Err(corrupt("other data follows its end")),
            };
        }
        let block = decode_block(self.blocks, offset, (kind, payload))?;
        if !block
            .pairs
            .iter()
            .all(|pair| self.tally.add(block.space, pair))
        {
            return Err(corrupt("keys are out of order"));
        }
        // Reject keys outside the header's range, because a restore checks only that range of the
        // target cluster for existing data.
        let range = block.space.range(Scope::of(&self.header));
        let covers_block = |(start, end): (Bytes, Bytes)| {
            block
                .pairs
                .iter()
                .all(|pair| range_contains(&start, &end, &pair.key))
        };
        let has_space =
            block.space != Space::TxnV1 || self.header.api_v1() == Version1Use::Transactional;
        if !has_space || !range.is_some_and(covers_block) {
            return Err(corrupt("a key contradicts the header"));
        }
        self.blocks += 1;
        Ok(Some(block))
    }

    /// Returns a summary of everything read so far.
    pub fn summary(&self) -> Summary {
        Summary {
            header: self.header.clone(),
            totals: self.tally.totals,
            archive_bytes: self.offset(),
        }
    }
}

fn decode_block(
    number: u64,
    offset: u64,
    (kind, payload): (u8, Bytes),
) -> Result<Block, ArchiveError> {
    let block = Block::decode(number, payload).filter(|_| kind == BLOCK);
    block.ok_or(ArchiveError::Corrupt {
        offset,
        reason: "a block is malformed",
    })
}

/// Rereads a block that a [`Reader`] has found at this offset.
pub(crate) fn read_block_at(
    mut input: impl Read + Seek,
    archive_id: u64,
    (number, offset): (u64, u64),
) -> Result<Block, ArchiveError> {
    input
        .seek(SeekFrom::Start(offset))
        .map_err(ArchiveError::Read)?;
    let frame = Frames { input, offset }.read(frame::seed(archive_id, number + 1))?;
    decode_block(number, offset, frame)
}

/// Reads a whole archive and checks everything in it.
///
/// # Errors
/// See [`Reader::new`] and [`Reader::next_block`].
pub fn verify(input: impl Read, progress: &dyn Progress) -> Result<Summary, ArchiveError> {
    let mut reader = Reader::new(input)?;
    progress.begin(Stage::Verifying, None);
    while let Some(block) = reader.next_block()? {
        progress.advance(block.bytes());
    }
    Ok(reader.summary())
}
