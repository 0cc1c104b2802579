//! Which records garbage collection deletes, and what it costs.

use strata_storage::Cf;

use std::time::Duration;

use crate::harness::{Cluster, Gate, ms};

#[test]
fn gc_deletes_only_versions_hidden_at_the_safe_point() {
    let cluster = Cluster::new();
    cluster.script(
        "write 10 11 kept=v*300 deleted=v*300 again=1 locked=1
         write 20 21 kept=w*300 del:deleted del:again lock:locked
         rollback 25 locked
         write 29 30 again=2
         rollback 31 locked
         write 40 41 kept=3 del:again",
    );
    cluster.start_gc();
    cluster.collect(30);
    cluster.script(
        "dump => write again@41 Del start=40
              => write again@30 Put start=29 value=2
              => write kept@41 Put start=40 value=3
              => write kept@21 Put start=20
              => write locked@31 Rollback start=31
              => write locked@11 Put start=10 value=1
              => default kept@20 w*300
         scan 30 => again=2, kept=w*300, locked=1",
    );
    assert_eq!(cluster.service(1).metrics().gc_deleted_versions.get(), 7);
    cluster.collect(41);
    cluster.script(
        "dump => write kept@41 Put start=40 value=3\n=> write locked@11 Put start=10 value=1",
    );
}

#[test]
fn gc_collects_the_data_of_both_api_versions() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 ~a=v*300 --1pc --api=2 => ok ...\nprewrite 20 ~a=2 --1pc --api=2 => ok ...\nwrite 10 11 ~a=v1");
    cluster.start_gc();
    cluster.collect(30);
    cluster
        .script("dump => write ~a@11 Put start=10 value=v1\n=> write2 ~a@21 Put start=20 value=2");
}

#[test]
pub(super) fn a_read_is_checked_against_the_safe_point_after_its_snapshot() {
    let cluster = Cluster::new();
    cluster.script("write 10 11 a=1\nwrite 20 21 a=2");
    cluster.hold(Gate::Snapshot);
    let reads = ["get 15 a", "batch_get 15 a", "scan 15"]
        .map(|line| cluster.start(&format!("{line} --timeout=9000000")));
    cluster.open(Gate::Snapshot);
    cluster.start_gc();
    cluster.collect(30);
    cluster.release(Gate::Snapshot);
    reads
        .iter()
        .for_each(|read| read.expect("abort: timestamp 15 is too old for the GC safe point 30..."));
}

#[test]
fn reads_stay_correct_between_gc_batches_of_a_long_history() {
    const VERSIONS: u64 = 100_000;
    let cluster = Cluster::new();
    cluster.plant_versions("deleted", VERSIONS);
    cluster.plant_versions("kept", VERSIONS);
    cluster.script("write 200001 200002 del:deleted");
    cluster.state().proposals.clear();
    cluster.hold(Gate::Apply);
    cluster.state().gc.requested = 200_010;
    cluster.start_gc();
    while cluster.held(Gate::Apply) == 0 {
        assert!(cluster.now().as_secs() < 3600, "no pass has begun");
        cluster.advance(ms(1000));
    }
    while cluster.held(Gate::Apply) > 0 {
        cluster.release_one(Gate::Apply);
        cluster.script(
            "batch_get 200010 deleted kept => kept=100000\nscan 200010 --reverse => kept=100000",
        );
    }
    cluster.script("dump => write kept@200000 Put start=199999 value=100000");
    let sizes: Vec<usize> = cluster
        .state()
        .proposals
        .iter()
        .map(|(_, changes)| changes.changes().len())
        .collect();
    assert!(
        sizes.iter().all(|size| *size <= 4096) && sizes.len() < 200,
        "{sizes:?}"
    );
}

/// Returns a cluster in the middle of a garbage collection pass, whose second read of the engine
/// has taken `time`. The pass's later reads are blocked until the test releases them.
fn cluster_after_a_gc_read(time: Duration) -> Cluster {
    let cluster = Cluster::new();
    cluster.plant_versions("a", 20_000);
    cluster.hold(Gate::Apply);
    cluster.state().gc.requested = 50_000;
    cluster.start_gc();
    while cluster.held(Gate::Apply) == 0 {
        assert!(cluster.now().as_secs() < 3600, "no pass has begun");
        cluster.advance(ms(1000));
    }
    cluster.hold(Gate::Job);
    cluster.release(Gate::Apply);
    cluster.advance(time);
    assert_eq!(cluster.held(Gate::Job), 1);
    cluster.release_one(Gate::Job);
    cluster
}

