//! Tests that the log's disk usage stays bounded under any workload.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use strata_mutator::by_tier;

use super::mem_dir::MemDir;
use super::{
    Content, all, all_around, change, delete_entries, get, open_with, put_entry, put_record, write,
    write_synced,
};
use crate::engine::{Cf, Direction, Durability};
use crate::keys;
use crate::raft_log::log::Log;
use crate::raft_log::state::SPARE_MAX;

const FILE_BYTES: u64 = 128 << 10;
/// Bytes counted for each value in addition to its length.
const VALUE_OVERHEAD_BYTES: u64 = 48;
/// Number of extra files that `bound` allows for: the newest file, the oldest file while it is
/// being scanned, and one file for the values that are copied out of the oldest file.
const EXTRA_FILES: u64 = 3;

/// Returns the maximum size of the files in use while the log holds `content`.
fn bound(content: &Content, file_bytes: u64) -> u64 {
    let values = content.values();
    let live: u64 = values
        .map(|value| value.len() as u64 + VALUE_OVERHEAD_BYTES)
        .sum();
    // Garbage collection may have to scan all live values before it frees anything. It scans three
    // bytes for each new byte written, so the log can grow by `live / 3` in the meantime.
    (2 * (live + file_bytes)).max(4 * file_bytes) + live / 3 + EXTRA_FILES * file_bytes
}

/// Returns batches for idle regions, which write once and never again. One of these regions has a
/// long log.
fn idle_regions() -> Vec<crate::batch::WriteBatch> {
    let mut batches = vec![put_record(keys::store_ident(), b"the store")];
    batches.extend((100..120).map(|region| put_record(keys::raft_state(region), b"idle")));
    batches.extend((0..300).map(|index| put_entry(200, index, &[3; 500])));
    batches
}

/// Writes entries of `length` bytes to a region, keeping only the last `kept` entries. Checks that
/// disk usage stays within `bound`.
fn write_within_bound(
    log: &Log<MemDir>,
    content: &mut Content,
    (first, count): (u64, u64),
    (length, kept): (usize, u64),
) {
    for index in first..first + count {
        let mut batch = put_entry(1, index, &vec![index as u8; length]);
        batch.append(put_record(keys::raft_state(1), &index.to_le_bytes()));
        batch.append(delete_entries(1, 0, index.saturating_sub(kept)));
        write(log, &batch);
        change(content, &batch);
        let (used, bound) = (log.used_bytes(), bound(content, FILE_BYTES));
        assert!(used <= bound, "{length} bytes, {index}: {used} of {bound}");
    }
}

#[test]
fn disk_usage_stays_bounded_under_continuous_writes() {
    for length in [40, 1_000, 30_000, 60_000, 120_000] {
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        let mut content = Content::new();
        for batch in idle_regions() {
            write(&log, &batch);
            change(&mut content, &batch);
        }
        let count = (4_000_000 / length as u64).min(20_000);
        write_within_bound(&log, &mut content, (0, count), (length, 5));
        assert_eq!(all(&log), content);
        let files = dir.numbers().len() as u64;
        let live = log.used_bytes().div_ceil(FILE_BYTES);
        let max = live + SPARE_MAX as u64 + 2;
        assert!(files <= max, "{files} files, {live} in use");
        let log = open_with(&dir, FILE_BYTES);
        assert_eq!(all(&log), content);
    }
}

/// The oldest file holds many small records, some of which are live. Garbage collection must scan
/// that file fast enough to keep up with the large batches that are written later.
#[test]
fn disk_usage_stays_bounded_with_large_batches() {
    let file_bytes = 1 << 20;
    for length in [100_000, 900_000] {
        let dir = MemDir::default();
        let log = open_with(&dir, file_bytes);
        let mut content = Content::new();
        for index in 0..40_000 {
            let batch = match index % 50 {
                0 => put_record(keys::raft_state(1_000 + index), b"idle"),
                _ => put_record(keys::raft_state(1), &[1; 60]),
            };
            write(&log, &batch);
            change(&mut content, &batch);
        }
        let mut max = 0;
        for index in 0..100 {
            let mut batch = put_entry(1, index, &vec![1; length]);
            batch.append(delete_entries(1, 0, index));
            write(&log, &batch);
            change(&mut content, &batch);
            max = max.max(log.used_bytes());
        }
        let bound = bound(&content, file_bytes);
        assert!(max <= bound, "{length}: {max} of {bound} bytes");
        assert_eq!(all(&log), content);
    }
}

