//! Opening a corrupt log fails with an error that names the file and offset. Only corruption at the
//! very end of the log may be treated as a torn write.
//!
//! Each batch in these logs is synced before the next one is written, so each record proves that
//! all earlier ones were synced. The synced marker proves that the last record was synced. After a
//! power cut, the marker may be missing or stale. Even then, only the last record can be treated as
//! torn.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use strata_mutator::by_tier;

use super::generator::BatchGenerator;
use super::mem_dir::{MARKER, MemDir};
use super::{
    Content, FILE_BYTES, all, change, delete_entries, open, open_with, put_entry, refusal,
    try_open, write, write_synced,
};
use crate::raft_log::codec::{
    FILE_HEADER_BYTES, FileHeader, RECORD_HEADER_BYTES, RecordBuilder, RecordHeader,
};
use crate::raft_log::recovery::{LogError, RecoveryError};

/// Size of the used part of a file header.
const HEADER_BYTES: usize = 44;

/// A file that is in use.
struct FileInUse {
    number: u32,
    generation: u64,
    /// Offset and length of each record.
    records: Vec<(u64, usize)>,
}

/// Creates a log with several files. Returns its directory, and the log's contents after each
/// batch.
fn log(seed: u64) -> (MemDir, Vec<Content>) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut generator = BatchGenerator::new(false);
    let dir = MemDir::default();
    let log = open(&dir);
    let mut states = vec![Content::new()];
    while states.len() < 150 {
        let batch = generator.batch(&mut rng);
        let mut state = states.last().unwrap().clone();
        change(&mut state, &batch);
        write_synced(&log, &batch);
        if !batch.is_empty() {
            states.push(state);
        }
    }
    (dir.copy(), states)
}

/// Returns the files in use, in generation order.
fn live_files(dir: &MemDir) -> Vec<FileInUse> {
    let mut found = Vec::new();
    for number in dir.numbers() {
        let bytes = dir.bytes(number);
        if let Some(header) = FileHeader::decode(&bytes) {
            found.push((header, number, bytes));
        }
    }
    found.sort_by_key(|(header, ..)| header.generation);
    let oldest = found.last().unwrap().0.oldest_generation;
    found.retain(|(header, ..)| header.generation >= oldest);
    let files = found.iter().map(|(header, number, bytes)| FileInUse {
        number: *number,
        generation: header.generation,
        records: records(header.mark, bytes),
    });
    files.collect()
}

fn records(mark: u64, bytes: &[u8]) -> Vec<(u64, usize)> {
    let mut found = Vec::new();
    let mut at = FILE_HEADER_BYTES as usize;
    while let Some(header) = RecordHeader::decode(&bytes[at..]) {
        if header.mark != mark || !header.checksum_matches(&bytes[at..]) {
            break;
        }
        let length = RECORD_HEADER_BYTES + header.length;
        found.push((at as u64, length));
        at += length;
    }
    found
}

/// Checks that opening the log either fails or recovers one of `states`. Returns whether the log
/// was opened.
fn check_opened_or_refused(dir: &MemDir, states: &[Content]) -> bool {
    match try_open(dir, FILE_BYTES) {
        Ok(log) => {
            let found = all(&log);
            assert!(states.contains(&found), "{} keys", found.len());
            true
        }
        Err(RecoveryError::Damage(_)) => false,
        Err(RecoveryError::System(error)) => panic!("expected corruption, got {error}"),
    }
}

#[test]
fn any_flipped_bit_in_a_live_file_header_is_refused() {
    let (dir, _) = log(1);
    let files = live_files(&dir);
    assert!(files.len() > 2, "{} files", files.len());
    for file in files {
        for bit in 0..HEADER_BYTES * 8 {
            let damaged = dir.copy();
            damaged.flip_bit(file.number, bit);
            assert_eq!(refusal(&damaged), (file.number, LogError::Header));
        }
    }
}

