//! Tests the order in which the region worker finishes jobs. Time is measured in worker steps.

use strata_proto::eraftpb::HardState;
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::raft_serverpb::RegionLocalState;
use strata_proto::stratapb::{RaftApplyState, SnapshotMeta};
use strata_storage::snapshot::{MemFiles, Offered, begin_install};
use strata_storage::{
    Cf, Durability, Engine, EngineKind, MemEngine, ReadView, WriteBatch, keys, read_region_state,
    write_apply_state, write_region_state,
};

use super::*;
use crate::local_regions::{LocalRegion, LocalRegions, PeerView};

mod places;

const NOW: Duration = Duration::from_secs(1);
/// The size of each value. This is also the byte budget of each step.
const VALUE_BYTES: usize = 256;

/// Returns the region with the given ID. It covers the keys that start with that ID.
fn region(id: u64) -> Region {
    Region {
        id,
        start_key: vec![id as u8].into(),
        end_key: vec![id as u8 + 1].into(),
        region_epoch: Some(RegionEpoch::default()),
        peers: vec![Peer {
            id: 100 + id,
            store_id: 1,
            ..Peer::default()
        }],
        ..Region::default()
    }
}

fn key(region_id: u64, number: u8) -> Vec<u8> {
    keys::data_key(&[region_id as u8, number])
}

/// Returns a worker for a store with the given regions, each specified as an ID and a number of
/// keys.
fn worker(regions: &[(u64, u8)]) -> RegionWorker<MemEngine> {
    let mut batch = WriteBatch::new();
    let mut entries = Vec::new();
    for &(id, keys) in regions {
        let state = RegionLocalState {
            region: Some(region(id)),
            ..RegionLocalState::default()
        };
        let apply = RaftApplyState {
            applied_index: 9,
            applied_term: 6,
            ..RaftApplyState::default()
        };
        write_region_state(&mut batch, &state);
        write_apply_state(&mut batch, id, &apply);
        (0..keys).for_each(|number| batch.put(Cf::Raw, key(id, number), vec![7; VALUE_BYTES]));
        entries.push(LocalRegion {
            peer: region(id).peers[0],
            shard: 0,
            split_off: Arc::new([]),
            view: Arc::new(PeerView::new(&region(id))),
            region: Arc::new(region(id)),
        });
    }
    let kv = MemEngine::new(EngineKind::Kv);
    kv.write(&batch, Durability::Synced).unwrap();
    let snapshots = SnapshotManager::open(MemFiles::new(), 1 << 30).unwrap();
    let local_regions = Arc::new(LocalRegionsCell::new(LocalRegions::new(1, entries)));
    RegionWorker::new(&StoreOptions::default(), kv, snapshots, local_regions)
}

/// Steps the worker until it is idle. Returns the finished jobs, each with the step in which it
/// finished.
fn run(worker: &mut RegionWorker<MemEngine>) -> Vec<(usize, JobDone)> {
    let mut ended = Vec::new();
    for step in 0..10_000 {
        if !worker.has_work(NOW) {
            return ended;
        }
        let done = worker.step(NOW, VALUE_BYTES).unwrap();
        let done = done.filter(|done| !matches!(done, JobDone::Generating { .. }));
        ended.extend(done.map(|done| (step, done)));
    }
    panic!("the worker does not become idle");
}

fn start(worker: &mut RegionWorker<MemEngine>, region_id: u64) {
    worker.push(RegionJob::Generate { region_id });
    for _ in 0..5 {
        worker.step(NOW, VALUE_BYTES).unwrap();
    }
    assert_eq!(worker.running().count(), 1);
}

/// Receives the snapshot of a region with three keys, and queues its install.
fn receive(to: &mut RegionWorker<MemEngine>, region_id: u64) {
    let mut from = worker(&[(region_id, 3)]);
    from.push(RegionJob::Generate { region_id });
    let Some((_, JobDone::Generated { result, .. })) = run(&mut from).pop() else {
        panic!("no snapshot of region {region_id}");
    };
    let meta: SnapshotMeta = *result.unwrap();
    let files = from.shared.snapshots.find_generated(&meta).unwrap();
    let Offered::Receive(mut receiver) = to.shared.snapshots.receive(&meta).unwrap() else {
        panic!("region {region_id} was received before");
    };
    for file in 0..meta.files.len() as u32 {
        receiver
            .accept(&files.read_chunk(file, 0).unwrap())
            .unwrap();
    }
    receiver.finish().unwrap();
    let (index, term) = (meta.index, meta.term);
    let hard_state = HardState {
        term,
        vote: 0,
        commit: index,
    };
    let begun = begin_install(None, [], &meta, &hard_state).unwrap();
    to.shared.kv.write(&begun.kv, Durability::Synced).unwrap();
    to.push(RegionJob::Install {
        region_id,
        index,
        term,
    });
}

