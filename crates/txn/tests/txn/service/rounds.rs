//! How the safe points advance, and how a GC round resolves the locks below them.

use std::time::Duration;

use strata_keys::memcomparable;
use strata_proto::stratapb::ServiceSafePoint;
use strata_storage::Cf;
use strata_txn::{SafePoints, Timestamp};

use crate::harness::{Cluster, Gate, HOUR, ms, script};

const MINUTE: Duration = Duration::from_secs(60);

fn safe_points(cluster: &Cluster) -> (u64, u64) {
    let gc = &cluster.state().gc;
    (gc.txn_safe_point, gc.gc_safe_point)
}

fn age_of_safe_point(cluster: &Cluster) -> Duration {
    cluster.now() - ms(Timestamp(safe_points(cluster).1).physical_ms())
}

/// Sends heartbeats for `time`, to keep transaction 10 alive. Its primary key is `a`.
fn send_heartbeats(cluster: &Cluster, time: Duration) {
    let until = cluster.now() + time;
    while cluster.now() < until {
        let ttl = (cluster.now() + MINUTE).as_millis();
        cluster.script(&format!("heartbeat 10 a --ttl={ttl} => ttl={ttl}"));
        cluster.advance(MINUTE / 3);
    }
}

#[test]
fn safe_points_trail_the_clock_by_the_gc_life_time() {
    for (life_time, lag) in [(3 * HOUR, 12 * MINUTE), (ms(10_000), ms(1500))] {
        let cluster = Cluster::with_life_time(life_time);
        cluster.script("split m\nelect m 2");
        cluster.start_gc();
        cluster.advance(life_time);
        assert_eq!(safe_points(&cluster), (0, 0));
        for _ in 0..5 {
            cluster.advance(lag);
            let age = age_of_safe_point(&cluster);
            assert!(life_time <= age && age <= life_time + lag, "{age:?}");
        }
    }
}

#[test]
fn requested_safe_point_reaches_both_stores() {
    let cluster = Cluster::new();
    cluster.start_gc();
    for point in [20, 30] {
        cluster.collect(point);
        let expected = SafePoints {
            txn: Timestamp(point),
            gc: Timestamp(point),
        };
        assert_eq!(
            [
                cluster.service(1).safe_points(),
                cluster.service(2).safe_points(),
                cluster.gc_progress().safe_points
            ],
            [expected; 3]
        );
    }
}

#[test]
fn service_safe_point_holds_gc_back_until_it_expires() {
    let cluster = Cluster::new();
    cluster.state().gc.services.push(ServiceSafePoint {
        id: "backup".into(),
        safe_point: 15,
        expires_ms: 3_600_000,
    });
    cluster.state().gc.requested = 40;
    cluster.start_gc();
    cluster.advance(HOUR - MINUTE);
    assert_eq!(safe_points(&cluster), (15, 15));
    assert_eq!(
        cluster.gc_progress().held_by,
        "the safe point of service \"backup\""
    );
    cluster.advance_round();
    assert_eq!(safe_points(&cluster), (40, 40));
    assert_eq!(cluster.gc_progress().held_by, "");
}

#[test]
fn reachable_point_names_the_service_or_transaction_that_holds_gc_back() {
    let cluster = Cluster::new();
    cluster.state().gc.requested = 40;
    assert_eq!(cluster.reachable_point(), (Timestamp(40), String::new()));
    cluster.state().gc.services.push(ServiceSafePoint {
        id: "backup".into(),
        safe_point: 15,
        expires_ms: 3_600_000,
    });
    let service = "the safe point of service \"backup\"".to_owned();
    assert_eq!(cluster.reachable_point(), (Timestamp(15), service));
    cluster.script("prewrite 10 a=1");
    cluster.start_gc();
    send_heartbeats(&cluster, MINUTE);
    let transaction = "transaction 10, which still sends heartbeats".to_owned();
    assert_eq!(cluster.reachable_point(), (Timestamp(9), transaction));
}

#[test]
fn heartbeats_hold_back_a_requested_safe_point_until_they_stop() {
    let cluster = Cluster::new();
    cluster.script("elect a 2\nprewrite 10 a=1");
    cluster.state().gc.requested = 40;
    cluster.start_gc();
    send_heartbeats(&cluster, HOUR);
    assert_eq!(safe_points(&cluster), (9, 9));
    assert_eq!(
        cluster.gc_progress().held_by,
        "transaction 10, which still sends heartbeats"
    );
    cluster.script("prewrite 10 b=1 --primary=a\nheartbeat 10 a --ttl=max => ttl=...");
    cluster.advance_round();
    assert_eq!(safe_points(&cluster), (40, 40));
    cluster.script("dump => empty");
}

