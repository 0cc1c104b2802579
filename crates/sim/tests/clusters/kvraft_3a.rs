//! The scenarios of MIT 6.824, lab 3A, on simulated clusters: clerks repeat lost requests, and every
//! write is executed exactly once.
//!
//! The production clerk decides. All attempts of a write are one operation in the history, so a write
//! that was executed twice makes it not linearizable. The tests also check directly that each appended
//! piece is in the value once, and in order.

use std::time::Duration;

use crate::common::{SECOND, appends, check_pieces, leader_at, ms, random_keys, started, stored};
use bytes::Bytes;
use strata_raftstore::{RegionResponse, StoreOptions};
use strata_sim::{ClientOperation, Cluster, FaultKind, Scenario, Workload};

/// Number of runs, each with the next seed, of which one must make enough progress. That depends on how long
/// there is no leader.
const RUNS: u64 = 10;

/// Plays a scenario until a run has made enough progress, and checks every run.
fn run_scenario(seed: u64, change: impl Fn(&mut Scenario)) {
    let gets_on = (seed..seed + RUNS).any(|seed| play(seed, &change));
    assert!(
        gets_on,
        "seeds {seed} to {}: too few operations were acknowledged",
        seed + RUNS - 1
    );
}

/// Plays one run; returns whether enough operations were acknowledged.
fn play(seed: u64, change: impl Fn(&mut Scenario)) -> bool {
    let mut scenario = Scenario {
        mix: appends(),
        clerks: true,
        round: 5 * SECOND,
        ..Scenario::new(seed)
    };
    change(&mut scenario);
    let mut cluster = scenario.play();
    let report = cluster.finish_clean();
    if scenario.mix == appends() {
        let pieces = check_pieces(&mut cluster);
        assert!(pieces > 0, "seed {seed}: nothing was appended");
    }
    println!("{report:?}");
    report.acknowledged >= scenario.clients * u64::from(scenario.rounds) * 5
}

fn put(key: &str, value: &str) -> ClientOperation {
    ClientOperation::Put(key.to_owned().into(), value.to_owned().into())
}

#[test]
fn one_client() {
    run_scenario(31, |scenario| scenario.clients = 1);
}

#[test]
fn many_clients() {
    run_scenario(32, |_| {});
}

#[test]
fn unreliable_many_clients() {
    run_scenario(33, |scenario| scenario.unreliable = true);
}

/// Five clerks append to one key while messages, requests and answers are lost. The value contains each
/// piece once, and the pieces of one clerk in order.
#[test]
fn concurrent_append_to_same_key() {
    let mut cluster = started(3, 34);
    cluster
        .network
        .set_weather(strata_sim::Weather::unreliable());
    cluster.options.client_loss = 0.1;
    let (clerks, appends) = (5, 10);
    let key = Bytes::from_static(b"k");
    for _ in 0..clerks {
        let clerk = cluster.add_clerk(None);
        for number in 0..appends {
            let piece = format!("{clerk}.{number};");
            cluster.order(clerk, ClientOperation::Append(key.clone(), piece.into()));
        }
    }
    let done = cluster.run_until(60 * SECOND, Cluster::clients_are_idle);
    assert!(done, "the clerks are not done");
    cluster.heal();
    let pieces = check_pieces(&mut cluster);
    assert_eq!(pieces, clerks * appends);
    cluster.finish_clean();
}

/// A majority and a minority with the former leader; the clerk of each side.
fn divided(seed: u64) -> (Cluster, Vec<u64>, Vec<u64>) {
    let mut cluster = started(5, seed);
    cluster.put("k", "13");
    let leader = leader_at(&mut cluster, "k");
    let mut others: Vec<u64> = (1..=5).filter(|store| *store != leader).collect();
    let majority = others.split_off(1);
    let minority = vec![leader, others[0]];
    cluster.network.partition(&[&minority, &majority]);
    // The former leader may serve reads until its lease ends, since there is no other leader before.
    cluster.run_for(SECOND);
    (cluster, majority, minority)
}

#[test]
fn progress_in_majority() {
    let (mut cluster, majority, minority) = divided(35);
    let clerk = cluster.add_clerk(None);
    cluster.order(clerk, put("k", "14"));
    cluster.order(clerk, ClientOperation::Get("k".into()));
    let done = cluster.run_until(10 * SECOND, |cluster| cluster.has_done_all(clerk));
    assert!(done, "the majority does not go on");
    match cluster.last_answer(clerk) {
        Some(RegionResponse::Value(Some(value))) => assert_eq!(&value[..], b"14"),
        other => panic!("{other:?}"),
    }
    let region = cluster.region_of(b"k").id;
    let leader = cluster.leader_of(region).unwrap();
    assert!(majority.contains(&leader), "store {leader} leads");
    for store in minority {
        assert_eq!(stored(&cluster, store, "k").as_deref(), Some(&b"13"[..]));
    }
    cluster.network.heal();
    cluster.finish_clean();
}

