//! During a network partition, only the majority makes progress, and no write is lost or repeated.
//!
//! The scenarios come from TinyKV project 2B and MIT 6.824 lab 3A.

use crate::common::{SECOND, leader_at, ms, started, stored};
use crate::runners::{run_clerks, run_clients};
use strata_raftstore::RegionResponse;
use strata_sim::{ClientOperation, Cluster};

#[test]
fn majority_keeps_serving_during_one_partition() {
    let mut cluster = started(5, 4);
    let leader = leader_at(&mut cluster, "k1");
    let others: Vec<u64> = (1..=5).filter(|store| *store != leader).collect();
    let key = b"k1".as_slice();
    cluster.put("k0", "before");

    // The leader is in the majority: reads and writes continue, and the minority does not receive
    // the writes.
    cluster
        .network
        .partition(&[&[leader, others[0], others[1]], &[others[2], others[3]]]);
    cluster.put("k1", "v1");
    assert_eq!(cluster.get("k1").as_deref(), Some(&b"v1"[..]));
    assert_eq!(stored(&cluster, others[2], "k1"), None);
    assert_eq!(stored(&cluster, others[3], "k1"), None);
    cluster.network.heal();
    cluster.run_for(2 * SECOND);

    // The leader is in the minority: the majority elects a new leader and continues.
    let leader = leader_at(&mut cluster, "k1");
    let others: Vec<u64> = (1..=5).filter(|store| *store != leader).collect();
    cluster
        .network
        .partition(&[&[leader, others[0]], &[others[1], others[2], others[3]]]);
    assert_eq!(cluster.get("k1").as_deref(), Some(&b"v1"[..]));
    cluster.put("k1", "changed");
    let region = cluster.region_of(key).id;
    let new_leader = cluster
        .leader_of(region)
        .expect("a leader acknowledged the put");
    assert!(
        others[1..].contains(&new_leader),
        "store {new_leader} is in the minority"
    );
    assert_eq!(
        stored(&cluster, new_leader, "k1").as_deref(),
        Some(&b"changed"[..])
    );
    assert_eq!(stored(&cluster, leader, "k1").as_deref(), Some(&b"v1"[..]));

    // After the network is healed, the old leader catches up.
    cluster.network.heal();
    cluster.put("k2", "v2");
    let caught_up = cluster.run_until(5 * SECOND, |cluster| {
        stored(cluster, leader, "k2").as_deref() == Some(&b"v2"[..])
    });
    assert!(caught_up, "store {leader} does not catch up");
    assert_eq!(
        stored(&cluster, leader, "k1").as_deref(),
        Some(&b"changed"[..])
    );
    cluster.run_for(ms(100));
    cluster.finish_clean();
}

fn put(key: &str, value: &str) -> ClientOperation {
    ClientOperation::Put(key.to_owned().into(), value.to_owned().into())
}

/// Partitions a cluster so that the leader is in the minority. Returns the cluster, the majority
/// and the minority.
fn leader_in_minority(seed: u64) -> (Cluster, Vec<u64>, Vec<u64>) {
    let mut cluster = started(5, seed);
    cluster.put("k", "13");
    let leader = leader_at(&mut cluster, "k");
    let mut others: Vec<u64> = (1..=5).filter(|store| *store != leader).collect();
    let majority = others.split_off(1);
    let minority = vec![leader, others[0]];
    cluster.network.partition(&[&minority, &majority]);
    // Wait for the old leader's lease to expire, because until then it may legitimately serve
    // reads.
    cluster.run_for(SECOND);
    (cluster, majority, minority)
}

#[test]
fn clerk_makes_progress_in_the_majority() {
    let (mut cluster, majority, minority) = leader_in_minority(35);
    let clerk = cluster.add_clerk(None);
    cluster.order(clerk, put("k", "14"));
    cluster.order(clerk, ClientOperation::Get("k".into()));
    let done = cluster.run_until(10 * SECOND, |cluster| cluster.has_finished(clerk));
    assert!(done, "the majority makes no progress");
    match cluster.last_response(clerk) {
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
fn clerk_makes_no_progress_in_the_minority() {
    let (mut cluster, majority, minority) = leader_in_minority(36);
    // Stop the majority, so that clients can reach only the minority.
    for store in &majority {
        cluster.crash_store(*store, strata_sim::Crash::Kill);
    }
    let writer = cluster.add_clerk(None);
    cluster.order(writer, put("k", "15"));
    let reader = cluster.add_clerk(None);
    cluster.order(reader, ClientOperation::Get("k".into()));
    cluster.run_for(5 * SECOND);
    assert!(
        !cluster.has_finished(writer),
        "a minority acknowledged a put"
    );
    assert!(!cluster.has_finished(reader), "a minority served a get");
    for store in minority {
        assert_eq!(stored(&cluster, store, "k").as_deref(), Some(&b"13"[..]));
    }
    cluster.finish_clean();
}

#[test]
fn blocked_operations_run_to_completion_after_healing() {
    let (mut cluster, majority, _) = leader_in_minority(37);
    for store in &majority {
        cluster.crash_store(*store, strata_sim::Crash::Kill);
    }
    let writer = cluster.add_clerk(None);
    cluster.order(writer, put("k", "15"));
    let reader = cluster.add_clerk(None);
    cluster.order(reader, ClientOperation::Get("k".into()));
    cluster.run_for(3 * SECOND);
    assert!(!cluster.has_finished(writer) && !cluster.has_finished(reader));
    cluster.heal();
    let done = cluster.run_until(10 * SECOND, Cluster::clients_are_idle);
    assert!(done, "the clerks do not finish");
    assert_eq!(cluster.get("k").as_deref(), Some(&b"15"[..]));
    // The final checks verify that the put was executed only once, although the clerk sent it many
    // times.
    cluster.finish_clean();
}

#[test]
fn one_client_gets_linearizable_results_across_many_partitions() {
    run_clients(5, |scenario| {
        scenario.clients = 1;
        scenario.partitions = true;
    });
}

#[test]
fn many_clients_get_linearizable_results_across_many_partitions() {
    run_clients(6, |scenario| scenario.partitions = true);
}

#[test]
fn one_client_appends_exactly_once_across_partitions() {
    run_clerks(38, |scenario| {
        scenario.clients = 1;
        scenario.partitions = true;
    });
}

#[test]
fn many_clients_append_exactly_once_across_partitions() {
    run_clerks(39, |scenario| scenario.partitions = true);
}