fn order(ended: &[(usize, JobDone)]) -> Vec<u64> {
    ended.iter().map(|(_, done)| done.region_id()).collect()
}

#[test]
fn large_snapshot_does_not_block_small_snapshots_or_installs() {
    let mut worker = worker(&[(2, 200), (3, 200), (4, 2), (5, 2)]);
    start(&mut worker, 2);
    (3..=5).for_each(|region_id| worker.push(RegionJob::Generate { region_id }));
    receive(&mut worker, 6);
    let ended = run(&mut worker);
    assert_eq!(order(&ended)[3..], [2, 3]);
    // Even a small snapshot takes a few steps for each `Content` kind, including kinds for which
    // the region has no data.
    let contents = strata_storage::snapshot::Content::ALL.len();
    assert!(ended[2].0 < 11 * contents, "{ended:?}");
    // The second large snapshot did not slow down the first.
    assert!(ended[4].0 - ended[3].0 >= 100, "{ended:?}");
}

#[test]
fn small_snapshots_do_not_starve_a_large_one() {
    let mut worker = worker(&[(2, 100), (3, 2)]);
    start(&mut worker, 2);
    worker.push(RegionJob::Generate { region_id: 3 });
    for _ in 0..300 {
        match worker.step(NOW, VALUE_BYTES).unwrap() {
            Some(JobDone::Generated { region_id: 2, .. }) => return,
            Some(JobDone::Generated { region_id, .. }) => {
                worker.push(RegionJob::Generate { region_id });
            }
            _ => {}
        }
    }
    panic!("the large snapshot has not ended");
}

#[test]
fn queued_installs_share_their_syncs() {
    let mut worker = worker(&[]);
    let kv = worker.shared.kv.clone();
    let mut stale = WriteBatch::new();
    for id in 2..12 {
        stale.put(Cf::Raw, key(id, 99), "stale");
        receive(&mut worker, id);
    }
    kv.write(&stale, Durability::Synced).unwrap();
    // Counts the regions that are durably cleared, and those that are durably installed.
    let progress = || {
        let is_cleared = |id: &u64| kv.durable().get(Cf::Raw, &key(*id, 99)).unwrap().is_none();
        let is_normal = |id: &u64| {
            let state = read_region_state(&kv.durable(), *id).unwrap();
            state.unwrap().state() == PeerState::Normal
        };
        (
            (2..12).filter(is_cleared).count(),
            (2..12).filter(is_normal).count(),
        )
    };
    let (mut seen, mut installed) = (Vec::new(), Vec::new());
    while worker.has_work(NOW) {
        let done = worker.step(NOW, 0).unwrap();
        seen.push(progress());
        assert!(done.is_none() || progress() == (10, 10), "{done:?}");
        installed.extend(done.map(|done| done.region_id()));
    }
    seen.dedup();
    assert_eq!(seen, [(0, 0), (10, 0), (10, 10)]);
    assert_eq!(installed, Vec::from_iter(2..12));
    assert!((2..12).all(|id| kv.durable().get(Cf::Raw, &key(id, 2)).unwrap().is_some()));
}

#[test]
fn snapshot_install_does_not_overtake_an_earlier_clear_job() {
    let mut worker = worker(&[]);
    receive(&mut worker, 2);
    for id in [13, 14] {
        // Clear two destroyed regions that have the same range as region 3.
        let region = Region { id, ..region(3) };
        worker.push(RegionJob::Clear { region });
    }
    receive(&mut worker, 3);
    assert_eq!(order(&run(&mut worker)), [2, 13, 14, 3]);
    assert!(worker.shared.kv.get(Cf::Raw, &key(3, 0)).unwrap().is_some());
}

#[test]
fn install_preempts_snapshot_generation_for_its_region() {
    let mut worker = worker(&[(2, 200)]);
    start(&mut worker, 2);
    receive(&mut worker, 2);
    worker.push(RegionJob::Generate { region_id: 2 });
    let ended = Vec::from_iter(run(&mut worker).into_iter().map(|(_, done)| done));
    let [
        JobDone::Generated { result: Err(_), .. },
        JobDone::Installed { .. },
        JobDone::Generated { result: Ok(_), .. },
    ] = &ended[..]
    else {
        panic!("{ended:?}");
    };
}

#[test]
fn clear_job_cancels_snapshot_generation_for_its_region() {
    let mut worker = worker(&[(2, 200)]);
    start(&mut worker, 2);
    worker.push(RegionJob::Clear { region: region(2) });
    let ended = Vec::from_iter(run(&mut worker).into_iter().map(|(_, done)| done));
    let [
        JobDone::Generated { result: Err(_), .. },
        JobDone::Cleared { .. },
    ] = &ended[..]
    else {
        panic!("{ended:?}");
    };
    assert!(worker.shared.snapshots.list().is_empty());
}
