//! Log compaction: how logs are truncated, which entries are deleted, and what happens after a
//! crash between truncation and deletion (rule `truncate-before-delete`).

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::common::{Cluster, TICK};
use prost::Message as _;
use strata_proto::eraftpb::{Entry, HardState};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::raft_serverpb::{RaftLocalState, RegionLocalState};
use strata_proto::stratapb::RaftApplyState;
use strata_raft::Storage as _;
use strata_raftstore::{JobDone, LogGcWorker, RegionJob, StoreEffect, StoreEvent, StoreOptions};
use strata_storage::{
    Cf, Direction, Durability, Engine, Engines, Error, MemEngine, PeerStorage, ReadView,
    StartCheckError, WriteBatch, keys, read_apply_state, write_apply_state, write_raft_state,
    write_region_state,
};

const REGION: u64 = 7;
const PEER: u64 = 70;

fn state(applied: u64, truncated: u64) -> RaftApplyState {
    RaftApplyState {
        applied_index: applied,
        applied_term: 5,
        truncated_index: truncated,
        truncated_term: 5,
        region_clock_ms: 0,
        is_sealed: false,
    }
}

/// Creates a region with log entries 6 to `last`, all applied and none truncated.
fn region_with_log(last: u64) -> Engines<MemEngine> {
    let engines = MemEngine::new_pair();
    let region = Region {
        id: REGION,
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: 1,
        }),
        peers: vec![Peer {
            id: PEER,
            store_id: 1,
            ..Peer::default()
        }],
        ..Region::default()
    };
    let mut kv = WriteBatch::new();
    let record = RegionLocalState {
        region: Some(region),
        ..RegionLocalState::default()
    };
    write_region_state(&mut kv, &record);
    write_apply_state(&mut kv, REGION, &state(last, 5));
    engines.kv.write(&kv, Durability::Synced).unwrap();
    let mut raft = WriteBatch::new();
    for index in 6..=last {
        let entry = Entry {
            index,
            term: 5,
            ..Entry::default()
        };
        raft.put(
            Cf::RaftLog,
            keys::raft_log(REGION, index),
            entry.encode_to_vec(),
        );
    }
    let local = RaftLocalState {
        hard_state: Some(HardState {
            term: 5,
            vote: 0,
            commit: last,
        }),
        last_index: last,
    };
    write_raft_state(&mut raft, REGION, &local);
    engines.raft.write(&raft, Durability::Synced).unwrap();
    engines
}

/// Writes the apply state that applying a `CompactLog` would write, without syncing it.
fn truncate(engines: &Engines<MemEngine>, applied: u64, truncated: u64) {
    let mut kv = WriteBatch::new();
    write_apply_state(&mut kv, REGION, &state(applied, truncated));
    engines.kv.write(&kv, Durability::Unsynced).unwrap();
}

fn log_indexes(engines: &Engines<MemEngine>, region_id: u64) -> Vec<u64> {
    let (start, end) = keys::raft_log_range(region_id);
    let mut found = Vec::new();
    let mut visit = |key: &[u8], _: &[u8]| {
        found.extend(keys::parse_raft_log(key).map(|(_, index)| index));
        ControlFlow::Continue(())
    };
    engines
        .raft
        .scan(
            Cf::RaftLog,
            &start,
            Some(&end),
            Direction::Forward,
            &mut visit,
        )
        .unwrap();
    found
}

fn gc(worker: &mut LogGcWorker<MemEngine>, to_index: u64) -> Vec<JobDone> {
    worker.push(&RegionJob::GcLog {
        region_id: REGION,
        to_index,
    });
    worker.step().unwrap()
}

