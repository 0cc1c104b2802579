//! Stores whose flushes wait for a long compaction.

use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::RawSpace;
use strata_raftstore::{Error, PeerChange, PeerChangeKind};
use strata_sim::{
    AttemptResult, CallOptions, ClientOperation, Cluster, ClusterOptions, Crash, SlowFlushes,
};
use strata_storage::{Cf, ReadView, keys, read_raft_state, read_region_state};

use crate::common::peers::change_peers;
use crate::common::{
    SECOND, move_leader, ms, put_body, seeds_or, short_logs, started_with, stored, truncated,
};

/// Starts a cluster whose stores have one apply shard. The keys "z" and "k" are in different
/// regions.
fn start(stores: u64, seed: u64) -> Cluster {
    let mut store = short_logs(10);
    store.apply_shards = 1;
    let cluster = started_with(ClusterOptions {
        store,
        membership_changes: true,
        ..ClusterOptions::new(stores, seed)
    });
    assert_ne!(cluster.region_of(b"z").id, cluster.region_of(b"k").id);
    cluster
}

#[track_caller]
fn assert_applies_other_region(cluster: &mut Cluster, id: u64) {
    cluster.put("z", "applied");
    assert!(cluster.run_until(5 * SECOND, |cluster| stored(cluster, id, "z").is_some()));
}

/// Waits until store 3 has written `state` for the region of "k". Checks that the store continues
/// with its other regions and keeps this region's log, and then ends the wait.
fn check_waiting(mut cluster: Cluster, state: PeerState) {
    let region_id = cluster.region_of(b"k").id;
    let engines = cluster.store(3).engines.clone();
    assert!(cluster.run_until(20 * SECOND, |_| {
        read_region_state(&engines.kv, region_id)
            .unwrap()
            .unwrap()
            .state()
            == state
    }));
    let last_index = || {
        read_raft_state(&engines.raft, region_id)
            .unwrap()
            .map(|log| log.last_index)
    };
    let before = last_index().unwrap();
    cluster.run_for(5 * SECOND);
    assert_applies_other_region(&mut cluster, 3);
    let durable = read_region_state(&engines.kv.durable(), region_id).unwrap();
    assert_eq!(durable.unwrap().state(), PeerState::Normal);
    assert_eq!(last_index(), Some(before));
    if cluster.options.seed.is_multiple_of(2) {
        cluster.crash_store(3, Crash::Power);
    } else {
        SlowFlushes::start(&mut cluster, 3, ms(0));
        assert!(cluster.run_until(SECOND, |_| last_index() != Some(before)));
    }
    cluster.finish_clean();
}

#[test]
fn crash_rule_removed_peer_keeps_its_log_during_a_slow_flush_and_blocks_no_region() {
    for seed in seeds_or(0..4) {
        let mut cluster = start(3, seed);
        move_leader(&mut cluster, "k", 1);
        cluster.put("k", "v");
        SlowFlushes::start(&mut cluster, 3, 100 * SECOND);
        let region = cluster.region_of(b"k").clone();
        let peer = *region.peers.iter().find(|peer| peer.store_id == 3).unwrap();
        let kind = PeerChangeKind::Remove;
        assert!(change_peers(
            &mut cluster,
            1,
            region.id,
            vec![PeerChange { kind, peer }]
        ));
        check_waiting(cluster, PeerState::Tombstone);
    }
}

#[test]
fn crash_rule_install_keeps_the_log_during_a_slow_flush_and_blocks_no_region() {
    for seed in seeds_or(0..4) {
        let mut cluster = start(3, seed);
        move_leader(&mut cluster, "k", 1);
        SlowFlushes::start(&mut cluster, 3, 100 * SECOND);
        cluster.network.isolate(3, &[1, 2, 3]);
        for number in 0..30 {
            cluster.put("k", &number.to_string());
        }
        cluster.run_for(2 * SECOND);
        cluster.network.heal();
        check_waiting(cluster, PeerState::Applying);
    }
}

#[test]
fn crash_rule_skipped_command_holds_only_its_region_until_the_flush() {
    for seed in seeds_or(0..4) {
        let mut cluster = start(1, seed);
        cluster.put("k", "v");
        let region_id = cluster.region_of(b"k").id;
        cluster.corrupt_keys(1, b"k", b"k0");
        let flushed_at = cluster.now() + SECOND;
        SlowFlushes::start(&mut cluster, 1, SECOND);
        let options = CallOptions {
            timeout: 5 * SECOND,
            ..CallOptions::default()
        };
        let append = ClientOperation::Append("k".into(), "+".into()).body(RawSpace::RawV1);
        let skipped = cluster.call(1, region_id, append, &options);
        cluster.run_for(ms(100));
        let later = cluster.call(1, region_id, put_body("k1", "later"), &options);
        cluster.run_for(ms(100));
        assert_applies_other_region(&mut cluster, 1);
        assert_eq!(stored(&cluster, 1, "k1"), None);
        let result = cluster.wait_for(skipped);
        assert!(
            matches!(result, AttemptResult::Refused(Error::Unreadable(_))),
            "{result:?}"
        );
        assert!(cluster.now() >= flushed_at);
        assert!(matches!(
            cluster.wait_for(later),
            AttemptResult::Responded(_)
        ));
        cluster.finish_clean();
    }
}

#[test]
fn halted_replica_keeps_the_entries_that_its_leader_has_compacted() {
    for seed in seeds_or(0..2) {
        let mut cluster = start(3, seed);
        move_leader(&mut cluster, "k", 1);
        cluster.put("k", "v");
        cluster.run_for(SECOND);
        let region_id = cluster.region_of(b"k").id;
        let halted_at = cluster.last_index(3, region_id) + 1;
        cluster.corrupt_keys(3, b"k", b"k0");
        let append = ClientOperation::Append("k".into(), "+".into());
        assert!(cluster.execute(append, 5 * SECOND).is_some());
        for number in 0..30 {
            cluster.put("k1", &number.to_string());
            cluster.run_for(ms(100));
        }
        assert!(truncated(&cluster, 1, region_id) > halted_at);
        assert_eq!(stored(&cluster, 3, "k1"), None);
        let last = cluster.last_index(1, region_id);
        cluster.run_for(SECOND);
        cluster.crash_store(3, Crash::Power);
        let raft = &cluster.store(3).engines.raft;
        for index in halted_at..=last {
            let entry = raft.get(Cf::RaftLog, &keys::raft_log(region_id, index));
            assert!(entry.unwrap().is_some(), "seed {seed}: entry {index}");
        }
        cluster.finish_clean();
    }
}
