//! The synced marker: a small file that says up to where the log was synced.
//!
//! Why    Each record says how far the log was synced when it was written, but nothing says so of
//!        the last records, nor which file is the newest. If they were damaged or cut off, that
//!        would look like a write torn by a power cut.
//! Order  The log is synced, then the marker is written, unsynced, and only then the sync is
//!        acknowledged.
//! After  a kill the marker is as it was written: a log that ends before it has lost synced data. A
//!        power cut may leave an older marker, which covers less, but never one ahead of the log on
//!        disk. It fits into one sector, which a disk writes as a whole or not at all.
//! Absent in a folder of a version that wrote none: nothing is checked then.
//!
//! | bytes | |
//! |---|---|
//! | 0..8 | `STRATAW1` |
//! | 8..16 | generation of the newest file |
//! | 16..24 | sequence of the last record that was synced, 0 if there is none |
//! | 24..28 | CRC-32 of these |
//!
//! Integers are little-endian.

use std::io;

use super::files::{LogDir, LogFile};

const MAGIC: [u8; 8] = *b"STRATAW1";
const BYTES: usize = 28;
/// Bytes that the checksum covers.
const SUMMED_BYTES: usize = 24;

/// Contents of a marker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncedPoint {
    /// Generation of the newest file.
    pub generation: u64,
    /// Last record that was synced; those begin with 1.
    pub sequence: u64,
}

/// The marker is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Damaged;

impl SyncedPoint {
    fn encode(self) -> [u8; BYTES] {
        let mut out = [0; BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..16].copy_from_slice(&self.generation.to_le_bytes());
        out[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        let sum = crc32fast::hash(&out[..SUMMED_BYTES]);
        out[SUMMED_BYTES..].copy_from_slice(&sum.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8; BYTES]) -> Result<Self, Damaged> {
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight"));
        let sum = crc32fast::hash(&bytes[..SUMMED_BYTES]);
        if bytes[..8] != MAGIC || bytes[SUMMED_BYTES..] != sum.to_le_bytes() {
            return Err(Damaged);
        }
        Ok(Self {
            generation: u64_at(8),
            sequence: u64_at(16),
        })
    }
}

/// Reads the marker of `dir`; zeros if there is none.
pub(crate) fn read(dir: &impl LogDir) -> io::Result<Result<SyncedPoint, Damaged>> {
    let Some(file) = dir.open_marker(false)? else {
        return Ok(Ok(SyncedPoint::default()));
    };
    let mut bytes = [0; BYTES];
    if file.length()? < BYTES as u64 {
        return Ok(Err(Damaged));
    }
    file.read_at(0, &mut bytes)?;
    Ok(SyncedPoint::decode(&bytes))
}

/// A marker that is open for writing.
#[derive(Debug)]
pub(crate) struct SyncedMarker<F> {
    file: F,
}

impl<F: LogFile> SyncedMarker<F> {
    /// Opens or creates the marker of `dir` and writes `point`, which is synced in the log
    /// already.
    pub fn open<D: LogDir<File = F>>(dir: &D, point: SyncedPoint) -> io::Result<Self> {
        let file = match dir.open_marker(true)? {
            Some(file) => {
                file.write_at(0, &point.encode())?;
                file
            }
            None => dir.create_marker(&point.encode())?,
        };
        Ok(Self { file })
    }

    /// Returns when the marker survives a power cut.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Writes the marker, unsynced. The log is synced up to `point` already.
    pub fn write(&self, point: SyncedPoint) -> io::Result<()> {
        self.file.write_at(0, &point.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_read_as_it_was_written_and_every_flipped_bit_is_found() {
        let point = SyncedPoint {
            generation: 7,
            sequence: 1 << 40,
        };
        let bytes = point.encode();
        assert_eq!(SyncedPoint::decode(&bytes), Ok(point));
        for bit in 0..BYTES * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SyncedPoint::decode(&damaged), Err(Damaged), "{bit}");
        }
    }
}
