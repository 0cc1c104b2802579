//! The preamble and the frames of an archive. `docs/formats.md` has their layout.

use std::io::{self, Read, Write};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ArchiveError, VERSION};

const MAGIC: &[u8; 8] = b"STRATABK";
pub(super) const PREAMBLE_BYTES: u64 = 16;
/// Size of a frame's head: the kind, the length, and a checksum of both.
const HEAD_BYTES: usize = 9;
const CHECKSUM_BYTES: usize = 8;
/// Maximum size of a payload, and of a block before compression. It is twice the highest allowed
/// value of `raft.max-entry-size`.
pub(super) const PAYLOAD_BYTES_MAX: usize = 512 << 20;
/// Maximum memory to allocate for a payload in advance, before its bytes have been read.
const ALLOCATED_AHEAD_MAX: usize = 2 << 20;

pub(super) const HEADER: u8 = b'H';
pub(super) const BLOCK: u8 = b'B';
pub(super) const TRAILER: u8 = b'T';

/// Returns the seed of a frame's checksums. The header (frame 0) does not use this function: its
/// seed is 0, because a reader does not know the archive's id until it has read the header.
pub(super) fn seed(archive_id: u64, frame_number: u64) -> u64 {
    archive_id.wrapping_add(frame_number)
}

/// Returns `fields` followed by their checksum, so that a reader can detect a corrupt version or
/// length.
fn checked(fields: &[u8], seed: u64) -> Vec<u8> {
    let check = xxh3_64_with_seed(fields, seed) as u32;
    [fields, &check.to_be_bytes()].concat()
}

pub(super) fn preamble(version: u32) -> Vec<u8> {
    checked(&[&MAGIC[..], &version.to_be_bytes()].concat(), 0)
}

/// Writes a frame and returns its size.
pub(super) fn write(
    output: &mut impl Write,
    kind: u8,
    payload: &[u8],
    seed: u64,
) -> io::Result<u64> {
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a frame of {} bytes is too large",
            payload.len()
        )));
    }
    let fields = [&[kind][..], &(payload.len() as u32).to_be_bytes()].concat();
    output.write_all(&checked(&fields, seed))?;
    output.write_all(payload)?;
    output.write_all(&xxh3_64_with_seed(payload, seed).to_be_bytes())?;
    Ok((HEAD_BYTES + payload.len() + CHECKSUM_BYTES) as u64)
}

/// An input stream and the current offset in it.
pub(super) struct Frames<R> {
    pub(super) input: R,
    pub(super) offset: u64,
}

impl<R: Read> Frames<R> {
    /// Reads `count` bytes, or fewer if the input ends first.
    pub(super) fn read_up_to(&mut self, count: usize) -> Result<Vec<u8>, ArchiveError> {
        let mut bytes = Vec::with_capacity(count.min(ALLOCATED_AHEAD_MAX));
        let read = self
            .input
            .by_ref()
            .take(count as u64)
            .read_to_end(&mut bytes);
        self.offset += read.map_err(ArchiveError::Read)? as u64;
        Ok(bytes)
    }

    fn read_exactly(&mut self, count: usize) -> Result<Vec<u8>, ArchiveError> {
        let bytes = self.read_up_to(count)?;
        match bytes.len() == count {
            true => Ok(bytes),
            false => Err(ArchiveError::Truncated(self.offset)),
        }
    }

    /// Returns the format version.
    pub(super) fn read_preamble(&mut self) -> Result<u32, ArchiveError> {
        let found = self.read_up_to(PREAMBLE_BYTES as usize)?;
        if found.is_empty() {
            return Err(ArchiveError::Empty);
        }
        if !MAGIC.starts_with(&found[..found.len().min(MAGIC.len())]) {
            return Err(ArchiveError::NotAnArchive);
        }
        let [_, _, _, _, _, _, _, _, a, b, c, d, _, _, _, _] = found[..] else {
            return Err(ArchiveError::Truncated(self.offset));
        };
        let version = u32::from_be_bytes([a, b, c, d]);
        match version {
            1..=VERSION if found == preamble(version) => Ok(version),
            1.. if found == preamble(version) => Err(ArchiveError::Newer(version)),
            _ => Err(ArchiveError::Corrupt {
                offset: 0,
                reason: "its version has a wrong checksum",
            }),
        }
    }

    /// Returns the kind and the payload of the next frame.
    pub(super) fn read(&mut self, seed: u64) -> Result<(u8, Bytes), ArchiveError> {
        let offset = self.offset;
        let corrupt = |reason| Err(ArchiveError::Corrupt { offset, reason });
        let head = self.read_exactly(HEAD_BYTES)?;
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if head != checked(&head[..5], seed) || length > PAYLOAD_BYTES_MAX {
            return corrupt("a frame's length has a wrong checksum");
        }
        let mut payload = Bytes::from(self.read_exactly(length + CHECKSUM_BYTES)?);
        let checksum = payload.split_off(length);
        if checksum[..] != xxh3_64_with_seed(&payload, seed).to_be_bytes() {
            return corrupt("a frame has a wrong checksum");
        }
        Ok((head[0], payload))
    }
}
