//! Small requests and heartbeats do not wait behind large writes.

use std::time::Duration;

use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::link_quality::Problem;
use strata_raftstore::{Error, RequestBody};
use strata_sim::{AttemptResult, CallId, CallOptions, Cluster, Crash, Link};

use crate::common::links::{connect, in_zones, problems, terms, topology};
use crate::common::{SECOND, move_leader, ms, put_body, seeds_or, stored};

const MIB: usize = 1 << 20;
/// Keys in two regions, both led by store 1.
const BULK: &str = "a";
const SMALL: &str = "y";

fn scenario(link: Link, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..1) {
        println!("seed {seed}");
        let mut cluster = in_zones(&["a", "b", "c"], seed, link);
        cluster.change_cluster(Change::Paused(true));
        assert!(cluster.run_until(10 * SECOND, Cluster::requests_have_ended));
        assert_ne!(
            cluster.region_of(BULK.as_bytes()).id,
            cluster.region_of(SMALL.as_bytes()).id
        );
        move_leader(&mut cluster, BULK, 1);
        move_leader(&mut cluster, SMALL, 1);
        cluster.run_for(2 * SECOND);
        run(&mut cluster);
        cluster.finish_clean();
    }
}

fn at_mbit(mbit: u64) -> Link {
    Link {
        kbit: mbit * 1000,
        ..Link::new(20)
    }
}

fn call(cluster: &mut Cluster, key: &str, body: RequestBody) -> CallId {
    let options = CallOptions {
        timeout: 60 * SECOND,
        ..CallOptions::default()
    };
    cluster.call(1, cluster.region_of(key.as_bytes()).id, body, &options)
}

fn begin_puts(cluster: &mut Cluster, count: usize, bytes: usize) -> Vec<CallId> {
    let value = "x".repeat(bytes);
    (0..count)
        .map(|_| call(cluster, BULK, put_body(BULK, &value)))
        .collect()
}

/// Waits until all calls have succeeded. Returns the slowest small put in the meantime.
fn complete(cluster: &mut Cluster, mut calls: Vec<CallId>) -> Duration {
    let mut slowest = Duration::ZERO;
    let check = |result: &AttemptResult| {
        assert!(matches!(result, AttemptResult::Responded(_)), "{result:?}")
    };
    while !calls.is_empty() {
        let (began, small) = (
            cluster.now(),
            call(cluster, SMALL, put_body(SMALL, "small")),
        );
        check(&cluster.wait_for(small));
        slowest = slowest.max(cluster.now() - began);
        calls.retain(|call| cluster.take_result(*call).inspect(check).is_none());
    }
    slowest
}

fn put_all(cluster: &mut Cluster, count: usize, bytes: usize) -> Duration {
    let calls = begin_puts(cluster, count, bytes);
    complete(cluster, calls)
}

#[test]
fn large_values_are_sent_once_and_cause_no_election() {
    scenario(at_mbit(8), |cluster| {
        let (before, carried) = (terms(cluster), cluster.network.carried_bytes(1, 2));
        for _ in 0..2 {
            let slowest = put_all(cluster, 4, 3 * MIB);
            assert!(slowest < ms(300), "{slowest:?}");
            assert_eq!((terms(cluster), problems(cluster)), (before, vec![]));
        }
        let copies = (cluster.network.carried_bytes(1, 2) - carried) as f64 / (24 * MIB) as f64;
        assert!((1.0..1.1).contains(&copies), "{copies}");
        let links = topology(cluster).bad_links;
        assert!(!links.is_empty());
        assert!(
            links
                .iter()
                .all(|link| link.problem() == Problem::Saturated && link.distance_us < 25_000),
            "{links:?}"
        );
    });
}

