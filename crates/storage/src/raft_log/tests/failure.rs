//! Tests of failed writes and syncs: after the first failure, writes are refused but reads
//! continue.

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::mem_dir::{Fault, MemDir};
use super::{FILE_BYTES, all, delete_entries, get, open, put_entry, write, write_synced};
use crate::engine::{Cf, Durability, EngineError, EngineKind};
use crate::keys;
use crate::raft_log::log::Log;

fn check_poisoned(log: &Log<MemDir>, first: &str) {
    let poisoned = EngineError::Poisoned {
        engine: EngineKind::Raft,
        first: first.to_owned(),
    };
    for durability in [Durability::Unsynced, Durability::Synced] {
        let refused = log.write(&put_entry(9, 9, b"more"), durability);
        assert_eq!(refused, Err(poisoned.clone()));
    }
    assert_eq!(log.make_durable(), Err(poisoned));
}

#[test]
fn failed_write_blocks_later_writes_but_not_reads() {
    for (fault, detail) in [
        (Fault::Write, "injected failure"),
        (Fault::NoSpace, "free up space on this disk"),
    ] {
        let dir = MemDir::default();
        let log = open(&dir);
        write_synced(&log, &put_entry(1, 1, b"first"));
        let before = all(&log);
        dir.fail_next(fault);
        let failed = log.write(&put_entry(1, 2, b"second"), Durability::Unsynced);
        let Err(EngineError::WriteFailed { detail: first, .. }) = failed else {
            panic!("{failed:?}");
        };
        assert!(first.contains(detail), "{first}");
        check_poisoned(&log, &first);
        assert_eq!(all(&log), before);
        let found = log.get(Cf::RaftLog, &keys::raft_log(1, 1)).unwrap();
        assert_eq!(found.as_deref(), Some(&b"first"[..]));
        assert_eq!(all(&open(&dir)), before);
    }
}

#[test]
fn failed_sync_blocks_later_writes_but_not_reads() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, b"first"));
    let before = all(&log);
    dir.fail_next(Fault::Sync);
    let failed = log.write(&put_entry(1, 2, b"second"), Durability::Synced);
    let Err(EngineError::WriteFailed { detail: first, .. }) = failed else {
        panic!("{failed:?}");
    };
    check_poisoned(&log, &first);
    // The record whose sync failed is still readable, like any unsynced write.
    let mut after = before.clone();
    super::change(&mut after, &put_entry(1, 2, b"second"));
    assert_eq!(all(&log), after);
    for seed in 0..20 {
        let left = dir.crash(&mut ChaCha8Rng::seed_from_u64(seed));
        let found = all(&open(&left));
        assert!(found == before || found == after, "seed {seed}");
    }
}

/// The operating system reports a failed sync only once, and keeps the unwritten data in the page
/// cache. A restarted process can therefore read that data, but must not assume that it is durable.
#[test]
fn reopening_after_a_failed_sync_rewrites_the_unsynced_records() {
    for seed in 0..40 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = MemDir::default();
        let log = open(&dir);
        write_synced(&log, &put_entry(1, 1, b"first"));
        for index in 2..2 + seed {
            write(&log, &put_entry(1, index, &[7; 500]));
        }
        dir.fail_next(Fault::Sync);
        let failed = log.write(&put_entry(2, 1, b"second"), Durability::Synced);
        assert!(matches!(failed, Err(EngineError::WriteFailed { .. })));
        drop(log);
        let log = open(&dir);
        match seed % 2 {
            0 => log.make_durable().unwrap(),
            _ => write_synced(&log, &put_entry(3, 1, b"third")),
        }
        let expected = all(&log);
        let left = dir.crash(&mut rng);
        assert_eq!(all(&open(&left)), expected, "seed {seed}");
    }
}

/// Makes each file operation fail in turn, except for preallocation.
#[test]
fn synced_data_survives_the_failure_of_any_file_operation() {
    for stop in 0..200 {
        let dir = MemDir::default();
        let log = open(&dir);
        dir.stop_after(stop);
        let mut states = vec![all(&log)];
        let mut first = None;
        for index in 0..60 {
            let mut batch = put_entry(1, index, &[7; 2_000]);
            batch.append(delete_entries(1, 0, index.saturating_sub(4)));
            let mut state = states.last().unwrap().clone();
            super::change(&mut state, &batch);
            states.push(state);
            if let Err(EngineError::WriteFailed { detail, .. }) =
                log.write(&batch, Durability::Synced)
            {
                first = Some(detail);
                break;
            }
        }
        if let Some(first) = first {
            check_poisoned(&log, &first);
        }
        // The last batch is either complete or absent, both in the open log and after reopening.
        let last_two = &states[states.len() - 2..];
        assert!(last_two.contains(&all(&log)), "stopped at {stop}");
        dir.resume();
        assert!(last_two.contains(&all(&open(&dir))), "stopped at {stop}");
    }
}

#[test]
fn log_stays_usable_after_a_failed_read() {
    let dir = MemDir::default();
    let log = open(&dir);
    write_synced(&log, &put_entry(1, 1, b"first"));
    dir.fail_next(Fault::Read);
    let failed = get(&log, &keys::raft_log(1, 1));
    assert!(
        matches!(failed, Err(EngineError::ReadFailed { .. })),
        "{failed:?}"
    );
    let found = get(&log, &keys::raft_log(1, 1)).unwrap();
    assert_eq!(found.as_deref(), Some(&b"first"[..]));
    write_synced(&log, &put_entry(1, 2, b"second"));
}

/// Garbage collection cannot copy the live values out of a corrupt file. Writes must stop, because
/// recycling that file would lose those values.
#[test]
fn corruption_found_during_gc_blocks_later_writes() {
    let dir = MemDir::default();
    let log = open(&dir);
    write(&log, &put_entry(9, 1, &[1; 1_000]));
    dir.damage_in_use(dir.numbers()[0], 4_096 + 500);
    let mut failure = None;
    for index in 0..400 {
        let mut batch = put_entry(1, index, &[2; 2_000]);
        batch.append(delete_entries(1, 0, index));
        if let Err(error) = log.write(&batch, Durability::Unsynced) {
            failure = Some(error);
            break;
        }
    }
    let Some(EngineError::WriteFailed { detail, .. }) = failure else {
        panic!("{failure:?}");
    };
    let location = "memory/000001.log: damaged record at offset 4096; ";
    assert!(detail.starts_with(location), "{detail}");
    check_poisoned(&log, &detail);
    assert!(log.used_bytes() < 10 * FILE_BYTES);
}
