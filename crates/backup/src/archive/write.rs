//! Writes an archive.

use std::io::Write;

use prost::Message;
use strata_proto::stratapb::{ArchiveHeader, ArchiveTrailer, StoredPair};

use super::block::BlockBuilder;
use super::frame::{self, BLOCK, HEADER, PREAMBLE_BYTES, TRAILER};
use super::{ArchiveError, Summary, Tally, version};
use crate::Space;

/// Writes an archive. Until [`Writer::finish`] is called, the output has no trailer, and readers
/// reject it as truncated.
pub struct Writer<W> {
    output: W,
    header: ArchiveHeader,
    block: BlockBuilder,
    tally: Tally,
    frames: u64,
    bytes: u64,
}

impl<W: Write> Writer<W> {
    /// Writes the header.
    ///
    /// # Errors
    /// Writing the output failed.
    pub fn new(mut output: W, header: ArchiveHeader) -> Result<Self, ArchiveError> {
        output
            .write_all(&frame::preamble(version(&header)))
            .map_err(ArchiveError::Write)?;
        let bytes = frame::write(&mut output, HEADER, &header.encode_to_vec(), 0);
        Ok(Writer {
            bytes: PREAMBLE_BYTES + bytes.map_err(ArchiveError::Write)?,
            output,
            header,
            block: BlockBuilder::new().map_err(ArchiveError::Write)?,
            tally: Tally::default(),
            frames: 1,
        })
    }

    /// Adds a pair.
    ///
    /// # Errors
    /// Writing the output failed, or the pair does not sort after the previous pair by key space
    /// and key.
    pub fn push(&mut self, space: Space, pair: &StoredPair) -> Result<(), ArchiveError> {
        if !self.tally.add(space, pair) {
            return Err(ArchiveError::Unordered(space));
        }
        if !self.block.has_capacity(space, pair) {
            self.write_block()?;
        }
        self.block.push(space, pair);
        Ok(())
    }

    /// Writes the last block and the trailer, and flushes the output.
    ///
    /// # Errors
    /// Writing the output failed.
    pub fn finish(mut self) -> Result<Summary, ArchiveError> {
        if !self.block.is_empty() {
            self.write_block()?;
        }
        let totals = self.tally.totals;
        let trailer = ArchiveTrailer {
            totals: totals.to_vec(),
        };
        self.write_frame(TRAILER, &trailer.encode_to_vec())?;
        self.output.flush().map_err(ArchiveError::Write)?;
        Ok(Summary {
            header: self.header,
            totals,
            archive_bytes: self.bytes,
        })
    }

    fn write_block(&mut self) -> Result<(), ArchiveError> {
        let payload = self.block.take().map_err(ArchiveError::Write)?;
        self.write_frame(BLOCK, &payload)
    }

    fn write_frame(&mut self, kind: u8, payload: &[u8]) -> Result<(), ArchiveError> {
        let seed = frame::seed(self.header.id, self.frames);
        self.bytes +=
            frame::write(&mut self.output, kind, payload, seed).map_err(ArchiveError::Write)?;
        self.frames += 1;
        Ok(())
    }
}