#[test]
fn corrupt_record_is_refused_unless_it_could_be_a_torn_write() {
    for seed in 0..by_tier(1, 3) {
        let (dir, states) = log(seed);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let files = live_files(&dir);
        let last = *files.last().unwrap().records.last().unwrap();
        for file in &files {
            for (at, length) in &file.records {
                for position in 0..RECORD_HEADER_BYTES + 8 {
                    let is_of_header = position < RECORD_HEADER_BYTES;
                    let anywhere = rng.random_range(0..*length);
                    let byte = if is_of_header { position } else { anywhere };
                    let bit = (*at as usize + byte) * 8 + rng.random_range(0..8);
                    let damaged = dir.copy();
                    damaged.flip_bit(file.number, bit);
                    let expected = (file.number, LogError::Record(*at));
                    assert_eq!(refusal(&damaged), expected, "byte {byte}");
                    damaged.lose(MARKER);
                    let is_newest = file.generation == files.last().unwrap().generation;
                    if is_newest && *at == last.0 {
                        assert_eq!(all(&open(&damaged)), states[states.len() - 2]);
                    } else {
                        assert_eq!(refusal(&damaged), expected, "byte {byte}");
                    }
                }
            }
        }
    }
}

/// Recovery may drop corrupt records that were written after the last sync, because the synced
/// marker does not cover them.
#[test]
fn corrupt_unsynced_records_are_treated_as_torn() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, b"synced"));
    let kept = all(&log);
    write(&log, &put_entry(1, 2, b"written"));
    write(&log, &put_entry(1, 3, b"written"));
    let file = &live_files(&dir)[0];
    let (at, _) = file.records[1];
    let torn = dir.copy();
    torn.flip_bit(file.number, (at as usize + 40) * 8);
    assert_eq!(all(&open(&torn)), kept);
    // Reopening the intact log syncs the two unsynced records. From then on, the same corruption
    // makes opening fail.
    drop(log);
    assert_eq!(all(&open(&dir)).len(), 3);
    dir.flip_bit(file.number, (at as usize + 40) * 8);
    assert_eq!(refusal(&dir), (file.number, LogError::Record(at)));
}

#[test]
fn synced_marker_may_be_missing_but_not_corrupt() {
    let (dir, states) = log(9);
    let length = dir.bytes(MARKER).len();
    for bit in 0..length * 8 {
        let damaged = dir.copy();
        damaged.flip_bit(MARKER, bit);
        assert_eq!(refusal(&damaged), (MARKER, LogError::SyncedMarker));
    }
    let cut = dir.copy();
    cut.replace(MARKER, dir.bytes(MARKER)[..length - 1].to_vec());
    assert_eq!(refusal(&cut), (MARKER, LogError::SyncedMarker));
    cut.lose(MARKER);
    assert_eq!(all(&open(&cut)), states[states.len() - 1]);
    assert_eq!(
        cut.bytes(MARKER),
        dir.bytes(MARKER),
        "the marker is recreated"
    );
}

/// Truncates the log of a killed process, both in the middle of a record and at a record boundary.
#[test]
fn log_is_refused_if_truncation_removed_synced_records() {
    let dir = MemDir::default();
    let log = open_with(&dir, 1 << 20);
    for index in 0..20 {
        write_synced(&log, &put_entry(1, index, &[1; 100]));
    }
    drop(log);
    let file = &live_files(&dir)[0];
    let bytes = dir.bytes(file.number);
    for (position, (at, length)) in file.records.iter().enumerate() {
        for left in [*at as usize, *at as usize + length - 1] {
            let cut = dir.copy();
            cut.replace(file.number, bytes[..left].to_vec());
            assert_eq!(refusal(&cut), (file.number, LogError::Record(*at)));
            cut.lose(MARKER);
            assert_eq!(all(&open(&cut)).len(), position);
        }
    }
}

#[test]
fn corrupt_last_record_of_an_older_file_is_refused() {
    let dir = MemDir::default();
    write_synced(&open(&dir), &put_entry(1, 1, b"first"));
    write_synced(&open(&dir), &put_entry(1, 2, b"second"));
    let files = live_files(&dir);
    let (at, _) = files[0].records[0];
    dir.flip_bit(files[0].number, (at as usize + 40) * 8);
    assert_eq!(refusal(&dir), (files[0].number, LogError::Record(at)));
}

