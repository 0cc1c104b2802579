//! Tests that queue workloads do not slow down over time, and that skipping tombstones is correct.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rocksdb::PerfMetric::UserKeyComparisonCount;

use strata_mutator::by_tier;

use super::work::{count, default_engine, key, write};
use super::*;
use crate::engine::Direction::{Backward, Forward};
use crate::{EngineKind, MemEngine};

const ALL: (&[u8], &[u8]) = (b"zjob/", b"zjob0");

fn keys(
    view: &impl ReadView,
    (start, end): (&[u8], &[u8]),
    direction: Direction,
    limit: usize,
) -> Vec<Bytes> {
    let mut found = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        found.push(Bytes::copy_from_slice(key));
        match found.len() < limit {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    };
    view.scan(Cf::Raw, start, Some(end), direction, &mut visit)
        .unwrap();
    found
}

/// Asserts that the cost of `step` stays flat: each tenth of the run needs less than twice as many
/// key comparisons as the first tenth.
fn assert_flat(steps: u64, step: impl FnMut(u64)) {
    assert_growth_below(2, steps, step);
}

/// Like [`assert_flat`], but allows the cost to grow by up to `factor`. For comparison, if a step's
/// cost were proportional to the number of earlier steps, the last tenth of the run would cost 19
/// times as much as the first tenth.
fn assert_growth_below(factor: u64, steps: u64, mut step: impl FnMut(u64)) {
    let mut tenth = |n: u64| {
        let steps = n * steps / 10..(n + 1) * steps / 10;
        count(UserKeyComparisonCount, || steps.for_each(&mut step))
    };
    let first = tenth(0);
    for n in 1..10 {
        let later = tenth(n);
        assert!(
            later < factor * first,
            "tenth {n}: {later} comparisons, the first had {first}"
        );
    }
}

#[test]
fn trimming_a_queue_by_range_does_not_slow_down() {
    // In the first case, each deleted range is small and becomes point deletions. In the second, it
    // becomes a range tombstone. The first case has a higher growth limit, because its cost
    // consists mostly of seeks in the memtable's skip list. RocksDB builds that list with random
    // numbers that the test cannot seed, so the cost can double by chance.
    for (steps, jobs, factor) in [(10_000, 1, 3), (100, 1500, 2)] {
        let (_directory, engine) = default_engine();
        assert_growth_below(factor, steps, |n| {
            let head = (n + 1) * jobs;
            write(&engine, |b| {
                (n * jobs + 1..=head).for_each(|n| b.put(Cf::Raw, key(n), "job"))
            });
            write(&engine, |b| b.delete_range(Cf::Raw, ALL.0, key(head)));
            assert_eq!(engine.get(Cf::Raw, b"zother"), Ok(None));
            assert_eq!(keys(&engine.snapshot(), ALL, Forward, 2), [key(head)]);
        });
    }
}

#[test]
fn consuming_a_queue_by_key_does_not_slow_down() {
    for direction in [Forward, Backward] {
        // With `stuck` = 1, the first job is never consumed, so the scan finds a live key before it
        // reaches the tombstones. With 0, the scan starts on the tombstones.
        for stuck in [0, 1] {
            let (_directory, engine) = default_engine();
            let job = |n| key(if direction == Forward { n } else { 99_999 - n });
            write(&engine, |b| {
                (0..stuck).for_each(|n| b.put(Cf::Raw, job(n), "job"))
            });
            assert_flat(10_000, |n| {
                write(&engine, |b| b.put(Cf::Raw, job(n + 1), "job"));
                let found = keys(&engine.snapshot(), ALL, direction, 3);
                assert_eq!(found[stuck as usize..], [job(n + 1)]);
                write(&engine, |b| b.delete(Cf::Raw, job(n + 1)));
            });
        }
    }
}

#[test]
fn consuming_a_priority_queue_does_not_slow_down() {
    let (_directory, engine) = default_engine();
    let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    assert_flat(20_000, |n| {
        let job = key(random.random_range(0..3) * 1_000_000 + n);
        write(&engine, |b| b.put(Cf::Raw, job.clone(), "job"));
        assert_eq!(keys(&engine.snapshot(), ALL, Forward, 2), [&job]);
        write(&engine, |b| b.delete(Cf::Raw, job));
    });
}

/// Replicas may group the same entries into different batches, and must still reach the same state.
#[test]
fn range_deletion_result_is_independent_of_batch_boundaries() {
    let mut all = WriteBatch::new();
    all.put(Cf::Raw, key(1), "");
    all.put(Cf::Raw, key(4), "");
    all.delete_range(Cf::Raw, key(1), key(4));
    all.put(Cf::Raw, key(2), "");
    all.put(Cf::Raw, key(3), "");
    all.delete_range(Cf::Raw2, key(0), key(9));
    all.delete_range(Cf::Raw, key(0), key(3));
    all.put(Cf::Raw, key(0), "");
    let (_directory, engine) = default_engine();
    assert_eq!(
        engine.write_at_once(&all),
        Ok(false),
        "range deletions need a read"
    );
    for boundaries in 1 << (all.len() - 1)..1 << all.len() {
        write(&engine, |b| b.delete_range(Cf::Raw, ALL.0, ALL.1));
        let mut batch = WriteBatch::new();
        for (at, change) in all.changes().iter().enumerate() {
            batch.push(change.clone());
            if boundaries >> at & 1 == 1 {
                write(&engine, |b| std::mem::swap(b, &mut batch));
            }
        }
        assert_eq!(
            keys(&engine, ALL, Forward, 9),
            [0, 3, 4].map(key),
            "{boundaries:b}"
        );
    }
}