/// The worker deletes only entries that both the data engine and the region's shard consider
/// truncated. It leaves other regions alone.
#[test]
fn gc_raft_log_deletes_only_truncated_entries() {
    let engines = region_with_log(30);
    let mut other = WriteBatch::new();
    other.put(Cf::RaftLog, keys::raft_log(REGION + 1, 8), "other");
    engines.raft.write(&other, Durability::Synced).unwrap();
    let mut worker = LogGcWorker::new(engines.clone());

    gc(&mut worker, 20);
    assert_eq!(
        log_indexes(&engines, REGION),
        (6..=30).collect::<Vec<_>>(),
        "nothing is truncated yet"
    );
    // Each tuple holds three indexes: the truncated index in the data engine, the truncated index
    // known to the shard, and the expected first log index after GC.
    for (truncated, known, first) in [(10, 10, 11), (15, 11, 12), (29, 29, 30), (29, 29, 30)] {
        truncate(&engines, 30, truncated);
        let done = gc(&mut worker, known);
        assert_eq!(
            done,
            [JobDone::LogDeleted {
                region_id: REGION,
                index: known
            }]
        );
        assert_eq!(
            log_indexes(&engines, REGION),
            (first..=30).collect::<Vec<_>>()
        );
    }
    assert_eq!(log_indexes(&engines, REGION + 1), [8]);
    assert!(!worker.has_work());
}

/// By the time the worker runs a delayed GC job, the data engine has a newer truncated index than
/// the Raft shard knows about. The worker must keep every entry that the shard may still read.
#[test]
fn gc_raft_log_keeps_entries_that_the_shard_may_still_read() {
    let mut cluster = Cluster::new(1, short_logs());
    cluster.elect_all();
    let region = cluster.region_of(b"b");
    cluster.nodes.get_mut(&1).unwrap().jobs_work = false;
    for number in 0..30 {
        cluster.put("b", &number.to_string()).unwrap();
    }
    let of_region =
        |effect: &StoreEffect| matches!(effect, StoreEffect::Job(job) if job.region_id() == region);
    cluster.until("a log GC job is queued", |cluster| {
        cluster.nodes[&1].held.iter().any(of_region)
    });
    for number in 0..30 {
        cluster.put("b", &format!("more {number}")).unwrap();
    }
    let known = peer_storage(&cluster, 1, region).truncated().index;
    let truncated = |cluster: &Cluster| {
        let kv = &cluster.nodes[&1].engines.kv;
        read_apply_state(kv, region)
            .unwrap()
            .unwrap()
            .truncated_index
    };
    // Run until the next compaction is written, but do not notify the shard of that write.
    cluster.nodes.get_mut(&1).unwrap().data_works = false;
    let mut unreported = None;
    for _ in 0..100 {
        cluster.tick();
        let mut jobs = VecDeque::new();
        while let Some(effect) = cluster.nodes.get_mut(&1).unwrap().held.pop_front() {
            let StoreEffect::WriteData(write) = effect else {
                jobs.push_back(effect);
                continue;
            };
            let kv = cluster.nodes[&1].engines.kv.clone();
            kv.write(write.batch(), write.durability()).unwrap();
            if truncated(&cluster) > known && unreported.is_none() {
                unreported = Some(write);
            } else {
                cluster.event(1, StoreEvent::DataWritten(write));
            }
        }
        cluster.nodes.get_mut(&1).unwrap().held = jobs;
        if unreported.is_some() {
            break;
        }
    }
    let unreported = unreported.expect("no second compaction");
    let last = peer_storage(&cluster, 1, region).last_index().unwrap();
    assert_eq!(peer_storage(&cluster, 1, region).truncated().index, known);
    cluster.release_jobs(1);
    let held = peer_storage(&cluster, 1, region)
        .entries(known + 1, last + 1, u64::MAX)
        .unwrap();
    assert_eq!(held.len() as u64, last - known);
    cluster.event(1, StoreEvent::DataWritten(unreported));
    let now = truncated(&cluster);
    assert_eq!(log_indexes(&cluster.nodes[&1].engines, region)[0], now + 1);
}

fn peer_storage(cluster: &Cluster, id: u64, region: u64) -> &PeerStorage<MemEngine> {
    let shards = cluster.nodes[&id].core.shards();
    let mut peers = shards.iter().flat_map(|shard| shard.peers());
    let peer = peers.find(|peer| peer.region_id() == region);
    peer.unwrap().raft().storage()
}

