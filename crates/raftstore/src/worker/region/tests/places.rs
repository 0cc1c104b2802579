//! Tests where the region worker keeps a snapshot, and for how long.

use strata_storage::snapshot::{FileFault, FileStore, total_bytes};

use super::*;

const KIB: u64 = 1 << 10;
const RESERVE: u64 = 400 * KIB;
/// If a store has less free disk space than this, the worker avoids writing snapshots to the disk.
const LOW: u64 = RESERVE * 5 / 4;
/// The total size of the values in each region. A region's snapshot is slightly larger.
const SIZE: u64 = 200 * VALUE_BYTES as u64;

/// Returns a worker for regions 2 and 3, and its files.
fn limited(free_bytes: u64, memory_bytes: u64) -> (RegionWorker<MemEngine>, MemFiles) {
    let mut worker = worker(&[(2, 200), (3, 200)]);
    let files = worker.shared.snapshots.files().clone();
    files.set_capacity(free_bytes);
    let options = StoreOptions {
        reserve_bytes: RESERVE,
        snapshot_memory_bytes: memory_bytes,
        ..StoreOptions::default()
    };
    worker.shared.places = Places::new(&options, files.clone());
    (worker, files)
}

fn generate(
    worker: &mut RegionWorker<MemEngine>,
    region_id: u64,
) -> Result<SnapshotMeta, SnapshotError> {
    worker.push(RegionJob::Generate { region_id });
    match run(worker).pop() {
        Some((_, JobDone::Generated { result, .. })) => result.map(|meta| *meta),
        other => panic!("{other:?}"),
    }
}

/// Steps the idle worker for ten seconds, and returns whether the snapshot still exists.
fn survives(worker: &mut RegionWorker<MemEngine>, meta: &SnapshotMeta, from_second: u64) -> bool {
    for second in from_second..from_second + 10 {
        worker.step(Duration::from_secs(second), 0).unwrap();
    }
    worker.shared.snapshots.find_generated(meta).is_some()
}

#[test]
fn snapshot_stays_on_a_disk_with_enough_space() {
    let (mut worker, files) = limited(LOW + 2 * SIZE, 0);
    let meta = generate(&mut worker, 2).unwrap();
    assert_eq!(files.free_bytes(), LOW + 2 * SIZE - total_bytes(&meta));
    assert!(worker.take_read_bytes() < 2 * SIZE, "it was read twice");
    assert!(survives(&mut worker, &meta, 2));
    files.set_capacity(LOW);
    assert!(!survives(&mut worker, &meta, 12));
}

#[test]
fn snapshot_in_memory_is_kept_only_while_it_is_sent() {
    let (mut worker, files) = limited(0, 3 * SIZE / 2);
    let meta = generate(&mut worker, 2).unwrap();
    assert_eq!(files.memory_bytes(), total_bytes(&meta));
    let sending = worker.shared.snapshots.find_generated(&meta);
    assert!(survives(&mut worker, &meta, 2));
    // The second snapshot would fit once the first has left the memory. It must therefore be told
    // to wait, and not be reported as lacking disk space.
    let waits = generate(&mut worker, 3);
    assert!(
        matches!(waits, Err(SnapshotError::SizeLimitExceeded { .. })),
        "{waits:?}"
    );
    drop(sending);
    assert!(!survives(&mut worker, &meta, 12));
    generate(&mut worker, 3).unwrap();
}

#[test]
fn snapshot_moves_to_memory_if_the_disk_fills_or_refuses_it() {
    let fills: fn(&MemFiles) = |files| files.set_capacity(RESERVE);
    for fault in [fills, |files| files.fail_next(FileFault::DiskFull)] {
        let (mut worker, files) = limited(LOW + 2 * SIZE, 2 * SIZE);
        start(&mut worker, 2);
        fault(&files);
        let ended = run(&mut worker);
        assert!(
            matches!(ended[..], [(_, JobDone::Generated { result: Ok(_), .. })]),
            "{ended:?}"
        );
        assert!(files.memory_bytes() > SIZE);
    }
}

#[test]
fn snapshot_that_is_smaller_than_its_estimate_is_not_refused() {
    for (free_bytes, memory_bytes) in [(0, 2 * SIZE), (LOW + 2 * SIZE, 0)] {
        let (mut worker, _) = limited(free_bytes, memory_bytes);
        let places = &worker.shared.places;
        assert_eq!(places.first(100 * SIZE), place::Place::Memory);
        assert!(memory_bytes > 0 || places.after(place::Place::Memory, 100 * SIZE).is_ok());
        generate(&mut worker, 2).unwrap();
    }
}

#[test]
fn snapshot_that_fits_nowhere_names_the_space_with_which_it_would() {
    for free_bytes in [0, SIZE / 4, SIZE, 5 * SIZE / 4] {
        let (mut worker, files) = limited(free_bytes, SIZE / 2);
        let Err(SnapshotError::NoSpace { needed_bytes }) = generate(&mut worker, 2) else {
            panic!("it fits in {free_bytes} bytes");
        };
        assert_eq!((files.free_bytes(), files.memory_bytes()), (free_bytes, 0));
        assert!(needed_bytes < 2 * SIZE, "{needed_bytes}");
        files.set_capacity(free_bytes + needed_bytes);
        generate(&mut worker, 2).unwrap();
    }
}