#[test]
fn snapshot_scans_over_many_tombstones_match_the_in_memory_engine() {
    for seed in 0..by_tier(1, 4) {
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
        let ((_directory, engine), model) = (default_engine(), MemEngine::new(EngineKind::Kv));
        let mut snapshots = vec![(engine.snapshot(), model.snapshot()); 3];
        for step in 0..300 {
            let mut batch = WriteBatch::new();
            for _ in 0..random.random_range(1..4) {
                let start = random.random_range(0..2000);
                let end = start + [1, 1, 20, 300, 1500][random.random_range(0..5)];
                match random.random_range(0..3) {
                    0 => (start..end).for_each(|n| batch.put(Cf::Raw, key(n), "")),
                    1 => (start..end).for_each(|n| batch.delete(Cf::Raw, key(n))),
                    _ => batch.delete_range(Cf::Raw, key(start), key(end)),
                }
            }
            write(&engine, |b| b.clone_from(&batch));
            write(&model, |b| b.clone_from(&batch));
            if step % 50 == 49 {
                engine.flush().unwrap();
            }
            snapshots[random.random_range(0..3)] = (engine.snapshot(), model.snapshot());
            for (actual, expected) in &snapshots {
                let [start, end] = [0..2000, 1000..3500].map(|r| key(random.random_range(r)));
                let direction = [Forward, Backward][random.random_range(0..2)];
                let limit = [1, 50, 5000][random.random_range(0..3)];
                assert_eq!(
                    keys(actual, (&start, &end), direction, limit),
                    keys(expected, (&start, &end), direction, limit),
                    "seed {seed}, step {step}"
                );
            }
        }
    }
}

#[test]
fn scans_over_tombstones_never_miss_a_concurrently_written_key() {
    let (_directory, engine) = default_engine();
    write(&engine, |b| {
        (0..1000).for_each(|n| b.delete(Cf::Raw, key(n)));
        b.put(Cf::Raw, key(0), "");
    });
    let scans = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let (engine, scans) = (&engine, &scans);
        let readers = [Forward, Backward].map(|direction| {
            scope.spawn(move || {
                while scans.fetch_add(1, Ordering::Relaxed) < 2000 {
                    assert_eq!(keys(&engine.snapshot(), ALL, direction, 2).len(), 1);
                }
            })
        });
        let mut moves = 0;
        while !readers.iter().all(|reader| reader.is_finished()) {
            // Move the key only once per scan, so that the writer keeps pace with the readers
            // instead of finishing early or flooding them with writes.
            if moves > scans.load(Ordering::Relaxed) {
                std::thread::yield_now();
                continue;
            }
            write(engine, |b| {
                b.delete(Cf::Raw, key(moves * 379 % 1000));
                b.put(Cf::Raw, key((moves + 1) * 379 % 1000), "");
            });
            moves += 1;
        }
    });
}

#[test]
fn table_that_is_ingested_into_a_deleted_range_is_visible() {
    let (directory, engine) = default_engine();
    write(&engine, |b| {
        (0..2000).for_each(|n| b.put(Cf::Raw, key(n), ""))
    });
    write(&engine, |b| b.delete_range(Cf::Raw, ALL.0, ALL.1));
    let (options, path) = (rocksdb::Options::default(), directory.path().join("table"));
    let mut table = rocksdb::SstFileWriter::create(&options);
    table.open(&path).unwrap();
    table.put(key(7), "").unwrap();
    table.finish().unwrap();
    assert!(engine.ingest(Cf::Raw, &path, true).is_ok());
    assert_eq!(keys(&engine.snapshot(), ALL, Forward, 2), [key(7)]);
}

#[test]
fn seek_each_stops_at_the_range_end_or_at_a_long_run_of_tombstones() {
    let (_directory, engine) = default_engine();
    write(&engine, |batch| {
        (0..2000).for_each(|number| batch.put(Cf::Write, key(number), "v"))
    });
    write(&engine, |batch| {
        (25..1000).for_each(|number| batch.delete(Cf::Write, key(number)))
    });
    let snapshot = engine.snapshot();
    let every_tenth = |start: u64, end| {
        let (mut found, mut next) = (Vec::new(), start);
        let mut visit = |visited: &[u8], _: &[u8]| {
            found.push(Bytes::copy_from_slice(visited));
            next += 10;
            Some(key(next).to_vec())
        };
        snapshot
            .seek_each(Cf::Write, &key(start), &key(end), &mut visit)
            .unwrap();
        found
    };
    assert_eq!(every_tenth(1000, 1020), [1000, 1010].map(key));
    assert_eq!(every_tenth(0, 2000), [0, 10, 20].map(key));
}
