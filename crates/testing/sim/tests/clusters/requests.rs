//! Deadlines and cancellation of requests, and writes that share log entries.

use crate::common::{SECOND, get_at, leader_at, ms, put_body, started, stored};
use bytes::Bytes;
use strata_proto::stratapb::RawSpace;
use strata_raftstore::{CommandOutcome, Error, RegionResponse};
use strata_sim::{AttemptResult, CallOptions, ClientOperation, Cluster, Mix, Scenario};

fn timeout(timeout: std::time::Duration) -> CallOptions {
    CallOptions {
        timeout,
        ..CallOptions::default()
    }
}

/// Starts a cluster whose stores are partitioned from each other and know no leader.
fn leaderless(seed: u64) -> Cluster {
    let mut cluster = started(3, seed);
    cluster.network.partition(&[&[1], &[2], &[3]]);
    cluster.run_for(3 * SECOND);
    cluster
}

fn assert_never_written(cluster: &mut Cluster, key: &str) {
    cluster.heal();
    cluster.put("k-after", "the region works");
    assert_eq!(cluster.get(key), None, "a refused write took effect");
    cluster.run_for(3 * SECOND);
    for store in 1..=3 {
        assert_eq!(stored(cluster, store, key), None, "store {store}");
    }
    cluster.finish_clean();
}

#[test]
fn parked_request_is_never_proposed_past_its_deadline() {
    let mut cluster = leaderless(1);
    let region = cluster.region_of(b"k").id;
    let calls: Vec<_> = (1..=3)
        .map(|store| cluster.call(store, region, put_body("k", "late"), &timeout(ms(120))))
        .collect();
    // Heal the network right after the deadline, while the requests are still parked.
    cluster.run_for(ms(125));
    cluster.network.heal();
    for call in calls {
        let result = cluster.wait_for(call);
        assert!(
            matches!(result, AttemptResult::Refused(Error::DeadlineExceeded)),
            "{result:?}"
        );
    }
    assert_never_written(&mut cluster, "k");
}

#[test]
fn parked_request_is_refused_if_no_leader_appears_in_time() {
    let mut cluster = leaderless(2);
    let region = cluster.region_of(b"k").id;
    let before = cluster.now();
    let call = cluster.call(1, region, put_body("k", "parked"), &timeout(5 * SECOND));
    let result = cluster.wait_for(call);
    assert!(
        matches!(
            result,
            AttemptResult::Refused(Error::NotLeader { leader: None, .. })
        ),
        "{result:?}"
    );
    let waited = cluster.now() - before;
    assert!(
        (ms(290)..ms(420)).contains(&waited),
        "parked for {waited:?}"
    );
    assert_never_written(&mut cluster, "k");
}

#[test]
fn parked_request_is_served_when_a_leader_appears() {
    let mut cluster = started(3, 3);
    let leader = leader_at(&mut cluster, "k");
    let region = cluster.region_of(b"k").id;
    let to_store_id = leader % 3 + 1;
    let body = strata_raftstore::RequestBody::TransferLeader { to_store_id };
    cluster.call(leader, region, body, &CallOptions::default());
    // During a leader transfer the old leader accepts no proposals.
    let put = cluster.call(
        leader,
        region,
        put_body("k", "waited"),
        &CallOptions::default(),
    );
    let result = cluster.wait_for(put);
    match result {
        AttemptResult::Responded(RegionResponse::Written(_)) => {
            let value = get_at(&mut cluster, to_store_id, "k", true);
            assert_eq!(
                value.expect("a replica read").as_deref(),
                Some(&b"waited"[..])
            );
        }
        AttemptResult::Refused(Error::NotLeader {
            leader: Some(new), ..
        }) => {
            assert_eq!(new.store_id, to_store_id);
        }
        other => panic!("{other:?}"),
    }
    cluster.finish_clean();
}

#[test]
fn write_cancelled_before_its_proposal_never_takes_effect() {
    let mut cluster = leaderless(4);
    let region = cluster.region_of(b"k").id;
    let call = cluster.call(
        1,
        region,
        put_body("k", "cancelled"),
        &CallOptions::default(),
    );
    cluster.run_for(ms(50));
    cluster.cancel(call);
    cluster.network.heal();
    let result = cluster.wait_for(call);
    assert!(
        matches!(result, AttemptResult::Refused(Error::Cancelled)),
        "{result:?}"
    );
    assert_never_written(&mut cluster, "k");
}

#[test]
fn cancelled_writes_keep_the_history_linearizable() {
    let mut cancelled = 0;
    for seed in 0..6 {
        let report = Scenario {
            stores: 3,
            mix: Mix::all(),
            cancelled: 0.5,
            rounds: 1,
            round: 3 * SECOND,
            ..Scenario::new(seed)
        }
        .run_clean();
        cancelled += report.counters.cancelled_proposals;
    }
    assert!(cancelled >= 100, "only {cancelled} cancelled proposals");
}

fn swap(key: &str, expected: Option<&str>, new: &str) -> strata_raftstore::RequestBody {
    ClientOperation::CompareAndSwap {
        key: key.to_owned().into(),
        expected: expected.map(|value| value.to_owned().into()),
        new: Some(new.to_owned().into()),
    }
    .body(RawSpace::RawV1)
}

#[test]
fn small_writes_share_log_entries_but_get_individual_results() {
    let mut cluster = started(3, 6);
    let leader = leader_at(&mut cluster, "k");
    let region = cluster.region_of(b"k").id;
    // The leader is paused while the writes arrive, so it finds all of them in its inbox.
    cluster.pause_store(leader, ms(30));
    let options = CallOptions::default();
    let first = cluster.last_index(leader, region);
    let mut calls = Vec::new();
    for number in 0..20 {
        let new = format!("v{number}");
        calls.push(cluster.call(leader, region, swap("k", None, &new), &options));
        calls.push(cluster.call(
            leader,
            region,
            put_body(&format!("k{number}"), &new),
            &options,
        ));
    }
    let mut winners: Vec<Bytes> = Vec::new();
    let mut lost = 0;
    for (place, call) in calls.into_iter().enumerate() {
        match cluster.wait_for(call) {
            AttemptResult::Responded(RegionResponse::Written(outcomes)) => match &outcomes[..] {
                [CommandOutcome::Done] => {}
                [
                    CommandOutcome::CompareAndSwap {
                        succeeded: true,
                        previous: None,
                    },
                ] => {
                    winners.push(format!("v{}", place / 2).into());
                }
                [
                    CommandOutcome::CompareAndSwap {
                        succeeded: false,
                        previous: Some(was),
                    },
                ] => {
                    assert!(
                        winners.is_empty() || winners[0] == was,
                        "another winner: {was:?}"
                    );
                    lost += 1;
                }
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((winners.len(), lost), (1, 19));
    assert_eq!(
        get_at(&mut cluster, leader, "k", false),
        Ok(Some(winners[0].clone()))
    );
    let entries = cluster.last_index(leader, region) - first;
    assert!(entries <= 10, "40 writes took {entries} entries");
    cluster.finish_clean();
}

#[test]
fn concurrent_swaps_are_linearizable() {
    let mut failed = 0;
    for seed in 0..4 {
        let report = Scenario {
            stores: 3,
            clients: 8,
            mix: Mix {
                get: 3,
                swap: 5,
                ..Mix::none()
            },
            unreliable: seed % 2 == 1,
            rounds: 1,
            round: 3 * SECOND,
            ..Scenario::new(seed)
        }
        .run_clean();
        failed += report.counters.swaps_failed;
    }
    assert!(failed >= 100, "only {failed} failed swaps");
}
