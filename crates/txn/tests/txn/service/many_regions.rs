//! Tests of region merges, and of the cost of garbage collection on many regions.

use std::time::Duration;

use crate::harness::{Cluster, Gate, HOUR, ms};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
pub(super) fn commit_after_a_merge_is_later_than_the_sources_reads() {
    let cluster = Cluster::new();
    cluster.script("split m\nelect a 2\nget 5 n => none");
    cluster.state().last_ts = 50;
    cluster.script("get 50 a => none\nmerge a\nprewrite 10 a=1 --1pc => ok one_pc_commit=53");
}

#[test]
pub(super) fn gc_round_searches_the_range_that_a_merge_adds_during_its_pass() {
    let cluster = Cluster::new();
    // The source region has no leader, so the secondary lock in it stays unresolved until the
    // merge.
    cluster.script(
        "split m
         prewrite 10 n=1
         prewrite 10 a=1 --primary=n
         commit 10 20 n
         elect a 0",
    );
    cluster.state().gc.requested = 30;
    cluster.start_gc();
    cluster.advance(MINUTE);
    cluster.hold(Gate::Job);
    while cluster.held(Gate::Job) == 0 {
        assert!(cluster.now() < HOUR, "no pass has begun");
        cluster.advance(ms(1000));
    }
    assert_eq!(cluster.state().gc.txn_safe_point, 30);
    cluster.script("merge a");
    cluster.release(Gate::Job);
    cluster.advance(ms(1000));
    assert_eq!(cluster.state().gc.gc_safe_point, 0);
    cluster.collect(30);
    cluster.script("dump => write a@20 ...\n=> write n@20 ...");
}

#[test]
fn garbage_of_an_absorbed_region_is_collected() {
    let cluster = Cluster::new();
    cluster.script("split m\nelect a 2\nwrite 10 11 a=1\nwrite 30 31 del:a");
    cluster.start_gc();
    cluster.collect(20);
    cluster.script("merge a");
    cluster.collect(40);
    cluster.script("dump => empty");
}

#[test]
fn sweep_finds_the_locks_of_an_absorbed_region() {
    let cluster = Cluster::with_life_time(720 * HOUR);
    cluster.script("split m\nelect a 2");
    cluster.start_gc();
    cluster.advance(MINUTE);
    cluster.script("prewrite 10 a=1\nmerge a");
    cluster.advance(MINUTE);
    cluster.script("scan_lock max => none");
}

#[test]
fn gc_round_visits_many_regions_at_a_bounded_pace() {
    let cluster = Cluster::new();
    for number in 0..400 {
        cluster.script(&format!("split k{number:03}"));
    }
    cluster.state().gc.requested = 30;
    cluster.start_gc();
    cluster.advance(MINUTE);
    while cluster.state().gc.gc_safe_point == 0 {
        assert!(cluster.now() < HOUR, "the round has not ended");
        let before = cluster.state().snapshots;
        cluster.advance(ms(1000));
        // GC starts at most eleven batches per second. A batch has eight regions, and each region
        // needs three snapshots.
        let taken = cluster.state().snapshots - before;
        assert!(taken <= 3 * 11 * 8, "{taken}");
    }
}
