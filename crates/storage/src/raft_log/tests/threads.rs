//! Tests of concurrent access to the log. Threads wait for events, never for a fixed time.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::mem_dir::{MARKER, MemDir};
use super::{
    FILE_BYTES, all, all_around, delete_entries, get, open, put_entry, refusal, write, write_synced,
};
use crate::batch::WriteBatch;
use crate::engine::{Cf, Durability};
use crate::keys;
use crate::raft_log::log::Log;
use crate::raft_log::recovery::LogError;

const THREADS: u64 = 8;

/// Rotating to a new file syncs the earlier records, but does not update the synced marker. If
/// `sync_to` is then called for one of those records, no further sync is needed. The call must
/// still update the marker before it returns.
#[test]
fn sync_updates_the_marker_even_if_rotation_already_synced_the_record() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, b"first"));
    let before = dir.bytes(MARKER);
    write(&log, &put_entry(1, 2, b"second"));
    // This record does not fit in the current file, so the log rotates to a new file and syncs the
    // previous one.
    write(&log, &put_entry(1, 3, &[7; FILE_BYTES as usize]));
    assert_eq!(dir.bytes(MARKER), before);
    let syncs = dir.counts().syncs;
    log.sync_to(2).unwrap();
    assert_eq!(dir.counts().syncs, syncs, "it is on disk");
    assert_ne!(dir.bytes(MARKER), before);
    log.make_durable().unwrap();
    let newest = *dir.numbers().last().unwrap();
    dir.lose(newest);
    assert_eq!(refusal(&dir), (MARKER, LogError::NewestMissing(2)));
}

#[test]
fn writes_that_arrive_during_a_sync_share_the_next_sync() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(0, 1, b"begins the first file"));
    let before = dir.counts();
    dir.shut_gate();
    thread::scope(|scope| {
        for region in 0..THREADS {
            let log = &log;
            scope.spawn(move || write_synced(log, &put_entry(region, 5, b"value")));
        }
        // The first sync is blocked until all threads have written.
        dir.wait_until(|counts| {
            let written = counts.writes - before.writes;
            written as u64 == THREADS && counts.syncs > before.syncs
        });
        dir.open_gate();
    });
    let counts = dir.counts();
    assert!(counts.syncs - before.syncs <= 2, "{counts:?}");
    let left = dir.crash(&mut ChaCha8Rng::seed_from_u64(1));
    assert_eq!(all(&open(&left)), all(&log));
}

/// The log rotates to new files while an older file is being synced. The completion of that sync
/// must not mark the records in the new files as synced.
#[test]
fn synced_writes_are_durable_despite_concurrent_rotation() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(0, 1, b"begins the first file"));
    let before = dir.counts();
    let crashed = AtomicU64::new(0);
    for round in 0..50 {
        thread::scope(|scope| {
            for region in 0..4 {
                let (log, dir, crashed) = (&log, &dir, &crashed);
                scope.spawn(move || {
                    let key = keys::raft_log(region, round);
                    write_synced(log, &put_entry(region, round, &[1; 6_000]));
                    let mut rng = ChaCha8Rng::seed_from_u64(round);
                    let left = dir.crash(&mut rng);
                    assert!(get(&open(&left), &key).unwrap().is_some());
                    crashed.fetch_add(1, Ordering::Relaxed);
                });
            }
        });
        write(&log, &delete_entries(round % 4, 0, round));
    }
    assert_eq!(crashed.into_inner(), 200);
    assert!(dir.counts().generations > before.generations + 20);
}

fn batch_of(region: u64, index: u64, rng: &mut ChaCha8Rng) -> WriteBatch {
    let length = rng.random_range(8..2_000);
    let mut value = vec![region as u8; length];
    value[..8].copy_from_slice(&index.to_le_bytes());
    let mut batch = put_entry(region, index, &value);
    batch.append(delete_entries(region, 0, index.saturating_sub(10)));
    batch
}