#[test]
fn gc_has_bounded_read_and_write_amplification() {
    let dir = MemDir::default();
    let log = open_with(&dir, 4 << 20);
    let mut content = Content::new();
    for batch in idle_regions() {
        write(&log, &batch);
        change(&mut content, &batch);
    }
    let (mut rng, mut given) = (ChaCha8Rng::seed_from_u64(1), 0);
    for index in 0..100_000 {
        let length = rng.random_range(100..1_500);
        let mut batch = put_entry(1, index, &vec![1; length]);
        batch.append(delete_entries(1, 0, index.saturating_sub(3)));
        if index.is_multiple_of(200) {
            // These records are never overwritten, so every file has live values and must be
            // scanned.
            batch.append(put_record(keys::raft_state(1_000 + index), b"idle"));
        }
        given += batch.approximate_bytes() as u64;
        write(&log, &batch);
    }
    let counts = dir.counts();
    assert!(counts.bytes < 2 * given, "{given} bytes given: {counts:?}");
    let max = 4 * counts.bytes;
    assert!(counts.bytes_read <= max, "{max} at most: {counts:?}");
    assert!(counts.bytes_read > 0, "nothing was scanned: {counts:?}");
}

#[test]
fn record_of_an_idle_region_survives_repeated_gc() {
    let dir = MemDir::default();
    let mut content = Content::new();
    let idle = put_record(keys::raft_state(77), b"voted for 3 in term 9");
    let log = open_with(&dir, FILE_BYTES);
    write(&log, &idle);
    change(&mut content, &idle);
    drop(log);
    for round in 0..6 {
        let log = open_with(&dir, FILE_BYTES);
        write_within_bound(&log, &mut content, (1_000 * round, 1_000), (900, 10));
        let found = get(&log, &keys::raft_state(77)).unwrap();
        assert_eq!(found.as_deref(), Some(&b"voted for 3 in term 9"[..]));
    }
    let counts = dir.counts();
    assert!(
        counts.generations > 40,
        "few rounds of collection: {counts:?}"
    );
}

/// The first write after each startup begins a new file. A node that restarts often and writes
/// little must not accumulate these files.
#[test]
fn frequent_restarts_do_not_accumulate_files() {
    for file_bytes in [16 << 10, FILE_BYTES, 8 << 20] {
        let dir = MemDir::default();
        let mut content = Content::new();
        let mut max = 0;
        for start in 0..300 {
            let log = open_with(&dir, file_bytes);
            assert_eq!(all(&log), content, "start {start}");
            let batch = match start % 10 {
                0 => put_record(keys::raft_state(1_000 + start), b"voted once"),
                _ => put_record(keys::raft_state(1), &start.to_le_bytes()),
            };
            write(&log, &batch);
            change(&mut content, &batch);
            max = max.max(dir.numbers().len());
        }
        assert!(max <= 12, "{max} files of {file_bytes} bytes");
    }
}

#[test]
fn number_of_spare_files_is_bounded() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    for index in 0..100 {
        write(&log, &put_entry(1, index, &[1; 50_000]));
    }
    let before = dir.numbers().len();
    assert!(before >= 50, "{before} files");
    write(&log, &delete_entries(1, 0, 100));
    // These writes rotate the log to new files. Each rotation removes a few spare files.
    for index in 100..140 {
        write(&log, &put_entry(1, index, &[1; 50_000]));
        write(&log, &delete_entries(1, 0, index));
    }
    let after = dir.numbers().len();
    assert!(after <= SPARE_MAX + 4, "{after} files of {before}");
}

