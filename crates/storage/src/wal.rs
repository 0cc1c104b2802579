//! Checks RocksDB's write-ahead logs before RocksDB opens them (rule `damage-stops-the-node`).
//!
//! RocksDB reads a log record by record, and its recovery mode determines how it handles
//! corruption. One kind of corruption is not handled: a record type that is meant for recycled
//! logs. With WAL recycling off, RocksDB loops forever on such a record, and a single flipped bit
//! can produce one. This module therefore scans the records first.
//!
//! A log is a sequence of 32 KiB blocks. Each record has a seven-byte header: the masked CRC-32C of
//! the type and payload, the length, and the type. Records never cross blocks, so a payload that
//! does not fit is split into first, middle and last fragments. If fewer than seven bytes remain in
//! a block, they are padding. An all-zero header means that the rest of the block was never
//! written.
//!
//! A log with an unexpected record type is refused. Other corruption is left to RocksDB, which
//! drops everything after it (point-in-time recovery); those writes are replayed from the Raft log.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub(crate) const BLOCK_BYTES: usize = 32 * 1024;
pub(crate) const HEADER_BYTES: usize = 7;
/// The highest record type that RocksDB writes with our settings. Types 1 to 4 are a whole record
/// and the first, middle and last fragments of a split record.
const TYPE_MAX: u8 = 4;

static CRC32C: crc::Crc<u32, crc::Table<16>> =
    crc::Crc::<u32, crc::Table<16>>::new(&crc::CRC_32_ISCSI);

/// The reason why a write-ahead log record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The record has a type that StrataKV never writes.
    #[error("record of unexpected type {0}")]
    ForeignType(u8),
    /// A record fails its checksum, is truncated, or was never written.
    #[error("damaged or missing record")]
    Record,
    /// A record passes its checksum, but lacks the batch number that the Raft engine writes.
    #[error("record without a batch number")]
    Unnumbered,
    /// Batches are missing before a record.
    #[error("found batch {found}, expected {expected}")]
    Gap {
        /// The expected batch number.
        expected: u64,
        /// The actual batch number.
        found: u64,
    },
}

/// Corruption in a write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {cause} at offset {offset}", file.display())]
pub struct WalDamage {
    /// Path of the log file.
    pub file: PathBuf,
    /// Byte offset of the corrupt record.
    pub offset: u64,
    /// The reason why the record is invalid.
    pub cause: WalError,
}

/// Scans all write-ahead logs in an engine's directory, oldest first. A missing directory is
/// treated as empty.
///
/// # Errors
/// The outer error means that a file cannot be read, and the inner one reports corruption.
pub fn check_dir(dir: &Path) -> io::Result<Result<(), WalDamage>> {
    for file in log_files(dir)? {
        let opened = File::open(&file)?;
        if let Err((offset, cause)) = check_log(&opened, opened.metadata()?.len())? {
            return Ok(Err(WalDamage {
                file,
                offset,
                cause,
            }));
        }
    }
    Ok(Ok(()))
}

/// Lists a directory's write-ahead logs, oldest first. Their names are numbers followed by `.log`.
pub(crate) fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut numbered = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let is_log = path.extension().is_some_and(|extension| extension == "log");
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse().ok());
        if let (true, Some(number)) = (is_log, number) {
            let number: u64 = number;
            numbered.push((number, path));
        }
    }
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

type CheckResult = Result<(), (u64, WalError)>;

fn check_log(mut file: impl Read, length: u64) -> io::Result<CheckResult> {
    let mut block = vec![0; BLOCK_BYTES];
    let mut start = 0;
    while start < length {
        let filled = (length - start).min(BLOCK_BYTES as u64) as usize;
        let block = &mut block[..filled];
        file.read_exact(block)?;
        if let Err((at, cause)) = check_block(block) {
            return Ok(Err((start + at as u64, cause)));
        }
        start += filled as u64;
    }
    Ok(Ok(()))
}

