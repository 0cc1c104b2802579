//! Scans one write-ahead log: which batches it holds, and where it breaks off.
//!
//! The log's form is that of [`wal`](crate::wal). A batch is one record, cut into fragments where a
//! block ends. Its last change is its [`Mark`]; the empty batch with which RocksDB begins a log after
//! a recovery has none.
//!
//! Behind the place where the log breaks off the scan goes on: batches there do not count, but their
//! marks tell how far the log was synced. That tells damage to synced batches from a torn write.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::{MARK_BYTES, Mark};
use crate::rocks::BATCH_NUMBER_KEY;
use crate::wal::{BLOCK_BYTES, HEADER_BYTES, WalFault, checksum_holds, log_files};

/// Record types: whole, and first, middle and last fragment.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// Sequence and count in front of the changes of a batch.
const BATCH_HEADER_BYTES: usize = 12;
/// A put into the default column family.
const PUT: u8 = 1;
/// The change that is the mark: type, length of the key, key, length of the value, value.
const MARK_CHANGE_BYTES: usize = 1 + 1 + BATCH_NUMBER_KEY.len() + 1 + MARK_BYTES;

/// Result of the scan of one log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ScannedLog {
    pub file: PathBuf,
    /// Numbers of the first and the last batch; `None` without batches.
    pub batches: Option<(u64, u64)>,
    /// Offset in bytes at which it breaks off, and why.
    pub stop: Option<(u64, WalFault)>,
    /// Last batch that was synced when any of the batches was written, also of those behind `stop`.
    pub synced: u64,
}

/// Scans all write-ahead logs in an engine's folder, oldest first.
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

/// A batch of which some fragments were read.
struct Partial {
    offset: u64,
    bytes: usize,
    /// The last bytes, as many as the mark has.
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

    /// The batch's mark; `None` for an empty batch, an error for one that this program never
    /// writes.
    fn mark(&self) -> Result<Option<Mark>, WalFault> {
        if self.bytes == BATCH_HEADER_BYTES {
            return Ok(None);
        }
        let mut expected = vec![PUT, BATCH_NUMBER_KEY.len() as u8];
        expected.extend(BATCH_NUMBER_KEY);
        expected.push(MARK_BYTES as u8);
        match self.end.strip_prefix(&expected[..]) {
            Some(mark) if self.bytes >= BATCH_HEADER_BYTES + MARK_CHANGE_BYTES => {
                Mark::decode(mark).map(Some).ok_or(WalFault::Unnumbered)
            }
            _ => Err(WalFault::Unnumbered),
        }
    }
}

impl ScannedLog {
    fn stop_at(&mut self, offset: u64, fault: WalFault) {
        self.stop.get_or_insert((offset, fault));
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
                let is_whole = checksum_holds(header, payload);
                let begun = partial.take();
                if !is_whole || matches!(kind, MIDDLE | LAST) != begun.is_some() {
                    let place = begun.as_ref().map_or(offset, |batch| batch.offset);
                    self.stop_at(place, WalFault::Record);
                }
                let batch = match kind {
                    WHOLE | FIRST if is_whole => Some(Partial::begin(offset)),
                    MIDDLE | LAST if is_whole => begun,
                    // A record with a damaged payload still has its length; unwritten space has none.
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
            // A whole block may end in less than a header, of zeros.
            if at < filled && (filled < BLOCK_BYTES || filled - at >= HEADER_BYTES) {
                let place = start - (filled - at) as u64;
                let place = partial.take().map_or(place, |batch| batch.offset);
                self.stop_at(place, WalFault::Record);
            }
        }
        if let Some(batch) = partial {
            self.stop_at(batch.offset, WalFault::Record);
        }
        Ok(())
    }

    /// Counts a whole batch, unless the log breaks off before it.
    fn take(&mut self, batch: &Partial) {
        let mark = match batch.mark() {
            Ok(None) => return,
            Ok(Some(mark)) => mark,
            Err(fault) => return self.stop_at(batch.offset, fault),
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
            self.stop_at(batch.offset, WalFault::Gap { expected, found });
        }
    }
}
