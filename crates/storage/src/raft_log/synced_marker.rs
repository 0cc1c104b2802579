//! The synced marker: a small file that records how far the log has been synced.
//!
//! Each record stores how far the log was synced when the record was written, so a later record can
//! prove that an earlier one was synced. No such proof exists for the last records. The log also
//! cannot show whether a newer file once existed. Without the marker, losing the last records or
//! the newest file would look like a write torn by a power cut.
//!
//! The log is synced first, then the marker is written without a sync, and only then is the log's
//! sync acknowledged. After a process crash the marker is up to date, so a log that ends before the
//! marked record has lost synced data. After a power cut the marker may be stale, but it is never
//! ahead of the log on disk. The marker fits in one sector, which a disk writes atomically.
//!
//! Directories from older versions have no marker, in which case the check is skipped.
//!
//! | bytes | |
//! |---|---|
//! | 0..8 | `STRATAW1` |
//! | 8..16 | generation of the newest file |
//! | 16..24 | sequence number of the last synced record, or 0 if there is none |
//! | 24..28 | CRC-32 of the preceding fields |
//!
//! Integers are little-endian.

use std::io;

use super::codec::{seal, unseal};
use super::files::{LogDir, LogFile};

const MAGIC: [u8; 8] = *b"STRATAW1";
const BYTES: usize = 28;

/// Contents of a marker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncedPoint {
    /// Generation of the newest file.
    pub generation: u64,
    /// Sequence number of the last synced record. Sequence numbers start at 1.
    pub sequence: u64,
}

/// The marker is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Damaged;

impl SyncedPoint {
    fn encode(self) -> Vec<u8> {
        seal(MAGIC, &[self.generation, self.sequence])
    }

    fn decode(bytes: &[u8]) -> Result<Self, Damaged> {
        let [generation, sequence] = unseal(MAGIC, bytes).ok_or(Damaged)?;
        Ok(Self {
            generation,
            sequence,
        })
    }
}

/// Reads the marker in `dir`. If there is no marker, returns generation 0 and sequence number 0.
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
    /// Opens or creates the marker in `dir` and writes `point`. The log must already be synced up
    /// to that point.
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

    /// Blocks until the marker is durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Writes the marker without syncing it. The log must already be synced up to `point`.
    pub fn write(&self, point: SyncedPoint) -> io::Result<()> {
        self.file.write_at(0, &point.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_round_trips_and_detects_every_flipped_bit() {
        let point = SyncedPoint {
            generation: 7,
            sequence: 1 << 40,
        };
        let bytes = point.encode();
        assert_eq!(SyncedPoint::decode(&bytes), Ok(point));
        for bit in 0..BYTES * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SyncedPoint::decode(&damaged), Err(Damaged), "{bit}");
        }
    }
}