fn reclaim_all(log: &Log<MemDir>) {
    while log.reclaim().unwrap() {}
}

/// Each entry is just under half the size of a file, and only one entry fits in each file. The
/// files therefore always take more than twice the size of the live data. Reclaiming cannot get
/// below that ratio, but must still terminate.
#[test]
fn reclaim_terminates_when_no_space_can_be_freed() {
    let dir = MemDir::default();
    let log = open_with(&dir, 64 << 10);
    let mut content = Content::new();
    for index in 0..60 {
        let batch = put_entry(1, index, &[1; 31_000]);
        write(&log, &batch);
        change(&mut content, &batch);
    }
    for index in [3, 5] {
        let batch = delete_entries(1, index, index + 1);
        write(&log, &batch);
        change(&mut content, &batch);
    }
    let rounds = (0..1_000).take_while(|_| log.reclaim().unwrap()).count();
    assert!(rounds < 1_000, "reclaiming never ends");
    assert_eq!(all(&log), content);
}

/// Creating a file on a full disk would fail and stop the node, so reclaiming must wait for space.
#[test]
fn reclaim_creates_no_file_on_a_full_disk() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    write(&log, &put_record(keys::raft_state(77), b"idle"));
    for index in 0..50 {
        write(&log, &put_entry(1, index, &[1; 120_000]));
    }
    write(&log, &delete_entries(1, 0, 50));
    let before = (dir.counts().generations, dir.numbers());
    dir.set_free_bytes(FILE_BYTES);
    reclaim_all(&log);
    let after = (dir.counts().generations, dir.numbers());
    assert_eq!(
        after, before,
        "there is no space for the oldest file's live values"
    );
    dir.set_free_bytes(100 * FILE_BYTES);
    reclaim_all(&log);
    assert!(dir.numbers().len() <= SPARE_MAX + 5);
}

/// Files without live values can be removed even if the disk has no free space.
#[test]
fn reclaim_removes_obsolete_files_on_a_full_disk() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    for index in 0..50 {
        write(&log, &put_entry(1, index, &[1; 100_000]));
    }
    write(&log, &delete_entries(1, 0, 50));
    dir.set_free_bytes(FILE_BYTES);
    let before = dir.counts();
    reclaim_all(&log);
    assert_eq!(dir.counts().created, before.created);
    let files = dir.numbers().len();
    assert!(files <= SPARE_MAX + 5, "{files} files");
}

/// Runs `reclaim` concurrently with scans, writes and deletions, while a paused scan still refers to
/// the deleted entries.
#[test]
fn reclaim_does_not_recycle_files_that_readers_use() {
    const SEEN: u64 = 200;
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    let value = |index: u64| vec![index as u8; 5_000];
    for index in 0..SEEN {
        write(&log, &put_entry(1, index, &value(index)));
    }
    let expected = all(&log);
    let check = |key: &[u8], found: &[u8]| {
        if let Some((_, index)) = keys::parse_raft_log(key) {
            assert!(found == value(index), "entry {index}");
        }
        ControlFlow::Continue(())
    };
    let is_over = AtomicBool::new(false);
    let mut before = 0;
    let found = all_around(&log, || {
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for index in SEEN..2_000 {
                    let mut batch = put_entry(1, index, &value(index));
                    if index % 64 == 63 {
                        batch.append(delete_entries(1, 0, index - 8));
                    }
                    log.write(&batch, Durability::Unsynced).unwrap();
                }
            });
            let reclaimer = scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    reclaim_all(&log);
                }
            });
            while !writer.is_finished() {
                log.scan(Cf::RaftLog, (b"", None), Direction::Forward, &mut { check })
                    .unwrap();
            }
            is_over.store(true, Ordering::Relaxed);
            reclaimer.join().unwrap();
        });
        reclaim_all(&log);
        before = dir.counts().bytes_read;
    });
    assert!(found == expected && found.len() as u64 == SEEN);
    // The scan has read at most 16 KiB before its pause.
    assert!(dir.counts().bytes_read >= before + (SEEN - 4) * 5_000);
    assert!(log.used_bytes() <= 16 * FILE_BYTES);
    assert_eq!(all(&open_with(&dir, FILE_BYTES)), all(&log));
}