#[test]
fn no_progress_in_minority() {
    let (mut cluster, majority, minority) = divided(36);
    // No client reaches the majority.
    for store in &majority {
        cluster.crash_store(*store, strata_sim::Crash::Kill);
    }
    let writer = cluster.add_clerk(None);
    cluster.order(writer, put("k", "15"));
    let reader = cluster.add_clerk(None);
    cluster.order(reader, ClientOperation::Get("k".into()));
    cluster.run_for(5 * SECOND);
    assert!(
        !cluster.has_done_all(writer),
        "a minority acknowledged a put"
    );
    assert!(!cluster.has_done_all(reader), "a minority answered a get");
    for store in minority {
        assert_eq!(stored(&cluster, store, "k").as_deref(), Some(&b"13"[..]));
    }
    cluster.finish_clean();
}

#[test]
fn completion_after_heal() {
    let (mut cluster, majority, _) = divided(37);
    for store in &majority {
        cluster.crash_store(*store, strata_sim::Crash::Kill);
    }
    let writer = cluster.add_clerk(None);
    cluster.order(writer, put("k", "15"));
    let reader = cluster.add_clerk(None);
    cluster.order(reader, ClientOperation::Get("k".into()));
    cluster.run_for(3 * SECOND);
    assert!(!cluster.has_done_all(writer) && !cluster.has_done_all(reader));
    cluster.heal();
    let done = cluster.run_until(10 * SECOND, Cluster::clients_are_idle);
    assert!(done, "the clerks do not get done");
    assert_eq!(cluster.get("k").as_deref(), Some(&b"15"[..]));
    // The clerk has sent its put many times. The log holds it as often, but it was executed once.
    cluster.finish_clean();
}

#[test]
fn partitions_one_client() {
    run_scenario(38, |scenario| {
        scenario.clients = 1;
        scenario.partitions = true;
    });
}

#[test]
fn partitions_many_clients() {
    run_scenario(39, |scenario| scenario.partitions = true);
}

#[test]
fn restarts_one_client() {
    run_scenario(40, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn restarts_many_clients() {
    run_scenario(41, |scenario| scenario.crashes = true);
}

#[test]
fn restarts_partitions_many_clients() {
    run_scenario(42, |scenario| {
        scenario.partitions = true;
        scenario.crashes = true;
    });
}

#[test]
fn unreliable_restarts_partitions_random_keys() {
    run_scenario(142, |scenario| {
        scenario.mix = random_keys();
        scenario.clients = 7;
        scenario.unreliable = true;
        scenario.partitions = true;
        scenario.crashes = true;
        scenario.faults = vec![
            FaultKind::Kill,
            FaultKind::PowerCut,
            FaultKind::Transfer,
            FaultKind::IsolateLeader,
        ];
    });
}

/// An operation takes at most a third of a heartbeat interval, so replication does not wait for heartbeats.
#[test]
fn ops_complete_fast_enough() {
    let mut cluster = started(3, 44);
    let clerk = cluster.add_clerk(None);
    let count = 1_000;
    let key = Bytes::from_static(b"k");
    for number in 0..count {
        let piece = format!("{clerk}.{number};");
        cluster.order(clerk, ClientOperation::Append(key.clone(), piece.into()));
    }
    let begun = cluster.now();
    let done = cluster.run_until(60 * SECOND, |cluster| cluster.has_done_all(clerk));
    assert!(done, "{count} operations take longer than a minute");
    let each = (cluster.now() - begun) / count;
    let options = StoreOptions::default();
    let heartbeat = options.tick_interval * options.heartbeat_ticks as u32;
    assert!(each < heartbeat / 3, "an operation takes {each:?}");
    assert_eq!(check_pieces(&mut cluster), count as usize);
    cluster.finish_clean();
}

/// Sessions expire while their clerks work. Operations that were not sent before continue in a new
/// session; the outcome of the others is reported as unknown.
#[test]
fn sessions_expire_under_clerks_that_go_on() {
    let mut scenario = Scenario {
        mix: appends(),
        clerks: true,
        clients: 6,
        unreliable: true,
        partitions: true,
        ..Scenario::new(45)
    };
    scenario.store.max_sessions_per_region = 2;
    scenario.store.session_ttl = ms(300);
    let mut cluster = scenario.play();
    cluster.finish_clean();
    assert!(check_pieces(&mut cluster) > 0);
}

/// The session table holds one session for each clerk, however many operations it executes.
#[test]
fn table_of_sessions_is_bounded() {
    let mut cluster = started(3, 46);
    let limit = StoreOptions::default().max_sessions_per_region;
    assert!(limit > 3);
    for _ in 0..5 {
        let keys = vec![vec![Bytes::from_static(b"k")]];
        let mut workload = Workload::new(keys, appends());
        workload.left = Some(20);
        cluster.add_clerk(Some(workload));
    }
    assert!(cluster.run_until(30 * SECOND, Cluster::clients_are_idle));
    cluster.run_for(Duration::from_millis(500));
    let region = cluster.region_of(b"k").id;
    for store in 1..=3 {
        assert_eq!(sessions_on(&cluster, store, region), 5, "store {store}");
    }
    cluster.finish_clean();
}

/// Records of sessions in a store's engine.
fn sessions_on(cluster: &Cluster, store: u64, region_id: u64) -> usize {
    use strata_storage::{Cf, Direction, ReadView, keys};
    let (start, end) = keys::session_range(region_id);
    let mut count = 0;
    let kv = &cluster.store(store).engines.kv;
    kv.scan(
        Cf::Raft,
        &start,
        Some(&end),
        Direction::Forward,
        &mut |_, _| {
            count += 1;
            std::ops::ControlFlow::Continue(())
        },
    )
    .unwrap();
    count
}