#[test]
fn heartbeats_hold_the_safe_point_for_24_hours_at_most() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1");
    cluster.start_gc();
    send_heartbeats(&cluster, 24 * HOUR - MINUTE);
    assert_eq!(safe_points(&cluster), (9, 9));
    for _ in 0..60 {
        cluster.run("heartbeat 10 a --ttl=max");
        cluster.advance(MINUTE / 3);
    }
    cluster.script(
        "commit 10 20 a => abort: the outcome of transaction 10 is unknown...\ndump => empty",
    );
}

#[test]
fn gc_round_deletes_nothing_until_reports_cover_all_keys() {
    let cluster = Cluster::new();
    cluster.script("write 10 11 a=1\nwrite 12 13 a=2\nsplit m\nsplit t\nelect m 0");
    cluster.state().gc.requested = 20;
    cluster.start_gc();
    cluster.advance(HOUR);
    cluster.state().gc.requested = 30;
    cluster.advance(HOUR);
    assert_eq!(safe_points(&cluster), (20, 0));
    let (waited, key) = cluster.gc_progress().open_round.unwrap();
    assert!(
        waited > 2 * HOUR - 5 * MINUTE && key == memcomparable::encode(b"m"),
        "{waited:?} {key:?}"
    );
    cluster.script("get 11 a => 1\nelect m 2");
    cluster.collect(30);
    assert_eq!(cluster.gc_progress().open_round, None);
    cluster.script("dump => write a@13 Put start=12 value=2");
}

#[test]
fn unresolvable_lock_is_reported_as_blocking_the_gc_round() {
    let cluster = Cluster::new();
    cluster.plant(Cf::Lock, [("b".to_owned(), None, b"\xff".to_vec())]);
    cluster.state().gc.requested = 20;
    cluster.start_gc();
    cluster.advance_round();
    assert_eq!(safe_points(&cluster), (20, 0));
    assert_eq!(
        cluster.gc_progress().failure,
        "store 1, region 2: the lock of key \"b\" is corrupt"
    );
    cluster.script("delete_range --start=b --end=c");
    cluster.collect(20);
    assert_eq!(cluster.gc_progress().failure, "");
}

#[test]
fn gc_round_resolves_old_locks_according_to_their_primary_keys() {
    let cluster = Cluster::new();
    cluster.script(
        "split m
         elect m 2
         prewrite 10 a=committed --ttl=max
         prewrite 10 n=committed --primary=a --ttl=max
         commit 10 20 a
         prewrite 11 b=v*300 --ttl=max
         prewrite 11 o=abandoned --primary=b --ttl=max
         prewrite 12 p=orphan --primary=c
         lock 13 q --primary=d --ttl=max
         prewrite 41 r=young --ttl=9000000",
    );
    cluster.start_gc();
    cluster.collect(40);
    cluster.script(
        "dump => lock r Put start=41 primary=r ttl=9000000 value=young
              => write a@20 Put start=10 value=committed
              => write n@20 Put start=10 value=committed",
    );
}

#[test]
fn gc_round_commits_an_async_transaction_only_if_fully_prewritten() {
    let cluster = Cluster::new();
    cluster.script(
        "split m
         elect m 2
         prewrite 10 a=whole --ttl=max --async --secondaries=n,o => ok min_commit=11
         prewrite 11 b=missing --ttl=max --async --secondaries=p,q => ok min_commit=12
         prewrite 12 c=fallen --ttl=max --async --secondaries=r => ok min_commit=13
         get 24 z => none
         prewrite 10 n=whole o=whole --ttl=max --async --primary=a => ok min_commit=25
         prewrite 11 p=missing --ttl=max --async --primary=b => ok min_commit=25
         prewrite 12 r=fallen --ttl=max --async --primary=c --max-commit=20",
    );
    cluster.start_gc();
    cluster.collect(40);
    cluster.script(
        "dump => write a@25 Put start=10 value=whole
              => write n@25 Put start=10 value=whole
              => write o@25 Put start=10 value=whole",
    );
}