/// Writes entries, and periodically checks that a synced entry would survive a crash.
fn write_entries(log: &Log<MemDir>, dir: &MemDir, region: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(region);
    for index in 1..=200 {
        let durability = match index % 3 {
            0 => Durability::Synced,
            _ => Durability::Unsynced,
        };
        let batch = batch_of(region, index, &mut rng);
        log.write(&batch, durability).unwrap();
        if index % 30 == 0 {
            let left = open(&dir.crash(&mut rng));
            let found = get(&left, &keys::raft_log(region, index)).unwrap();
            let found = found.unwrap_or_else(|| panic!("region {region} lost {index}"));
            assert_eq!(found[..8], index.to_le_bytes());
        }
    }
}

/// Checks that a scan finds a region's entries without gaps and with the right values.
fn check_scan(log: &Log<MemDir>, region: u64, rng: &mut ChaCha8Rng) {
    let (start, end) = keys::raft_log_range(region);
    let mut last = None;
    let mut pause = rng.random_range(0..3);
    let visit = &mut |key: &[u8], value: &[u8]| {
        let (_, index) = keys::parse_raft_log(key).unwrap();
        assert_eq!(value[..8], index.to_le_bytes());
        assert!(value[8..].iter().all(|byte| *byte == region as u8));
        assert!(
            last.is_none_or(|last| last + 1 == index),
            "{last:?}, {index}"
        );
        last = Some(index);
        if pause > 0 {
            pause -= 1;
            thread::yield_now();
        }
        std::ops::ControlFlow::Continue(())
    };
    let direction = crate::engine::Direction::Forward;
    log.scan(Cf::RaftLog, (&start, Some(&end)), direction, visit)
        .unwrap();
}

#[test]
fn log_stays_consistent_under_concurrent_writers_and_readers() {
    let dir = MemDir::default();
    let log = open(&dir);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let writers: Vec<_> = (0..THREADS)
            .map(|region| {
                let (log, dir) = (&log, &dir);
                scope.spawn(move || write_entries(log, dir, region))
            })
            .collect();
        for seed in 0..2 {
            let (log, is_over) = (&log, &is_over);
            scope.spawn(move || {
                let mut rng = ChaCha8Rng::seed_from_u64(seed);
                while !is_over.load(Ordering::Relaxed) {
                    check_scan(log, rng.random_range(0..THREADS), &mut rng);
                }
            });
        }
        let ends: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        ends.into_iter().for_each(|end| end.unwrap());
    });
    log.make_durable().unwrap();
    let counts = dir.counts();
    assert!(counts.generations > counts.created, "{counts:?}");
    let left = dir.crash(&mut ChaCha8Rng::seed_from_u64(9));
    assert_eq!(all(&open(&left)), all(&log));
}

/// A scan can still read its entries after garbage collection has retired the files that hold them.
#[test]
fn scan_prevents_its_files_from_being_recycled() {
    let dir = MemDir::default();
    let log = open(&dir);
    for index in 0..30 {
        write(&log, &put_entry(1, index, &[index as u8; 1_500]));
    }
    let expected = all(&log);
    let found = all_around(&log, || {
        write(&log, &delete_entries(1, 0, 30));
        let before = dir.counts();
        for index in 0..300 {
            write(&log, &put_entry(2, index, &[0xee; 1_500]));
            write(&log, &delete_entries(2, 0, index));
        }
        let counts = dir.counts();
        assert!(counts.generations > before.generations + 20, "{counts:?}");
    });
    assert_eq!(found, expected);
    // Once the scan has ended, its files are recycled.
    let before = dir.counts();
    for index in 300..400 {
        write(&log, &put_entry(2, index, &[0xee; 1_500]));
        write(&log, &delete_entries(2, 0, index));
    }
    assert_eq!(dir.counts().created, before.created);
    assert!(log.used_bytes() < 8 * FILE_BYTES);
}

/// If one writer's sync fails, all waiting writers fail too.
#[test]
fn failed_sync_fails_all_waiting_writers() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(0, 1, b"begins the first file"));
    dir.fail_next(super::mem_dir::Fault::Sync);
    let results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS)
            .map(|region| {
                let log = &log;
                scope.spawn(move || log.write(&put_entry(region, 5, b"v"), Durability::Synced))
            })
            .collect();
        threads.into_iter().map(|one| one.join().unwrap()).collect()
    });
    assert!(results.iter().all(Result::is_err), "{results:?}");
}