#[test]
fn missing_file_is_refused() {
    let (dir, states) = log(2);
    let files = live_files(&dir);
    for (position, lost) in files.iter().enumerate() {
        let damaged = dir.copy();
        damaged.lose(lost.number);
        match files.get(position + 1) {
            Some(next) => {
                let expected = (next.number, LogError::Missing(lost.generation));
                assert_eq!(refusal(&damaged), expected);
            }
            // The synced marker names the newest file, so recovery detects that the file is
            // missing. If the marker is lost too, the log may open in an earlier state.
            None => {
                assert_eq!(
                    refusal(&damaged),
                    (MARKER, LogError::NewestMissing(lost.generation))
                );
                damaged.lose(MARKER);
                check_opened_or_refused(&damaged, &states);
            }
        }
    }
}

#[test]
fn two_files_with_the_same_generation_are_refused() {
    let (dir, _) = log(3);
    for file in live_files(&dir) {
        let damaged = dir.copy();
        damaged.replace(900, damaged.bytes(file.number));
        assert_eq!(
            refusal(&damaged),
            (900, LogError::DuplicateGeneration(file.generation))
        );
    }
}

#[test]
fn file_with_a_zeroed_header_is_refused() {
    let (dir, _) = log(4);
    for file in live_files(&dir) {
        let damaged = dir.copy();
        let mut bytes = damaged.bytes(file.number);
        bytes[..FILE_HEADER_BYTES as usize].fill(0);
        damaged.replace(file.number, bytes);
        // A zeroed header is refused in every file. This includes the newest file, which no other
        // file's header refers to.
        assert_eq!(refusal(&damaged), (file.number, LogError::Header));
    }
}

#[test]
fn truncated_file_is_refused_unless_it_could_be_a_torn_write() {
    let (dir, states) = log(5);
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    let files = live_files(&dir);
    let newest = files.last().unwrap().number;
    for file in &files {
        let bytes = dir.bytes(file.number);
        let (at, length) = *file.records.last().unwrap();
        let end = at as usize + length;
        let anywhere = (0..200).map(|_| rng.random_range(0..end));
        for left in (0..HEADER_BYTES + 4).chain(anywhere).chain([end - 1]) {
            let damaged = dir.copy();
            damaged.replace(file.number, bytes[..left].to_vec());
            assert!(
                !check_opened_or_refused(&damaged, &states),
                "{left} bytes left"
            );
            damaged.lose(MARKER);
            let is_opened = check_opened_or_refused(&damaged, &states);
            assert!(!is_opened || file.number == newest, "{left} bytes left");
        }
        let whole = dir.copy();
        whole.replace(file.number, bytes[..end].to_vec());
        assert_eq!(all(&open(&whole)), states[states.len() - 1]);
    }
}

#[test]
fn unparsable_record_with_a_valid_checksum_is_refused() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, b"first"));
    write_synced(&log, &put_entry(1, 2, b"second"));
    drop(log);
    let file = &live_files(&dir)[0];
    let (at, length) = file.records[1];
    let mut bytes = dir.bytes(file.number);
    let record = &mut bytes[at as usize..at as usize + length];
    // Set an invalid change type.
    record[RECORD_HEADER_BYTES] = 77;
    let sum = crc32fast::hash(&record[4..]).to_le_bytes();
    record[..4].copy_from_slice(&sum);
    dir.replace(file.number, bytes);
    assert_eq!(refusal(&dir), (file.number, LogError::Unparsable(at)));
}

/// In a recycled file, the current records are followed by stale records from the file's previous
/// use.
#[test]
fn recovery_stops_at_a_stale_record_in_a_recycled_file() {
    let dir = MemDir::default();
    let log = open(&dir);
    write(&log, &put_entry(1, 1, b"first"));
    let kept = all(&log);
    write(&log, &put_entry(1, 2, b"second"));
    drop(log);
    let file = &live_files(&dir)[0];
    let (at, length) = file.records[1];
    let mut bytes = dir.bytes(file.number);
    let record = &mut bytes[at as usize..at as usize + length];
    // Change only the record's generation mark, and fix up the checksum.
    record[8] ^= 1;
    let sum = crc32fast::hash(&record[4..]).to_le_bytes();
    record[..4].copy_from_slice(&sum);
    dir.replace(file.number, bytes);
    assert_eq!(all(&open(&dir)), kept);
}