/// Scans the records of one block. An error includes the offset within the block.
fn check_block(block: &[u8]) -> Result<(), (usize, WalError)> {
    let mut at = 0;
    while block.len() - at >= HEADER_BYTES {
        let header = &block[at..at + HEADER_BYTES];
        let length = payload_length(header);
        let kind = header[6];
        if header.iter().all(|byte| *byte == 0) {
            // An all-zero header ends the block. RocksDB skips the rest of it as well.
            return Ok(());
        }
        // Check the type before the checksum, because RocksDB also acts on the type before it
        // verifies the checksum.
        if kind > TYPE_MAX {
            return Err((at, WalError::ForeignType(kind)));
        }
        let payload = at + HEADER_BYTES;
        match block.get(payload..payload + length) {
            Some(bytes) if checksum_matches(header, bytes) => at = payload + length,
            // RocksDB drops the rest of a block after a corrupt record, so continue with the next
            // block.
            _ => return Ok(()),
        }
    }
    Ok(())
}

/// Returns the number of bytes before a log's first corrupt record. `log` may also be a RocksDB
/// manifest, which has the same format.
pub(crate) fn intact_bytes(log: &[u8]) -> usize {
    for (start, block) in (0..).step_by(BLOCK_BYTES).zip(log.chunks(BLOCK_BYTES)) {
        let mut at = 0;
        while let Some((header, rest)) = block[at..].split_at_checked(HEADER_BYTES) {
            let length = payload_length(header);
            match rest.get(..length) {
                Some(payload) if checksum_matches(header, payload) => at += HEADER_BYTES + length,
                _ => return start + at,
            }
        }
    }
    log.len()
}

/// Returns the offset of the first corrupt record in a log that may still be growing. If a record
/// extends beyond the log's last nonzero byte, it may still be being appended. Such a record counts
/// as corrupt only if its length field is damaged, meaning that the checksum matches after one bit
/// of the length is flipped.
pub(crate) fn first_corrupt_record(log: &[u8]) -> Option<usize> {
    let last = log.iter().rposition(|byte| *byte != 0)?;
    let at = intact_bytes(log);
    let (header, rest) = log[at..].split_at_checked(HEADER_BYTES)?;
    let length = payload_length(header);
    let mut other_payloads = (0..u16::BITS).filter_map(|bit| rest.get(..length ^ (1 << bit)));
    let is_complete = at + HEADER_BYTES + length <= last + 1;
    (is_complete || other_payloads.any(|payload| checksum_matches(header, payload))).then_some(at)
}

pub(crate) fn checksum_matches(header: &[u8], payload: &[u8]) -> bool {
    header[..4] == checksum(header[6], payload)
}

/// Encodes a short payload as the first record of a log.
pub(crate) fn whole_record(payload: &[u8]) -> Vec<u8> {
    const WHOLE: u8 = 1;
    assert!(HEADER_BYTES + payload.len() <= BLOCK_BYTES);
    let length = (payload.len() as u16).to_le_bytes();
    [&checksum(WHOLE, payload)[..], &length, &[WHOLE], payload].concat()
}

/// Returns the length of the payload that follows a record's header.
fn payload_length(header: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([header[4], header[5]]))
}

fn checksum(kind: u8, payload: &[u8]) -> [u8; 4] {
    masked_checksum(&[&[kind], payload])
}