/// Rule `truncate-before-delete`: after a power cut, no entry above the data engine's truncated
/// index has been deleted. This holds whether or not the Raft engine kept its unsynced writes.
#[test]
fn crash_rule_log_deletion_waits_for_a_durable_truncated_index() {
    for raft_kept in [0, usize::MAX] {
        let engines = region_with_log(30);
        let mut worker = LogGcWorker::new(engines.clone());
        truncate(&engines, 30, 20);
        gc(&mut worker, 20);
        let left = Engines::new(
            engines.kv.crash_keeping(0),
            engines.raft.crash_keeping(raft_kept),
        );
        let storage = open(&left).unwrap();
        assert_eq!(storage.first_index().unwrap(), 21);
        assert_eq!(storage.term(20).unwrap(), 5);
    }
    // Show that the rule is necessary: if entries are deleted before the data engine is synced,
    // startup finds a gap in the log.
    let engines = region_with_log(30);
    truncate(&engines, 30, 20);
    let mut batch = WriteBatch::new();
    batch.delete_range(
        Cf::RaftLog,
        keys::raft_log(REGION, 0),
        keys::raft_log(REGION, 21),
    );
    engines.raft.write(&batch, Durability::Synced).unwrap();
    let left = Engines::new(engines.kv.crash_keeping(0), engines.raft.kill());
    let error = open(&left).unwrap_err();
    let missing = StartCheckError::MissingEntry {
        index: 6,
        truncated: 5,
        last: 30,
    };
    assert_eq!(
        error,
        Error::StartCheck {
            region_id: REGION,
            cause: missing
        }
    );
}

/// Rule `atomic-flush`: a data engine without a WAL is made durable by flushing all column families
/// atomically. Log entries are deleted only afterwards.
#[test]
fn crash_rule_atomic_flush_precedes_log_deletion() {
    use strata_storage::{DiskEngine, EngineKind, EngineOptions};
    let dir = tempfile::tempdir().unwrap();
    let settings = EngineOptions {
        kv_wal: false,
        ..EngineOptions::default()
    };
    let kv = DiskEngine::open(EngineKind::Kv, dir.path(), &settings).unwrap();
    let rafts = tempfile::tempdir().unwrap();
    let raft = DiskEngine::open(EngineKind::Raft, rafts.path(), &settings).unwrap();
    let engines = Engines::new(kv, raft);
    let write = |truncated| {
        let mut batch = WriteBatch::new();
        write_apply_state(&mut batch, REGION, &state(30, truncated));
        batch.put(Cf::Raw, "zkey", truncated.to_string());
        engines.kv.write(&batch, Durability::Unsynced).unwrap();
    };
    write(20);
    let mut worker = LogGcWorker::new(engines.clone());
    worker.push(&RegionJob::GcLog {
        region_id: REGION,
        to_index: 20,
    });
    worker.step().unwrap();
    write(25);

    // Simulate a crash by copying the engine's files. The copy does not include data that is only
    // in the memtables.
    let crashed = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap() {
        let file = file.unwrap();
        match std::fs::copy(file.path(), crashed.path().join(file.file_name())) {
            // Ignore a file that has disappeared: RocksDB deletes obsolete WAL files in the
            // background.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            copied => assert!(copied.is_ok(), "{copied:?}"),
        }
    }
    let left = DiskEngine::open(EngineKind::Kv, crashed.path(), &settings).unwrap();
    let apply = read_apply_state(&left, REGION).unwrap().unwrap();
    assert_eq!(apply.truncated_index, 20);
    let value = left.get(Cf::Raw, b"zkey").unwrap();
    assert_eq!(
        value.as_deref(),
        Some(&b"20"[..]),
        "all column families are flushed together"
    );
}

fn open(engines: &Engines<MemEngine>) -> Result<PeerStorage<MemEngine>, Error> {
    PeerStorage::load(engines, REGION, PEER).map(|storage| storage.unwrap())
}

