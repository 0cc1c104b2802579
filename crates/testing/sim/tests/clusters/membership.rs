//! Membership changes under faults and client load: joint changes swap roles, leaders become
//! learners, peers are removed and replaced, and stores lose power in between.
//!
//! The tests with fixed seeds come from TinyKV project 3B. For the first two tests,
//! `SIM_SEEDS=A..B` runs other seeds. A failing seed is printed.

use std::panic::catch_unwind;
use std::time::Duration;

use crate::common::peers::{change_peers, region_at_leader, replace_for, settle, swap_roles};
use crate::common::{SECOND, leader_at, move_leader, ms, seeds_or, started, stored};
use crate::runners::{run_region_changes, use_short_logs};
use strata_proto::metapb::{Peer, PeerRole};
use strata_raftstore::{PeerChange, PeerChangeKind, StoreOptions};
use strata_sim::{Cluster, FaultKind, Scenario};

/// The default seeds.
const SEEDS: std::ops::Range<u64> = 1..21;
/// The first ID for new peers. It is higher than all IDs that are assigned at bootstrap.
const FIRST_NEW_ID: u64 = 1_000_000;

fn scenario(seed: u64) -> Scenario {
    Scenario {
        clients: 4,
        rounds: 2,
        unreliable: true,
        crashes: true,
        faults: vec![
            FaultKind::PowerCut,
            FaultKind::Kill,
            FaultKind::IsolateLeader,
        ],
        // Keep the logs short, so that a store needs a snapshot to catch up after a crash.
        store: StoreOptions {
            log_gc_count_limit: 5,
            log_gc_threshold: 5,
            log_gc_tick_interval: ms(50),
            // A peer may have been removed while its store was down. After `peer_stale_time`, such
            // a peer asks whether it still belongs to the region.
            peer_stale_time: Duration::from_secs(1),
            ..StoreOptions::default()
        },
        ..Scenario::new(seed)
    }
}

/// Swaps the roles of peers under faults. Returns the numbers of acknowledged changes and installed
/// snapshots.
fn swap_roles_under_faults(seed: u64) -> (u64, u64) {
    let mut applied = 0;
    let mut cluster = scenario(seed).run_rounds_with(|cluster| {
        for turn in 0..12 {
            cluster.run_for(ms(150));
            let region_id = cluster.regions()[turn % cluster.regions().len()].id;
            if let Some((leader, region)) = region_at_leader(cluster, region_id) {
                let changes = swap_roles(&region, leader, turn + seed as usize);
                applied += u64::from(change_peers(cluster, leader, region_id, changes));
            }
        }
    });
    cluster.heal();
    let joint = |cluster: &Cluster| {
        let regions = cluster.regions().iter();
        let mut at_leaders = regions.map(|region| region_at_leader(cluster, region.id));
        at_leaders.any(|found| {
            found.is_none_or(|(_, region)| {
                let mut roles = region.peers.iter().map(|peer| peer.role());
                roles.any(|role| !matches!(role, PeerRole::Voter | PeerRole::Learner))
            })
        })
    };
    let left = cluster.run_until(Duration::from_secs(30), |cluster| !joint(cluster));
    assert!(
        left,
        "seed {seed}: a region never leaves its joint membership"
    );
    let report = cluster.finish_clean();
    println!("seed {seed}: {applied} changes, {report:?}");
    (applied, report.snapshots)
}

/// Replaces peers under faults. Every new peer needs a snapshot. Reads go to any replica and wait a
/// long time for a reader thread, so a replica's data may be cleared while a read is waiting.
fn replace_peers_under_faults(seed: u64) -> (u64, u64) {
    let mut scenario = Scenario {
        clerks: seed.is_multiple_of(2),
        mix: crate::common::random_keys(),
        replica_reads: 0.5,
        ..scenario(seed)
    };
    if seed.is_multiple_of(3) {
        scenario.faults = FaultKind::ALL.to_vec();
    }
    let (mut applied, mut new_ids) = (0, FIRST_NEW_ID);
    let mut cluster = scenario.run_rounds_with(|cluster| {
        cluster.options.membership_changes = true;
        for store in cluster.store_ids() {
            cluster.store_mut(store).disk.read = (ms(0), ms(200));
        }
        applied += replace_for(cluster, 24, &mut new_ids);
    });
    let settled = settle(&mut cluster, &mut new_ids);
    assert!(
        settled,
        "seed {seed}: the regions do not get their peers back"
    );
    let report = cluster.finish_clean();
    println!("seed {seed}: {applied} changes, {report:?}");
    (applied, report.snapshots)
}

/// Calls `run` for every seed. Returns the number of seeds, the total number of membership changes,
/// and the total number of installed snapshots.
fn run_seeds(run: impl Fn(u64) -> (u64, u64) + std::panic::RefUnwindSafe) -> (u64, u64, u64) {
    let seeds = seeds_or(SEEDS);
    let count = seeds.end - seeds.start;
    let (mut applied, mut snapshots, mut failed) = (0, 0, Vec::new());
    for seed in seeds {
        match catch_unwind(|| run(seed)) {
            Ok((changes, installed)) => {
                applied += changes;
                snapshots += installed;
            }
            Err(_) => failed.push(seed),
        }
    }
    println!("{count} seeds, {applied} changes, {snapshots} snapshots");
    assert!(
        failed.is_empty(),
        "failing seeds: {failed:?}; reproduce with SIM_SEEDS=SEED..SEED+1"
    );
    (count, applied, snapshots)
}

#[test]
fn conf_change_under_faults_loses_no_writes() {
    let (count, applied, snapshots) = run_seeds(swap_roles_under_faults);
    assert!(applied > 3 * count, "only {applied} changes were made");
    assert!(snapshots * 10 > count, "only {snapshots} snapshots");
}

#[test]
fn replacing_peers_under_faults_loses_no_writes() {
    let (count, applied, snapshots) = run_seeds(replace_peers_under_faults);
    assert!(applied > 3 * count, "only {applied} changes were made");
    assert!(snapshots > count, "only {snapshots} snapshots");
}

const MOVES: &[FaultKind] = &[FaultKind::MovePeers];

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
    panic!("{kind:?} of {peer:?} never completes");
}

fn peer_on(cluster: &Cluster, store: u64) -> Option<Peer> {
    let region = cluster.current_region(cluster.region_of(b"k").id);
    region.peer_on(store).copied()
}

/// A member is removed, and a new member is added on the same store. That store must hold the
/// region's data only while it hosts a member of the region.
#[test]
fn basic_conf_change_replaces_a_member() {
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

/// The leader transfers its leadership and is then removed. The remaining members continue to serve
/// without a pause.
#[test]
fn conf_change_removes_the_former_leader() {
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
fn conf_changes_recover_from_crashes_with_one_client() {
    run_region_changes(304, MOVES, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn conf_changes_recover_from_crashes_with_many_clients() {
    run_region_changes(305, MOVES, |scenario| {
        scenario.clients = 20;
        scenario.crashes = true;
    });
}

#[test]
fn conf_changes_lose_no_writes_on_an_unreliable_network() {
    run_region_changes(306, MOVES, |scenario| scenario.unreliable = true);
}

#[test]
fn conf_changes_recover_from_crashes_on_an_unreliable_network() {
    run_region_changes(307, MOVES, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn conf_changes_with_snapshots_recover_on_an_unreliable_network() {
    run_region_changes(308, MOVES, |scenario| {
        use_short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn conf_changes_with_snapshots_recover_from_concurrent_partitions_and_unreliable_links() {
    run_region_changes(309, MOVES, |scenario| {
        use_short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
        scenario.partitions = true;
    });
}