/// The space of deleted entries is freed without further writes. Live values survive, even if the
/// node stops at any point during reclaiming.
#[test]
fn live_values_survive_a_crash_at_any_point_during_reclaim() {
    let filled = || {
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        let mut content = Content::new();
        for batch in idle_regions() {
            write(&log, &batch);
            change(&mut content, &batch);
        }
        for index in 0..90 {
            let mut batch = put_entry(1, index, &[1; 50_000]);
            if index % 20 == 0 {
                batch.append(put_record(keys::raft_state(1_000 + index), b"idle"));
            }
            write(&log, &batch);
            change(&mut content, &batch);
        }
        let deletion = delete_entries(1, 0, 90);
        write_synced(&log, &deletion);
        change(&mut content, &deletion);
        (dir, log, content)
    };
    let (dir, log, content) = filled();
    let before = dir.numbers().len();
    assert!(before >= 30, "{before} files");
    reclaim_all(&log);
    assert_eq!(all(&log), content);
    let after = dir.numbers().len();
    assert!(after <= SPARE_MAX + 5, "{after} files of {before}");
    assert!(log.used_bytes() <= bound(&content, FILE_BYTES));
    let counts = dir.counts();
    assert_eq!(log.reclaim(), Ok(false));
    assert_eq!(dir.counts(), counts, "there is nothing left to do");
    assert_eq!(all(&open_with(&dir, FILE_BYTES)), content);

    let changes = counts.changes;
    for stop in 0..changes {
        let (dir, log, content) = filled();
        if dir.counts().changes + stop > changes {
            return assert!(stop > 30, "{stop} changes were stopped");
        }
        dir.stop_after(stop);
        while log.reclaim() == Ok(true) {}
        dir.resume();
        for seed in 0..by_tier(1, 3) {
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let log = open_with(&dir.crash(&mut rng), FILE_BYTES);
            assert_eq!(all(&log), content, "stopped after {stop}, seed {seed}");
        }
        assert_eq!(
            all(&open_with(&dir, FILE_BYTES)),
            content,
            "killed after {stop}"
        );
    }
}

/// A concurrent write can make a file obsolete during a reclaim. Reclaiming must not remove that
/// file until a header on disk marks it as obsolete. Otherwise recovery would report the file as
/// missing.
#[test]
fn reclaim_loses_nothing_during_concurrent_writes() {
    for seed in 0..by_tier(5, 20) {
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        let mut content = Content::new();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        for index in 0..400 {
            let mut batch = put_entry(1, index, &vec![1; rng.random_range(1_000..30_000)]);
            if index % 37 == 36 {
                batch.append(delete_entries(1, 0, index));
            }
            write_synced(&log, &batch);
            change(&mut content, &batch);
            if index % 37 == 36 {
                std::thread::scope(|scope| {
                    scope.spawn(|| reclaim_all(&log));
                    let more = put_record(keys::raft_state(1), &index.to_le_bytes());
                    write_synced(&log, &more);
                    change(&mut content, &more);
                });
                let left = dir.crash(&mut rng);
                assert_eq!(all(&open_with(&left, FILE_BYTES)), content, "seed {seed}");
            }
        }
    }
}

/// A file that was extended by one large record shrinks again.
#[test]
fn oversized_file_is_truncated_when_recycled() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    for round in 0..20 {
        write(&log, &put_entry(1, round, &vec![1; 600_000]));
        write(&log, &delete_entries(1, 0, round + 1));
        for _ in 0..10 {
            write(&log, &put_record(keys::raft_state(1), &[1; 50_000]));
        }
    }
    let long = dir.numbers().into_iter();
    let long = long.filter(|number| dir.bytes(*number).len() as u64 > FILE_BYTES);
    assert!(long.count() <= 3);
    let used = log.used_bytes();
    assert!(used < 600_000 + 8 * FILE_BYTES, "{used} bytes");
}