/// If the worker's sync fails, it returns a fatal error that names the region.
#[test]
fn failed_sync_in_the_log_gc_worker_is_fatal() {
    let engines = region_with_log(30);
    let mut worker = LogGcWorker::new(engines.clone());
    truncate(&engines, 30, 20);
    engines.kv.fail_next(strata_storage::Fault::Sync);
    worker.push(&RegionJob::GcLog {
        region_id: REGION,
        to_index: 20,
    });
    let error = worker.step().unwrap_err();
    assert!(error.to_string().starts_with("region 7: "), "{error}");
    assert_eq!(
        log_indexes(&engines, REGION).first(),
        Some(&6),
        "nothing is deleted before the sync"
    );
}

#[test]
fn busy_log_is_checked_eight_times_as_often() {
    let options = StoreOptions {
        // Every check finds enough entries for a compaction.
        log_gc_threshold: 2,
        log_gc_tick_interval: 16 * TICK,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(1, options);
    cluster.elect_all();
    let metrics = cluster.nodes[&1].core.metrics().clone();
    let mut checks_in_two_intervals = |value: &str| {
        let before = metrics.log_compactions_proposed.get();
        for _ in 0..32 {
            cluster.put("b", value).unwrap();
            cluster.tick();
        }
        metrics.log_compactions_proposed.get() - before
    };
    for (bytes, checks) in [(1, 2), (128 << 10, 16), (1, 2)] {
        let value = "v".repeat(bytes);
        // Let the leader adapt to the load first.
        checks_in_two_intervals(&value);
        assert_eq!(checks_in_two_intervals(&value), checks, "{bytes} bytes");
    }
}

fn short_logs() -> StoreOptions {
    StoreOptions {
        log_gc_count_limit: 20,
        log_gc_threshold: 10,
        log_gc_tick_interval: Duration::from_millis(200),
        ..StoreOptions::default()
    }
}

/// The leader and followers truncate at the same index, remove the entries from the cache and the
/// Raft engine, and continue from that index after a restart.
#[test]
fn truncated_log_returns_an_error_for_an_index_out_of_range() {
    let mut cluster = Cluster::new(3, short_logs());
    cluster.elect_all();
    let region = cluster.region_of(b"b");
    for number in 0..60 {
        cluster.put("b", &number.to_string()).unwrap();
    }
    cluster.run(Duration::from_secs(2));
    for id in 1..=3 {
        let node = &cluster.nodes[&id];
        let shard = &node.core.shards()[region as usize % 2];
        let peer = shard.peers().find(|peer| peer.region_id() == region);
        let storage = peer.unwrap().raft().storage();
        let first = storage.first_index().unwrap();
        assert!(first > 50, "store {id} begins at {first}");
        // Check the result for indexes before, at and after the truncation point.
        use strata_raft::StorageError;
        assert_eq!(storage.term(first - 2), Err(StorageError::Compacted));
        assert_eq!(storage.term(first - 1), Ok(storage.truncated().term));
        let last = storage.last_index().unwrap();
        assert_eq!(
            storage.entries(first - 1, last + 1, u64::MAX),
            Err(StorageError::Compacted)
        );
        let held = storage.entries(first, last + 1, u64::MAX).unwrap();
        assert_eq!(held.len() as u64, last + 1 - first);
        assert_eq!(storage.term(last + 1), Err(StorageError::Unavailable));
        assert_eq!(log_indexes(&node.engines, region).first(), Some(&first));
        let cached: u64 = held.iter().map(strata_raft::entry_bytes).sum();
        assert!(
            storage.cached_bytes() <= cached,
            "the cache holds compacted entries"
        );
    }
    // After a power cut, a follower replays its log from the truncation point.
    let leader = cluster.leader(region).unwrap();
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let node = cluster.nodes.remove(&other).unwrap();
    let engines = Engines::new(
        node.engines.kv.crash_keeping(0),
        node.engines.raft.crash_keeping(0),
    );
    cluster.start_with(other, engines, node.files.kill());
    cluster.put("b", "after").unwrap();
    cluster.until("the follower has it", |cluster| {
        cluster.stored(other, "b").as_deref() == Some("after")
    });
}