#[test]
fn gc_pass_does_not_rest_after_a_short_read() {
    assert_eq!(cluster_after_a_gc_read(ms(5)).held(Gate::Job), 1);
}

#[test]
fn resting_gc_pass_delays_no_request_for_its_keys() {
    let cluster = cluster_after_a_gc_read(ms(50));
    cluster.script("write 60000 60001 a=new\nget 60001 a => new\nlock 60002 a");
    assert_eq!(cluster.held(Gate::Job), 0, "the pass does not rest");
}

#[test]
fn gc_pass_rests_between_its_reads() {
    let cluster = cluster_after_a_gc_read(ms(50));
    cluster.advance(ms(700));
    assert_eq!(cluster.held(Gate::Job), 0);
    cluster.advance(ms(100));
    assert_eq!(cluster.held(Gate::Job), 1);
}

#[test]
fn gc_pass_completes_after_an_election_or_a_split() {
    for event in ["elect a 1", "elect a 2", "split b", "split b\nelect b 2"] {
        let cluster = Cluster::new();
        cluster.plant_versions("a", 5000);
        cluster.plant_versions("b", 5000);
        cluster.hold(Gate::Apply);
        cluster.start_gc();
        cluster.collect(20_000);
        cluster.script(event);
        cluster.release(Gate::Apply);
        cluster.collect(20_001);
        cluster.script("dump => write a@10000 ...\n=> write b@10000 ...");
    }
}

#[test]
fn gc_neither_scans_nor_writes_a_region_without_garbage() {
    let cluster = Cluster::new();
    cluster.script("write 10 11 a=1 b=1 c=1\nwrite 90 91 a=2");
    cluster.start_gc();
    cluster.collect(20);
    cluster.state().proposals.clear();
    cluster.take_work();
    for point in [30, 40, 90] {
        cluster.collect(point);
    }
    let work = cluster.take_work();
    // The only work is the search for locks: one seek for each of the two API versions, in each of
    // the three rounds.
    assert_eq!((work.seeks, work.write_scans, work.records), (3 * 2, 0, 0));
    assert!(cluster.state().proposals.is_empty());
    cluster.collect(91);
    cluster.script("dump => write a@91 ...\n=> write b@11 ...\n=> write c@11 ...");
}

#[test]
fn garbage_written_after_a_gc_pass_is_collected_later() {
    for (garbage, left) in [
        ("write 30 31 del:a", "empty"),
        ("rollback 30 a", "write a@11 ..."),
        ("elect a 2\nwrite 30 31 del:a\nelect a 1", "empty"),
    ] {
        let cluster = Cluster::new();
        cluster.script("write 10 11 a=1");
        cluster.start_gc();
        cluster.collect(20);
        cluster.script(garbage);
        cluster.collect(40);
        cluster.script(&format!("dump => {left}"));
    }
}

#[test]
fn gc_pass_seeks_past_versions_newer_than_the_safe_point() {
    let cluster = Cluster::new();
    cluster.plant_versions("a", 10_000);
    cluster.start_gc();
    cluster.collect(4);
    assert!(cluster.take_work().records < 50);
    cluster.script("get 4 a => 2");
    assert_eq!(cluster.service(1).metrics().gc_deleted_versions.get(), 1);
}

#[test]
fn bad_input_corrupt_write_record_blocks_gc_only_for_its_key() {
    let cluster = Cluster::new();
    cluster.script("write 10 11 a=1 b=1 c=1\nwrite 20 21 a=2 del:b c=2");
    cluster.plant(Cf::Write, [("b".to_owned(), Some(15), b"?".to_vec())]);
    cluster.start_gc();
    cluster.collect(30);
    cluster.script(
        "dump => write a@21 ...
              => write b@21 Del start=20
              => write zb... ?
              => write b@11 ...
              => write c@21 ...",
    );
    assert_eq!(cluster.service(1).metrics().gc_corrupt_keys.get(), 1);
}
