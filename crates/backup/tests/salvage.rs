//! Tests salvage on simulated clusters. All stores lose power at once, while faults, splits, merges
//! and replica moves are in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use strata_backup::archive::Reader;
use strata_backup::salvage::{Survivor, salvage};
use strata_backup::{Progress, Space, Stage};
use strata_checker::txn_history::{OPENING_BALANCE, balance_of};
use strata_keys::range_contains;
use strata_mutator::by_tier;
use strata_proto::kvrpcpb::Op;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::{AccessPolicy, ArchiveHeader, LockRecord, RawSpace};
use strata_sim::swarm::Plan;
use strata_sim::{
    ClientOperation, Cluster, ClusterOptions, Crash, Mix, TxnWorkload, check_acknowledged,
};
use strata_storage::snapshot::{MemFiles, SnapshotManager};
use strata_storage::{
    Cf, Direction, Durability, Engine, MemEngine, ReadView, WriteBatch, keys,
    read_all_region_states, read_live_region,
};

struct Salvaged {
    header: ArchiveHeader,
    pairs: BTreeMap<(Space, Bytes), Bytes>,
    warnings: Vec<String>,
}

#[derive(Default)]
struct Warnings(Mutex<Vec<String>>);

impl Progress for Warnings {
    fn begin(&self, _: Stage, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn warn(&self, line: &str) {
        self.0.lock().unwrap().push(line.to_owned());
    }
}

fn copy(kv: &MemEngine) -> MemEngine {
    let (copy, mut batch) = (MemEngine::new(kv.kind()), WriteBatch::new());
    for cf in kv.kind().column_families() {
        let mut put = |key: &[u8], value: &[u8]| {
            batch.put(*cf, key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        };
        kv.scan(*cf, b"", None, Direction::Forward, &mut put)
            .unwrap();
    }
    copy.write(&batch, Durability::Synced).unwrap();
    copy
}

/// Cuts the power of these stores and salvages them.
fn salvage_stores(cluster: &mut Cluster, ids: &[u64]) -> Salvaged {
    salvage_with_snapshots(cluster, ids, MemFiles::kill)
}

/// Like [`salvage_stores`], but keeps only the snapshot files that `surviving` selects.
fn salvage_with_snapshots(
    cluster: &mut Cluster,
    ids: &[u64],
    surviving: fn(&MemFiles) -> MemFiles,
) -> Salvaged {
    for id in ids {
        if cluster.store(*id).is_up() {
            cluster.crash_store(*id, Crash::Power);
        }
        // Turn off fault injection, so that it does not affect the salvage.
        let engines = &mut cluster.store_mut(*id).engines;
        if engines.kv.is_corrupt() {
            engines.kv = engines.kv.restored();
        }
        engines.kv.forget_faults();
        engines.raft.forget_faults();
    }
    let survivor = |id: &u64| {
        let store = cluster.store(*id);
        Survivor {
            name: format!("store {id}"),
            store_id: *id,
            kv: copy(&store.engines.kv),
            raft: &store.engines.raft,
            snapshots: SnapshotManager::open(surviving(&store.files), u64::MAX).unwrap(),
        }
    };
    salvage_survivors(&Vec::from_iter(ids.iter().map(survivor)))
}

fn salvage_survivors(survivors: &[Survivor<'_, MemEngine>]) -> Salvaged {
    let (mut archive, warnings) = (Vec::new(), Warnings::default());
    let (header, policy) = (ArchiveHeader::default(), AccessPolicy::default());
    salvage(survivors, header, &policy, &mut archive, &warnings).unwrap();
    let (mut reader, mut pairs) = (Reader::new(&archive[..]).unwrap(), BTreeMap::new());
    while let Some(block) = reader.next_block().unwrap() {
        pairs.extend(
            block
                .pairs
                .into_iter()
                .map(|pair| ((block.space, pair.key), pair.value)),
        );
    }
    assert!(reader.header().salvaged);
    Salvaged {
        header: reader.header().clone(),
        pairs,
        warnings: warnings.0.into_inner().unwrap(),
    }
}

fn is_installing(cluster: &Cluster) -> bool {
    let states = |id| read_all_region_states(&cluster.store(id).engines.kv).unwrap_or_default();
    cluster
        .store_ids()
        .into_iter()
        .flat_map(states)
        .any(|state| state.state() == PeerState::Applying)
}

#[test]
fn salvage_of_all_stores_keeps_every_acknowledged_write() {
    let (mut installs, mut splits) = (0, 0);
    for seed in 0..60 {
        if by_tier(seed >= 20 && installs > 0, false) {
            break;
        }
        let mut plan = Plan::draw(seed);
        plan.mix = Mix {
            append: 1,
            ..Mix::none()
        };
        plan.length_ms = plan.length_ms.min(6000);
        let mut cluster = plan.run_unchecked();
        cluster.run_until(Duration::from_secs(1), is_installing);
        let ids = cluster.store_ids();
        let salvaged = salvage_stores(&mut cluster, &ids);
        installs += u32::from(is_installing(&cluster));
        splits += cluster.counters().splits;
        assert_eq!(salvaged.header.missing, [], "seed {seed}");
        let value = |key: Bytes| {
            (
                key.clone(),
                salvaged.pairs.get(&(Space::RawV1, key)).cloned(),
            )
        };
        let values = cluster.history.by_key().into_keys().map(value).collect();
        assert_eq!(
            check_acknowledged(&cluster.history, &values),
            [],
            "seed {seed}"
        );
    }
    assert!(
        installs >= by_tier(1, 3) && splits >= by_tier(3, 10),
        "{installs} installs, {splits} splits"
    );
}

#[test]
fn bad_input_replica_with_missing_snapshot_files_is_skipped() {
    let mut installs = 0;
    for seed in 0..by_tier(20, 60) {
        let mut plan = Plan::draw(seed);
        plan.length_ms = plan.length_ms.min(6000);
        let mut cluster = plan.run_unchecked();
        cluster.run_until(Duration::from_secs(1), is_installing);
        let ids = cluster.store_ids();
        let salvaged = salvage_with_snapshots(&mut cluster, &ids, |_| MemFiles::new());
        assert_eq!(salvaged.header.missing, [], "seed {seed}");
        let mut warnings = salvaged.warnings.iter();
        installs += u32::from(warnings.any(|line| line.contains("is skipped")));
    }
    assert!(installs > 0, "no replica was skipped");
}

#[test]
fn salvage_of_all_stores_keeps_transactions_atomic() {
    let mut with_locks = 0;
    for seed in 0..by_tier(18, 60) {
        let mut plan = Plan::draw_txn(seed);
        let settings = plan.txn.as_mut().unwrap();
        (settings.v1, settings.v2) = (Some(TxnWorkload::Bank), Some(TxnWorkload::Bank));
        plan.length_ms = plan.length_ms.min(3000);
        let mut cluster = plan.run_unchecked();
        let ids = cluster.store_ids();
        let salvaged = salvage_stores(&mut cluster, &ids);
        for space in [Space::TxnV1, Space::TxnV2] {
            let accounts = salvaged.pairs.iter().filter(|((of, _), _)| *of == space);
            let gains =
                accounts.map(|(_, value)| balance_of(Some(value)).unwrap() - OPENING_BALANCE);
            assert_eq!(gains.sum::<i64>(), 0, "seed {seed}, {space}");
        }
        let mut has_lock = false;
        let kv = &cluster.store(1).engines.kv;
        let scanned = kv.scan(Cf::Lock, b"", None, Direction::Forward, &mut |_, _| {
            has_lock = true;
            ControlFlow::Break(())
        });
        scanned.unwrap();
        with_locks += u32::from(has_lock && !salvaged.pairs.is_empty());
    }
    assert!(with_locks >= by_tier(6, 20), "{with_locks}");
}

fn started(options: ClusterOptions) -> Cluster {
    let mut cluster = Cluster::new(options);
    assert!(cluster.run_until(Duration::from_secs(20), |cluster| {
        cluster.why_unconverged().is_none()
    }));
    cluster
}

#[test]
fn salvage_recovers_a_write_beyond_a_followers_commit_index() {
    let mut unapplied = 0;
    for seed in 0..5 {
        let mut cluster = started(ClusterOptions::new(3, seed));
        cluster.must(ClientOperation::Put("key".into(), "value".into()));
        let (region, mut followers) = (cluster.region_of(b"key").id, cluster.store_ids());
        followers.retain(|id| Some(*id) != cluster.leader_of(region));
        let salvaged = salvage_stores(&mut cluster, &followers);
        assert_eq!(salvaged.pairs[&(Space::RawV1, "key".into())], "value");
        let key = keys::raw_key(RawSpace::RawV1, b"key");
        let lacks = |id: &u64| {
            cluster
                .store(*id)
                .engines
                .kv
                .get(Cf::Raw, &key)
                .unwrap()
                .is_none()
        };
        unapplied += u32::from(followers.iter().all(lacks));
    }
    assert!(unapplied > 0);
}

/// Cuts the power at each stage of a merge: after each change of a replica's merge status, and
/// after writes to the merged region. A follower may lack the latest writes, so the test first
/// waits for the replicas to converge.
#[test]
fn salvage_of_any_store_during_a_merge_keeps_the_data_of_both_regions() {
    let mut reached = BTreeSet::new();
    for changes in 1..=16 {
        let mut cluster = started(ClusterOptions::new(3, changes % 3).with_scheduling());
        let limit = Duration::from_secs(20);
        assert!(cluster.run_until(limit, |cluster| cluster.why_not_upgraded().is_none()));
        let target = cluster.region_of(b"b").id;
        cluster.split_region(target, vec!["b".into()]);
        assert!(cluster.run_until(limit, |cluster| cluster.region_of(b"a").id != target));
        let source = cluster.region_of(b"a").id;
        let write = |cluster: &mut Cluster, value| {
            ["a", "c"]
                .into_iter()
                .for_each(|key| cluster.put(key, value));
            assert!(cluster.run_until(limit, |cluster| cluster.why_unconverged().is_none()));
        };
        write(&mut cluster, "before");
        // Returns a pair for each store. The first element is whether the target region expects the
        // merge. The second is `(frozen, sealed)` for the source region, or `None` if the source no
        // longer exists.
        let states = |cluster: &Cluster| {
            [1, 2, 3].map(|id| {
                let kv = &cluster.store(id).engines.kv;
                let status = |id| read_live_region(kv, id).unwrap().map(|(_, status)| status);
                let source = status(source).map(|of| (of.frozen.is_some(), of.is_sealed));
                (status(target).unwrap().expects.is_some(), source)
            })
        };
        let is_merged = |cluster: &Cluster| states(cluster) == [(false, None); 3];
        // A user takes the region's ID from the scheduler. Until that has the split, it would take the
        // request for a merge that is already complete.
        let is_listed = |cluster: &Cluster| {
            let leader = cluster.control_of(cluster.leader_of(1)?)?.leading()?;
            leader.inspect(|state| state.directory().by_id(source).map(drop))
        };
        assert!(cluster.run_until(limit, |cluster| is_listed(cluster).is_some()));
        cluster.merge_region(source);
        for _ in 0..changes {
            let before = states(&cluster);
            assert!(cluster.run_until(limit, |now| states(now) != before || is_merged(now)));
        }
        reached.extend(states(&cluster));
        let mut value = "before";
        if is_merged(&cluster) {
            value = "after";
            write(&mut cluster, value);
        }
        for ids in [&[1, 2, 3][..], &[1], &[2], &[3]] {
            let salvaged = salvage_stores(&mut cluster, ids);
            assert_eq!(
                (salvaged.header.missing, salvaged.warnings),
                (vec![], vec![])
            );
            let values = Vec::from_iter(salvaged.pairs.into_values());
            assert_eq!(values, [value; 2], "{changes} changes, stores {ids:?}");
        }
    }
    let sources = [(false, false), (true, false), (true, true)];
    let expected = sources.map(|source| (true, Some(source)));
    assert!(
        reached.contains(&(false, None)) && expected.iter().all(|state| reached.contains(state)),
        "{reached:?}"
    );
}

#[test]
fn ranges_without_a_replica_are_reported() {
    let mut cluster = started(ClusterOptions {
        replicas: 3,
        ..ClusterOptions::new(5, 1)
    });
    let salvaged = salvage_stores(&mut cluster, &[1]);
    let mut lost = 0;
    for region in &cluster.regions()[1..] {
        let is_lost = region.peers.iter().all(|peer| peer.store_id != 1);
        let mut missing = salvaged.header.missing.iter();
        let is_reported =
            missing.any(|gap| range_contains(&gap.start_key, &gap.end_key, &region.start_key));
        assert_eq!(is_reported, is_lost, "{region:?}");
        lost += u32::from(is_lost);
    }
    assert!(lost > 0);
}

#[test]
fn a_lock_whose_primary_key_is_missing_is_reported() {
    let mut cluster = started(ClusterOptions {
        replicas: 3,
        ..ClusterOptions::new(5, 1)
    });
    let key_where = |is_held: bool| {
        let holds = |key: &Bytes| {
            let region = cluster.region_of(&strata_keys::memcomparable::encode(key));
            region.peers.iter().any(|peer| peer.store_id == 1)
        };
        let mut keys = (0..=u8::MAX).map(|byte| Bytes::from(vec![byte]));
        keys.find(|key| holds(key) == is_held).unwrap()
    };
    let (held, lost) = (key_where(true), key_where(false));
    cluster.crash_store(1, Crash::Power);
    for (primary, warnings) in [(held.clone(), 0), (lost, 1)] {
        let lock = LockRecord {
            kind: Op::Del.into(),
            primary,
            start_ts: 1,
            ..LockRecord::default()
        };
        let mut batch = WriteBatch::new();
        batch.put(Cf::Lock, keys::mvcc_key(&held, None), lock.encode_to_vec());
        let kv = copy(&cluster.store(1).engines.kv);
        kv.write(&batch, Durability::Synced).unwrap();
        cluster.store_mut(1).engines.kv = kv;
        let found = salvage_stores(&mut cluster, &[1]).warnings;
        assert_eq!(found.len(), warnings, "{found:?}");
        assert!(
            found
                .iter()
                .all(|line| line.contains("outdated: 1 are locked"))
        );
    }
}

#[test]
fn bad_input_log_with_a_hole_is_replayed_up_to_the_hole() {
    let mut cluster = started(ClusterOptions::new(3, 1));
    let region = cluster.region_of(b"after").id;
    let leader = cluster.leader_of(region).unwrap();
    let before = copy(&cluster.store(leader).engines.kv);
    for key in ["before", "hole", "after", "zone"] {
        cluster.must(ClientOperation::Put(key.into(), "value".into()));
    }
    cluster.run_for(Duration::from_secs(1));
    let mut hole = WriteBatch::new();
    hole.delete(
        Cf::RaftLog,
        keys::raft_log(region, cluster.last_index(leader, region) - 1),
    );
    cluster.crash_store(leader, Crash::Kill);
    let engines = &mut cluster.store_mut(leader).engines;
    engines.raft.write(&hole, Durability::Synced).unwrap();
    engines.kv = before;
    let salvaged = salvage_stores(&mut cluster, &[leader]);
    assert_eq!(
        Vec::from_iter(salvaged.pairs.into_keys().map(|(_, key)| key)),
        ["before", "zone"]
    );
}

#[test]
fn salvage_warns_if_replaying_a_log_entry_hits_unreadable_data() {
    let mut cluster = Cluster::new(ClusterOptions::new(1, 0));
    cluster.put("a", "old");
    let kv = copy(&cluster.store(1).engines.kv);
    cluster.must(ClientOperation::Append("a".into(), "er".into()));
    cluster.put("b", "later");
    let (start, end) = keys::data_range(b"a", b"b");
    kv.corrupt(Cf::Raw, &start, &end);
    let store = cluster.store(1);
    let salvaged = salvage_survivors(&[Survivor {
        name: "store 1".to_owned(),
        store_id: 1,
        kv,
        raft: &store.engines.raft,
        snapshots: SnapshotManager::open(MemFiles::new(), u64::MAX).unwrap(),
    }]);
    let is_reported = |line: &String| line.contains("lacks the end of its log");
    assert!(
        salvaged.warnings.iter().any(is_reported),
        "{:?}",
        salvaged.warnings
    );
}