#[test]
fn randomly_corrupted_log_never_recovers_wrong_data() {
    let mut taken = 0;
    let (dir, states) = log(6);
    dir.lose(MARKER);
    for seed in 0..600 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let damaged = dir.copy();
        let numbers = damaged.numbers();
        let number = numbers[rng.random_range(0..numbers.len())];
        let mut bytes = damaged.bytes(number);
        let from = rng.random_range(0..bytes.len());
        let until = rng.random_range(from..bytes.len()).min(from + 3_000);
        match rng.random_range(0..3) {
            0 => bytes[from..until].fill(0),
            1 => rng.fill(&mut bytes[from..until]),
            _ => bytes.copy_within(from..until, (from / 2).max(100)),
        }
        damaged.replace(number, bytes);
        taken += usize::from(check_opened_or_refused(&damaged, &states));
    }
    assert!((50..500).contains(&taken), "{taken}");
}

#[test]
fn file_without_a_valid_header_is_refused() {
    let (dir, _) = log(7);
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    for length in [1, 43, 44, 45, 100, 4095, 4096, 4097, 20_000] {
        let mut noise = vec![0; length];
        rng.fill(&mut noise[..]);
        noise[0] |= 1;
        let damaged = dir.copy();
        damaged.replace(800, noise);
        assert_eq!(refusal(&damaged), (800, LogError::Header));
        // A new file gets its final name only after its header is written. A file of only zeros is
        // therefore corrupt, and cannot be the result of a crash.
        let blank = dir.copy();
        blank.replace(800, vec![0; length]);
        assert_eq!(refusal(&blank), (800, LogError::Header));
    }
}

/// Returns a value that imitates log records as closely as a client could. The fake records are
/// valid except for the random generation mark, which a client cannot know.
fn fake_records(generation: u64) -> Vec<u8> {
    let batch = put_entry(9, 9, b"planted");
    let mut bytes = Vec::new();
    for mark in [generation, 0, 1, u64::MAX] {
        let mut record = RecordBuilder::with_capacity(100);
        record.changes(&batch);
        bytes.extend(record.finish(mark, 1 << 40, 1 << 40));
    }
    bytes
}

/// Old user values remain on disk in recycled files, and in the bytes that follow a torn record. If
/// recovery mistook those values for records, it would refuse the log or recover data that was
/// never written.
#[test]
fn recovery_never_mistakes_user_values_for_log_records() {
    let mut rng = ChaCha8Rng::seed_from_u64(8);
    let mut dir = MemDir::default();
    for start in 0..60 {
        let log = open(&dir);
        assert_eq!(super::get(&log, &crate::keys::raft_log(9, 9)), Ok(None));
        for index in 0..if start % 3 == 0 { 20 } else { 1 } {
            write_synced(&log, &put_entry(1, index, &fake_records(start + 1)));
            write(&log, &delete_entries(1, 0, index));
        }
        drop(log);
        if start % 2 == 0 {
            dir = dir.crash(&mut rng);
        }
    }
}

/// A corrupt value on disk is detected when it is read, even without reopening the log.
#[test]
fn reading_a_corrupt_value_is_an_error() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, &[5; 2_000]));
    let other = dir.copy();
    let file = &live_files(&dir)[0];
    other.flip_bit(file.number, (file.records[0].0 as usize + 1_000) * 8);
    let at = file.records[0].0;
    assert_eq!(refusal(&other), (file.number, LogError::Record(at)));
    dir.damage_in_use(file.number, file.records[0].0 as usize + 1_000);
    let found = super::get(&log, &crate::keys::raft_log(1, 1));
    assert!(
        matches!(found, Err(crate::engine::EngineError::Corruption { .. })),
        "{found:?}"
    );
}
