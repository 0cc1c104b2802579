//! Scans a WAL file to find which batches it contains and where its valid part ends.
//!
//! The format is described in [`wal`](crate::wal). A batch is one record, which is split into
//! fragments at block boundaries. The last change in each batch is the batch's [`Mark`]. The empty
//! batch that RocksDB writes at the start of a WAL after recovery has no mark.
//!
//! The scan continues after the first corruption. The batches after it are not recovered, but their
//! marks show how far the WAL was synced. This reveals whether the corruption is in synced batches,
//! or is only a torn write.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::{MARK_BYTES, Mark};
use crate::rocks::BATCH_NUMBER_KEY;
use crate::wal::{BLOCK_BYTES, HEADER_BYTES, WalError, checksum_matches, log_files};

/// Record types: a whole record, or its first, middle or last fragment.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// Size of the sequence number and count that precede a batch's changes.
const BATCH_HEADER_BYTES: usize = 12;
/// Type tag of a put into the default column family.
const PUT: u8 = 1;
/// Encoded size of the change that holds the mark: type, key length, key, value length, value.
const MARK_CHANGE_BYTES: usize = 1 + 1 + BATCH_NUMBER_KEY.len() + 1 + MARK_BYTES;

/// The result of scanning one WAL file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ScannedLog {
    pub file: PathBuf,
    /// Numbers of the first and last batch, or `None` if there are no batches.
    pub batches: Option<(u64, u64)>,
    /// The byte offset at which the valid part of the file ends, and why it ends there.
    pub stop: Option<(u64, WalError)>,
    /// The highest synced batch number recorded in any batch's mark. Batches after the offset in
    /// `stop` count too.
    pub synced: u64,
}

/// Scans all WAL files in an engine's directory, oldest first.
pub(super) fn scan_logs(dir: &Path) -> io::Result<Vec<ScannedLog>> {
    log_files(dir)?
        .into_iter()
        .map(|file| {
            let opened = File::open(&file)?;
            let length = opened.metadata()?.len();
            let mut log = ScannedLog {
                file,
                batches: None,
                stop: None,
                synced: 0,
            };
            log.read(opened, length)?;
            Ok(log)
        })
        .collect()
}

/// A batch whose fragments are still being read.
struct Partial {
    offset: u64,
    bytes: usize,
    /// The most recently read bytes of the batch. Enough are kept to hold the batch's final mark.
    end: Vec<u8>,
}

impl Partial {
    fn begin(offset: u64) -> Self {
        Self {
            offset,
            bytes: 0,
            end: Vec::with_capacity(2 * MARK_CHANGE_BYTES),
        }
    }

    fn extend(&mut self, payload: &[u8]) {
        self.bytes += payload.len();
        let kept = payload.len().min(MARK_CHANGE_BYTES);
        self.end.extend_from_slice(&payload[payload.len() - kept..]);
        let surplus = self.end.len().saturating_sub(MARK_CHANGE_BYTES);
        self.end.drain(..surplus);
    }

    /// Returns the batch's mark, `None` for an empty batch, or an error if the mark is missing or
    /// invalid.
    fn mark(&self) -> Result<Option<Mark>, WalError> {
        if self.bytes == BATCH_HEADER_BYTES {
            return Ok(None);
        }
        let mut expected = vec![PUT, BATCH_NUMBER_KEY.len() as u8];
        expected.extend(BATCH_NUMBER_KEY);
        expected.push(MARK_BYTES as u8);
        match self.end.strip_prefix(&expected[..]) {
            Some(mark) if self.bytes >= BATCH_HEADER_BYTES + MARK_CHANGE_BYTES => {
                Mark::decode(mark).map(Some).ok_or(WalError::Unnumbered)
            }
            _ => Err(WalError::Unnumbered),
        }
    }
}

impl ScannedLog {
    fn stop_at(&mut self, offset: u64, cause: WalError) {
        self.stop.get_or_insert((offset, cause));
    }

    fn read(&mut self, mut file: impl Read, length: u64) -> io::Result<()> {
        let mut partial: Option<Partial> = None;
        let mut block = vec![0; BLOCK_BYTES];
        let mut start = 0;
        while start < length {
            let filled = (length - start).min(BLOCK_BYTES as u64) as usize;
            let block = &mut block[..filled];
            file.read_exact(block)?;
            let mut at = 0;
            while filled - at >= HEADER_BYTES {
                let offset = start + at as u64;
                let header = &block[at..at + HEADER_BYTES];
                let kind = header[6];
                let payload = at + HEADER_BYTES;
                let end = payload + usize::from(u16::from_le_bytes([header[4], header[5]]));
                let Some(payload) = block.get(payload..end) else {
                    break;
                };
                let is_intact = checksum_matches(header, payload);
                let begun = partial.take();
                if !is_intact || matches!(kind, MIDDLE | LAST) != begun.is_some() {
                    let stop_offset = begun.as_ref().map_or(offset, |batch| batch.offset);
                    self.stop_at(stop_offset, WalError::Record);
                }
                let batch = match kind {
                    WHOLE | FIRST if is_intact => Some(Partial::begin(offset)),
                    MIDDLE | LAST if is_intact => begun,
                    // Skip a record with a corrupt payload, using the length in its header. If the
                    // record type is unknown, as it is in unwritten space, stop scanning this
                    // block.
                    WHOLE..=LAST => None,
                    _ => break,
                };
                if let Some(mut batch) = batch {
                    batch.extend(payload);
                    match kind {
                        FIRST | MIDDLE => partial = Some(batch),
                        _ => self.take(&batch),
                    }
                }
                at = end;
            }
            start += filled as u64;
            // A full block may end with zero padding that is shorter than a header.
            if at < filled && (filled < BLOCK_BYTES || filled - at >= HEADER_BYTES) {
                let stop_offset = start - (filled - at) as u64;
                let stop_offset = partial.take().map_or(stop_offset, |batch| batch.offset);
                self.stop_at(stop_offset, WalError::Record);
            }
        }
        if let Some(batch) = partial {
            self.stop_at(batch.offset, WalError::Record);
        }
        Ok(())
    }

    /// Records a complete batch. If the batch comes after a corruption, only the `synced` field is
    /// updated.
    fn take(&mut self, batch: &Partial) {
        let mark = match batch.mark() {
            Ok(None) => return,
            Ok(Some(mark)) => mark,
            Err(cause) => return self.stop_at(batch.offset, cause),
        };
        self.synced = self.synced.max(mark.synced);
        if self.stop.is_some() {
            return;
        }
        let (first, last) = self.batches.unwrap_or((mark.number, mark.number - 1));
        if mark.number == last + 1 {
            self.batches = Some((first, mark.number));
        } else {
            let (expected, found) = (last + 1, mark.number);
            self.stop_at(batch.offset, WalError::Gap { expected, found });
        }
    }
}