/// Returns the checksum of the concatenated `parts`, as RocksDB stores it.
pub(crate) fn masked_checksum(parts: &[&[u8]]) -> [u8; 4] {
    /// RocksDB masks each stored checksum with this constant, because a record's payload may itself
    /// contain checksums.
    const MASK_DELTA: u32 = 0xa282_ead8;
    let mut digest = CRC32C.digest();
    parts.iter().for_each(|part| digest.update(part));
    let masked = digest.finalize().rotate_right(15).wrapping_add(MASK_DELTA);
    masked.to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
        let mut digest = CRC32C.digest();
        digest.update(&[kind]);
        digest.update(payload);
        let masked = digest.finalize().rotate_right(15).wrapping_add(0xa282_ead8);
        let mut out = masked.to_le_bytes().to_vec();
        out.extend((payload.len() as u16).to_le_bytes());
        out.push(kind);
        out.extend(payload);
        out
    }

    /// Returns two full blocks of records and a partial third one.
    fn log() -> Vec<u8> {
        let mut out = Vec::new();
        for kind in [2, 3] {
            out.extend(record(1, &[kind; 100]));
            let rest = BLOCK_BYTES - out.len() % BLOCK_BYTES - HEADER_BYTES;
            out.extend(record(kind, &vec![7; rest]));
        }
        out.extend(record(4, b"end"));
        out.extend(record(1, b"last"));
        out
    }

    fn check(log: Vec<u8>) -> CheckResult {
        check_log(&log[..], log.len() as u64).unwrap()
    }

    #[test]
    fn scan_accepts_intact_torn_and_preallocated_logs() {
        assert_eq!(check(Vec::new()), Ok(()));
        assert_eq!(check(log()), Ok(()));
        let mut torn = log();
        torn.truncate(torn.len() - 2);
        assert_eq!(check(torn), Ok(()));
        let mut preallocated = log();
        preallocated.resize(preallocated.len() + 100_000, 0);
        assert_eq!(check(preallocated), Ok(()));
    }

    #[test]
    fn intact_prefix_ends_at_the_first_corrupt_record() {
        assert_eq!(intact_bytes(&log()), log().len());
        for (flipped, intact) in [(0, 0), (111, 107), (BLOCK_BYTES + 200, BLOCK_BYTES + 107)] {
            let mut damaged = log();
            damaged[flipped] ^= 1;
            assert_eq!(intact_bytes(&damaged), intact);
        }
    }

    #[test]
    fn incomplete_last_record_is_not_corrupt() {
        let mut log = log();
        for cut in log.len() - 25..=log.len() {
            assert_eq!(first_corrupt_record(&log[..cut]), None);
            let preallocated = [&log[..cut], &[0; 100][..]].concat();
            assert_eq!(first_corrupt_record(&preallocated), None);
        }
        log[120] ^= 1;
        assert_eq!(first_corrupt_record(&log), Some(107));
    }

    #[test]
    fn record_with_a_flipped_bit_in_its_length_is_corrupt() {
        for bit in 0..16 {
            let mut log = [whole_record(b"first"), whole_record(b"second")].concat();
            log[4 + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(first_corrupt_record(&log), Some(0), "bit {bit}");
        }
    }

    #[test]
    fn scan_refuses_unexpected_record_types_in_any_block() {
        let length = log().len();
        for (at, offset) in [(6, 0), (length - 4 - 1, length - 4 - HEADER_BYTES)] {
            let mut damaged = log();
            assert_eq!(damaged[at], 1);
            damaged[at] |= 4;
            let expected = Err((offset as u64, WalError::ForeignType(5)));
            assert_eq!(check(damaged), expected);
        }
    }

    /// RocksDB treats an all-zero header as the end of the block, whatever follows it.
    #[test]
    fn scan_continues_after_a_zeroed_range() {
        let mut damaged = log();
        damaged[107..BLOCK_BYTES].fill(0);
        assert_eq!(check(damaged.clone()), Ok(()));
        damaged[BLOCK_BYTES + 6] |= 8;
        let foreign = Err((BLOCK_BYTES as u64, WalError::ForeignType(9)));
        assert_eq!(check(damaged), foreign);
    }

    #[test]
    fn scan_continues_after_a_damaged_block() {
        let mut damaged = log();
        damaged[20] ^= 1;
        assert_eq!(check(damaged.clone()), Ok(()));
        damaged[BLOCK_BYTES + 6] |= 8;
        let foreign = Err((BLOCK_BYTES as u64, WalError::ForeignType(9)));
        assert_eq!(check(damaged), foreign);
    }

    proptest! {
        #![proptest_config(crate::proptest_config::seeded(256))]

        /// A flipped bit is reported only if it produces an invalid record type. The error then
        /// gives the offset of that record.
        #[test]
        fn flipped_bit_is_refused_only_if_it_creates_an_invalid_type(bit in 0..2 * BLOCK_BYTES * 8) {
            let mut damaged = log();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let starts = [0, 107, BLOCK_BYTES, BLOCK_BYTES + 107];
            let start = *starts.iter().rfind(|start| **start <= bit / 8).unwrap();
            let is_foreign = bit / 8 == start + 6 && damaged[bit / 8] > TYPE_MAX;
            let kind = damaged[start + 6];
            let expected = match is_foreign {
                true => Err((start as u64, WalError::ForeignType(kind))),
                false => Ok(()),
            };
            prop_assert_eq!(check(damaged), expected);
        }

        #[test]
        fn scan_never_panics(bytes: Vec<u8>, cut in 0..70_000usize) {
            let mut noise = log();
            noise.truncate(cut);
            noise.extend(bytes);
            let _ = check(noise);
        }
    }
}