#[test]
fn small_write_waits_only_for_the_large_writes_of_its_own_region() {
    scenario(at_mbit(8), |cluster| {
        let mut calls = begin_puts(cluster, 16, MIB / 2);
        let value = "x".repeat(MIB / 2);
        calls.extend((0..8).map(|_| call(cluster, SMALL, put_body(SMALL, &value))));
        // By then, the flood limit has released all writes, and about 3 MiB of this region remain.
        cluster.run_for(2 * SECOND);
        let slowest = complete(cluster, calls);
        // With equal turns, they would take over 6 s.
        assert!((2 * SECOND..ms(4500)).contains(&slowest), "{slowest:?}");
    });
}

#[test]
fn store_that_lacks_many_bytes_is_not_ready_and_takes_no_leader() {
    scenario(Link::new(2), |cluster| {
        cluster.crash_store(3, Crash::Kill);
        put_all(cluster, 12, MIB);
        cluster.run_for(2 * SECOND);
        connect(cluster, 3, at_mbit(10));
        let carried = cluster.network.carried_bytes(1, 3);
        cluster.start_store(3);
        let is_ready = |cluster: &Cluster| cluster.control_of(3).unwrap().reports().lag().is_none();
        assert!(!cluster.run_until(8 * SECOND, is_ready));
        let transfer = call(
            cluster,
            BULK,
            RequestBody::TransferLeader { to_store_id: 3 },
        );
        let result = cluster.wait_for(transfer);
        assert!(
            matches!(result, AttemptResult::Refused(Error::ServerIsBusy { reason, .. }) if reason.contains("lags")),
            "{result:?}"
        );
        // It becomes ready although it always lacks the newest entries.
        let mut puts = 0;
        while !cluster.run_until(ms(100), is_ready) {
            put_all(cluster, 1, MIB / 16);
            puts += 1;
            assert!(puts < 100);
        }
        let copies = (cluster.network.carried_bytes(1, 3) - carried) as f64
            / (12 * MIB + puts * MIB / 16) as f64;
        assert!((0.8..1.2).contains(&copies), "{copies}");
    });
}

#[test]
fn region_recovers_when_its_leader_steps_down_with_a_backlog() {
    scenario(at_mbit(8), |cluster| {
        let region = cluster.region_of(BULK.as_bytes()).id;
        let calls = begin_puts(cluster, 12, MIB / 2);
        cluster.run_for(2 * SECOND);
        (2..=3).for_each(|id| cluster.network.cut(id, 1));
        assert!(cluster.run_until(2 * SECOND, |cluster| cluster.leader_of(region) != Some(1)));
        cluster.network.heal();
        assert!(cluster.last_index(2, region) < cluster.last_index(1, region));
        assert!(cluster.run_until(8 * SECOND, |cluster| cluster.leader_of(region).is_some()));
        calls
            .into_iter()
            .for_each(|call| drop(cluster.wait_for(call)));
        cluster.put("a-after", "value");
    });
}

#[test]
fn flood_waits_in_its_own_queue_and_is_not_refused() {
    // No message can pass the data in this buffer, as in the queues of a log writer.
    let link = Link {
        kbit: 400_000,
        buffer_ms: 1000,
        ..Link::new(1)
    };
    scenario(link, |cluster| {
        let began = cluster.now();
        // More than fits into the queue alone.
        let mut calls = begin_puts(cluster, 400, MIB / 16);
        cluster.run_for(ms(5));
        calls.extend(begin_puts(cluster, 240, MIB / 16));
        let slowest = complete(cluster, calls);
        assert!(slowest < ms(60), "{slowest:?}");
        assert!(
            cluster.now() - began < ms(950),
            "{:?}",
            cluster.now() - began
        );
    });
}

#[test]
fn flood_limit_does_not_slow_a_distant_link() {
    scenario(Link::new(150), |cluster| {
        put_all(cluster, 1, 1);
        let began = cluster.now();
        put_all(cluster, 8 * 16, MIB / 16);
        assert!(
            cluster.now() - began < ms(350),
            "{:?}",
            cluster.now() - began
        );
        assert_eq!(stored(cluster, 1, BULK).unwrap().len(), MIB / 16);
    });
}