#[test]
fn gc_round_checks_many_secondaries_in_several_requests() {
    let cluster = Cluster::new();
    let keys: Vec<String> = (0..600).map(|n| format!("k{n:03}")).collect();
    cluster.script(&format!(
        "prewrite 10 z=1 --ttl=max --async --secondaries={} => ok min_commit=11
         prewrite 10 {}=1 --primary=z --ttl=max --async => ok min_commit=11
         prewrite 10 k599=1 --primary=z --ttl=max --async --min-commit=17 => ok min_commit=17
         split k300",
        keys.join(","),
        keys[..599].join("=1 ")
    ));
    cluster.start_gc();
    cluster.collect(40);
    let records = cluster.run("dump");
    assert!(
        records.len() == 601
            && records
                .iter()
                .all(|record| record.ends_with("@17 Put start=10 value=1")),
        "{records:?}"
    );
}

#[test]
pub(super) fn gc_round_waits_for_a_prewrite_admitted_under_the_old_safe_point() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let _write = cluster.start("prewrite 10 a=1 --ttl=max");
    cluster.open(Gate::Apply);
    cluster.state().gc.requested = 20;
    cluster.start_gc();
    cluster.advance_round();
    assert_eq!(safe_points(&cluster), (20, 0));
    cluster.release(Gate::Apply);
    cluster.collect(20);
    cluster.script("dump => empty");
}

#[test]
pub(super) fn no_lock_or_rollback_record_is_written_at_the_txn_safe_point() {
    script(
        "prewrite 18 a=1 --async => ok min_commit=19
         prewrite 19 b=1
         lock 20 c
         safe_points 20 0
         prewrite 20 d=1 => abort: timestamp 20 is too old for the GC safe point 20...
         prewrite 20 d=1 --1pc => abort: ... too old ...
         prewrite 20 c=1 --for-update=30 => abort: ... too old ...
         lock 20 d --for-update=30 => abort: ... too old ...
         prewrite 18 a=1 --async => ok min_commit=19
         commit 18 19 a
         prewrite 18 a=1 --async => ok min_commit=19
         rollback 19 b d
         rollback 20 c
         status 20 e => rolled back (LockNotExistRollback)
         secondaries 20 f => none
         rollback 21 g
         get 5 a => none
         dump => write a@19 Put start=18 value=1
              => write g@21 Rollback start=21",
    );
}

#[test]
fn requested_safe_point_takes_effect_only_after_stores_report_live_transactions() {
    let cluster = Cluster::new();
    cluster.start_gc();
    cluster.advance(HOUR);
    // The transaction is on store 2. Store 1 reports first, and does not know about the
    // transaction. A GC round must therefore wait for store 2's report.
    cluster.script("elect a 2\nprewrite 10 a=1");
    cluster.state().gc.requested = 40;
    send_heartbeats(&cluster, 5 * MINUTE);
    assert_eq!(safe_points(&cluster), (9, 9));
}

#[test]
fn heartbeat_holds_gc_back_even_if_its_ttl_expires_between_gc_reports() {
    let cluster = Cluster::new();
    cluster.state().gc.requested = 40;
    cluster.start_gc();
    for _ in 0..30 {
        let ttl = cluster.now().as_millis() + 1;
        // Force an election in each iteration. The new leader fetches a recent timestamp, and
        // therefore sees that the lock's TTL has almost run out.
        cluster.script(&format!(
            "elect a 1\nlock 10 a\nheartbeat 10 a --ttl={ttl} => ttl=..."
        ));
        cluster.advance(ms(41_000));
    }
    assert_eq!(safe_points(&cluster), (9, 9));
}

#[test]
fn gc_round_commits_an_async_primary_at_the_commit_ts_of_its_secondary() {
    let cluster = Cluster::new();
    cluster.script(
        "prewrite 10 b=1 --ttl=max --async --primary=a --min-commit=20 => ok min_commit=20
         prewrite 10 a=1 --ttl=max --async --secondaries=b --min-commit=30 => ok min_commit=30
         commit 10 20 b",
    );
    cluster.start_gc();
    cluster.collect(40);
    cluster.script("batch_get 40 a b --commit-ts => a=1 commit=20, b=1 commit=20");
}

/// A read whose timestamp is slightly ahead of region 1's latest timestamp raises the
/// `min_commit_ts` of later async commit locks. If the transaction of such a lock falls back to
/// two-phase commit, its commit timestamp can be below that `min_commit_ts`.
#[test]
fn gc_round_commits_a_secondary_lock_even_below_its_min_commit_ts() {
    let cluster = Cluster::new();
    cluster.script(
        "prewrite 10 a=1 --min-commit=11
         prewrite 10 b=1 --primary=a --min-commit=500ms
         commit 10 20 a",
    );
    cluster.start_gc();
    cluster.collect(40);
    cluster.script("batch_get 40 a b --commit-ts => a=1 commit=20, b=1 commit=20");
}
