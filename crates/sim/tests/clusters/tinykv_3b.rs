//! The scenarios of TinyKV, project 3B, on simulated clusters: leader transfers, changes of members and
//! splits, alone and together with the faults of 2B and 2C.

use crate::common::peers::{change_peers, region_at_leader};
use crate::common::{SECOND, appends, leader_at, move_leader, ms, started, stored};
use bytes::Bytes;
use strata_proto::metapb::Peer;
use strata_raftstore::{PeerChange, PeerChangeKind, StoreOptions, find_peer_on};
use strata_sim::{Cluster, FaultKind, Scenario};

/// Plays a scenario whose regions change members or split all the time. Returns the number of splits.
fn run_scenario(seed: u64, kinds: &[FaultKind], change: impl FnOnce(&mut Scenario)) -> u64 {
    let mut scenario = Scenario {
        faults: kinds.to_vec(),
        round: 5 * SECOND,
        store: StoreOptions {
            // A peer that was removed while its store was down asks whether it still belongs to the region.
            peer_stale_time: SECOND,
            ..StoreOptions::default()
        },
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    let report = scenario.run_clean();
    println!("{report:?}");
    let splits = report.counters.splits;
    assert!(
        splits > 0
            || !(kinds.contains(&FaultKind::Split) || scenario.store.region_split_bytes == 1_000),
        "seed {seed}: nothing was split"
    );
    splits
}

const MOVES: &[FaultKind] = &[FaultKind::MovePeers];
const SPLITS: &[FaultKind] = &[FaultKind::Split];
const BOTH: &[FaultKind] = &[FaultKind::Split, FaultKind::MovePeers];

/// Logs of at most a hundred entries, so that new members, and stores after a crash, need snapshots.
fn short_logs(scenario: &mut Scenario) {
    scenario.store.log_gc_count_limit = 100;
    scenario.store.log_gc_threshold = 20;
    scenario.store.log_gc_tick_interval = ms(50);
}

#[test]
fn transfer_leader() {
    let mut cluster = started(5, 301);
    for (turn, store) in [3, 1, 5, 2].into_iter().enumerate() {
        move_leader(&mut cluster, "k", store);
        assert_eq!(leader_at(&mut cluster, "k"), store);
        cluster.put("k", &turn.to_string());
    }
    assert_eq!(cluster.get("k").as_deref(), Some(&b"3"[..]));
    cluster.finish_clean();
}

/// Changes the members of the region that holds `k`, with retries.
fn change(cluster: &mut Cluster, kind: PeerChangeKind, peer: Peer) {
    let region_id = cluster.region_of(b"k").id;
    for _ in 0..50 {
        if let Some((leader, _)) = region_at_leader(cluster, region_id)
            && change_peers(cluster, leader, region_id, vec![PeerChange { kind, peer }])
        {
            return;
        }
        cluster.run_for(ms(100));
    }
    panic!("{kind:?} of {peer:?} is never done");
}

fn peer_on(cluster: &Cluster, store: u64) -> Option<Peer> {
    let region = cluster.present_region(cluster.region_of(b"k").id);
    find_peer_on(&region, store).copied()
}

/// A member is removed, and another is added on the same store. Each holds the data only as long as it is a
/// member.
#[test]
fn basic_conf_change() {
    let mut cluster = started(5, 302);
    cluster.options.membership_changes = true;
    cluster.put("k", "1");
    let leader = leader_at(&mut cluster, "k");
    let store = leader % 5 + 1;
    let gone = peer_on(&cluster, store).expect("every store has a peer");
    change(&mut cluster, PeerChangeKind::Remove, gone);
    let cleared = cluster.run_until(5 * SECOND, |c| stored(c, store, "k").is_none());
    assert!(cleared, "store {store} keeps the data");
    cluster.put("k", "2");
    let id = cluster.take_peer_id();
    let new = Peer { id, ..gone };
    change(&mut cluster, PeerChangeKind::AddVoter, new);
    let whole = cluster.run_until(10 * SECOND, |c| {
        stored(c, store, "k").as_deref() == Some(&b"2"[..])
    });
    assert!(whole, "store {store} gets no data");
    cluster.finish_clean();
}

/// The leader transfers its leadership and is removed. The others continue at once.
#[test]
fn conf_change_remove_leader() {
    let mut cluster = started(5, 303);
    cluster.options.membership_changes = true;
    for turn in 0..3 {
        let leader = leader_at(&mut cluster, "k");
        let gone = peer_on(&cluster, leader).expect("it leads");
        let next = (1..=5).find(|store| *store != leader && peer_on(&cluster, *store).is_some());
        move_leader(&mut cluster, "k", next.expect("there are others"));
        change(&mut cluster, PeerChangeKind::Remove, gone);
        cluster.put("k", &turn.to_string());
    }
    assert_eq!(cluster.get("k").as_deref(), Some(&b"2"[..]));
    cluster.finish_clean();
}

#[test]
fn conf_change_recover() {
    run_scenario(304, MOVES, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn conf_change_recover_many_clients() {
    run_scenario(305, MOVES, |scenario| {
        scenario.clients = 20;
        scenario.crashes = true;
    });
}

#[test]
fn conf_change_unreliable() {
    run_scenario(306, MOVES, |scenario| scenario.unreliable = true);
}

#[test]
fn conf_change_unreliable_recover() {
    run_scenario(307, MOVES, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn conf_change_snapshot_unreliable_recover() {
    run_scenario(308, MOVES, |scenario| {
        short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn conf_change_snapshot_unreliable_recover_concurrent_partition() {
    run_scenario(309, MOVES, |scenario| {
        short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
        scenario.partitions = true;
    });
}

/// One region becomes two. Keys are where they were, in whichever part, and both parts go on while a
/// minority of the stores is away.
#[test]
fn one_split() {
    let mut cluster = started(5, 310);
    for n in 0..100 {
        cluster.put(&format!("k{n:02}"), &n.to_string());
    }
    let old = cluster.region_of(b"k50").clone();
    cluster.split_region(old.id, vec![Bytes::from_static(b"k50")]);
    let split = cluster.run_until(5 * SECOND, |cluster| {
        cluster.region_of(b"k49").id != cluster.region_of(b"k50").id
    });
    assert!(split, "region {} is not split", old.id);
    let (left, right) = (
        cluster.region_of(b"k49").clone(),
        cluster.region_of(b"k50").clone(),
    );
    assert_eq!(
        (left.end_key.clone(), right.id),
        (right.start_key.clone(), old.id)
    );
    assert_eq!(
        (left.start_key, right.end_key),
        (old.start_key, old.end_key)
    );
    cluster.network.partition(&[&[1, 2, 3], &[4, 5]]);
    for n in 0..100 {
        let key = format!("k{n:02}");
        assert_eq!(cluster.get(&key), Some(n.to_string().into()), "{key}");
        cluster.put(&key, "new");
    }
    cluster.finish_clean();
}

/// Regions split by themselves while clients write and stores lose power.
#[test]
fn split_by_size_recover() {
    run_scenario(317, &[FaultKind::PowerCut], |scenario| {
        // Every operation touches one key only, as a region may be split anywhere.
        scenario.mix = appends();
        scenario.store.region_split_bytes = 1_000;
        scenario.crashes = true;
    });
}

#[test]
fn split_recover() {
    run_scenario(311, SPLITS, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn split_recover_many_clients() {
    run_scenario(312, SPLITS, |scenario| {
        scenario.clients = 20;
        scenario.crashes = true;
    });
}

#[test]
fn split_unreliable() {
    run_scenario(313, SPLITS, |scenario| scenario.unreliable = true);
}

#[test]
fn split_unreliable_recover() {
    run_scenario(314, SPLITS, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn split_conf_change_snapshot_unreliable_recover() {
    run_scenario(315, BOTH, |scenario| {
        short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn split_conf_change_snapshot_unreliable_recover_concurrent_partition() {
    run_scenario(316, BOTH, |scenario| {
        short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
        scenario.partitions = true;
    });
}
