//! Resolving the locks of a whole region, and deleting ranges.

use strata_storage::Cf;

use crate::harness::{CALL_TIME, Cluster, Gate, ms, script};

fn keys(count: usize, suffix: &str) -> String {
    (0..count).map(|n| format!("k{n:04}{suffix} ")).collect()
}

/// Returns the number of changes in each proposal since the last call.
fn take_sizes(cluster: &Cluster) -> Vec<usize> {
    cluster
        .state()
        .proposals
        .drain(..)
        .map(|(_, changes)| changes.changes().len())
        .collect()
}

#[test]
fn locks_are_resolved_in_steps_of_256() {
    for listed in [String::new(), keys(600, "")] {
        let cluster = Cluster::new();
        cluster.script(&format!(
            "prewrite 10 {}\nprewrite 11 {}",
            keys(600, "=1"),
            keys(600, "x=2")
        ));
        take_sizes(&cluster);
        cluster.script(&format!("resolve 10 20 {listed}"));
        // Each key has two changes: a write record and the removal of its lock.
        assert_eq!(take_sizes(&cluster), [2 * 256, 2 * 256, 2 * 88]);
        cluster.script("scan_lock 10 => none\nget 20 k0599 => 1\nget 20 k0599x => locked: ...");
    }
}

#[test]
fn resolve_steps_are_shorter_for_long_keys() {
    let cluster = Cluster::new();
    cluster.script(&format!("lock 10 {} --primary=p", keys(100, "*800")));
    take_sizes(&cluster);
    cluster.script("unlock 10\ndump => empty");
    assert_eq!(take_sizes(&cluster), [17, 17, 17, 17, 17, 15]);
}

#[test]
fn other_commands_run_between_resolve_steps() {
    let cluster = Cluster::new();
    cluster.script(&format!("prewrite 10 {}", keys(300, "=1")));
    cluster.hold(Gate::Apply);
    let resolve = cluster.start("resolve 10 20");
    cluster.open(Gate::Apply);
    cluster.script("commit 10 20 k0299\nprewrite 30 k0299=2");
    cluster.release(Gate::Apply);
    resolve.expect("ok");
    cluster.script("scan_lock max => k0299 Put start=30 primary=k0299 ttl=100");
}

#[test]
fn split_between_resolve_steps_returns_an_epoch_error() {
    let cluster = Cluster::new();
    cluster.script(&format!("prewrite 10 {}", keys(300, "=1")));
    cluster.hold(Gate::Apply);
    let resolve = cluster.start("resolve 10 20");
    cluster.hold(Gate::Snapshot);
    cluster.release(Gate::Apply);
    cluster.script("split k0280");
    cluster.release(Gate::Snapshot);
    resolve.expect("region_error: EpochNotMatch");
    cluster.script("get 20 k0255 => 1\nget 20 k0256 => locked: ...");
}

#[test]
fn a_range_deletion_removes_all_records_of_its_keys_in_its_region() {
    script(
        "write 10 20 a=1 b=v*300 m=1
         rollback 25 b
         prewrite 30 b=w*300 c=1
         split m
         delete_range --start=b --end=c --notify-only
         get 20 b => v*300
         delete_range --start=b --end=c
         scan_lock max => c Put start=30 primary=b ttl=100
         delete_range --start=c
         dump => write a@20 Put start=10 value=1
              => write m@20 Put start=10 value=1",
    );
}

#[test]
fn range_deletion_affects_neither_the_other_api_nor_raw_data() {
    for verb in ["delete_range", "destroy_range"] {
        let cluster = Cluster::new();
        for cf in [Cf::Raw, Cf::Raw2] {
            cluster.plant(cf, [("~a".to_owned(), Some(1), b"raw".to_vec())]);
        }
        cluster.script(&format!(
            "write 10 20 ~a=v1
             prewrite 10 ~a=v*300 ~b=v2 --api=2
             commit 10 20 ~a --api=2
             scan 30 => ~a=v1
             {verb}
             dump => lock2 ~b Put start=10 primary=~a ttl=100 value=v2
                  => write2 ~a@20 Put start=10
                  => default2 ~a@10 v*300
                  => raw ~a@1 raw
                  => raw2 ~a@1 raw
             write 30 40 ~a=v1
             {verb} --api=2
             dump => write ~a@40 Put start=30 value=v1
                  => raw ~a@1 raw
                  => raw2 ~a@1 raw"
        ));
    }
}

#[test]
fn range_deletion_is_serialized_with_concurrent_writes() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let calls = ["prewrite 10 a=v*300", "delete_range", "prewrite 11 b=v*300"]
        .map(|line| cluster.start(line));
    for (done, call) in calls.iter().enumerate() {
        assert_eq!(cluster.state().snapshots, done + 1);
        cluster.release_one(Gate::Apply);
        call.expect("ok");
    }
    cluster.script("dump => lock b Put start=11 primary=b ttl=100\n=> default b@11 v*300");
}

#[test]
fn destroy_range_reaches_all_stores_and_skips_regions_without_data() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 a=1 b=1 p=1 y=1\nsplit g\nsplit m\nsplit t\nsplit z\nelect m 2");
    take_sizes(&cluster);
    cluster.hold(Gate::Apply);
    let destroy = cluster.start("destroy_range --start=b --end=y");
    cluster.release_one(Gate::Apply);
    assert!(destroy.is_pending());
    cluster.release(Gate::Apply);
    destroy.expect("ok");
    cluster.script(
        "destroy_range --start=b --end=y --store=2\ndump => write a@20 ...\n=> write y@20 ...",
    );
    let regions: Vec<u64> = cluster
        .state()
        .proposals
        .iter()
        .map(|(region_id, _)| *region_id)
        .collect();
    assert_eq!(
        regions,
        [b"b", b"p"].map(|key| cluster.context(key).region_id)
    );
}

#[test]
fn destroy_range_retries_after_splits_and_elections() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 a=1 p=1");
    cluster.hold(Gate::Apply);
    let destroy = cluster.start("destroy_range");
    cluster.script("split m\nelect m 0");
    cluster.release(Gate::Apply);
    cluster.advance(ms(500));
    assert!(destroy.is_pending());
    cluster.script("elect m 2");
    cluster.advance(ms(500));
    destroy.expect("ok");
    cluster.script("dump => empty");
}

#[test]
fn destroying_a_range_proposes_nothing_after_its_deadline() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 a=1 p=1\nsplit m");
    cluster.hold(Gate::Apply);
    let write = cluster.start("prewrite 30 p=2 --timeout=60000");
    cluster.open(Gate::Apply);
    let destroy = cluster.start("destroy_range");
    cluster.advance(CALL_TIME);
    destroy.expect("abort: the range is not completely deleted: ...");
    take_sizes(&cluster);
    cluster.release(Gate::Apply);
    cluster.advance(10 * CALL_TIME);
    write.expect("ok");
    assert!(cluster.state().proposals.is_empty());
    cluster.script("get 25 a => none\nget 25 p => 1");
}

#[test]
fn every_resolve_step_fits_in_a_raft_entry() {
    let cluster = Cluster::with_entry_bytes_max(16 << 10);
    for n in 0..100 {
        cluster.script(&format!("prewrite 10 {n:02}*500=v*255 --primary=p"));
    }
    cluster.script("write 10 20 p=1\nresolve 10 20\nscan_lock max => none");
}

#[test]
fn erasure_is_recorded_before_the_deletion_and_under_its_latch() {
    for verb in ["delete_range", "destroy_range"] {
        let cluster = Cluster::new();
        cluster.script("write 10 20 b=1");
        cluster.state().last_ts = 30;
        cluster.hold(Gate::Erasure);
        let deletion = cluster.start(&format!("{verb} --start=a --end=c"));
        let erasure = cluster.state().erasures.pop().unwrap();
        assert_eq!([erasure.start_key, erasure.end_key], ["a", "c"]);
        assert_eq!((erasure.first_ts, erasure.last_ts), (31, 31));
        cluster.script("get 30 b => 1");
        let barrier = cluster.start("delete_range --notify-only");
        cluster.hold(Gate::Apply);
        cluster.release(Gate::Erasure);
        assert!(barrier.is_pending());
        cluster.release(Gate::Apply);
        deletion.expect("ok");
        barrier.expect("ok...");
        cluster.script("get 30 b => none");
    }
}

#[test]
fn range_deletion_needs_region_1_only_to_record_an_erasure() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 b=1");
    cluster.state().region_1_is_down = true;
    cluster.script(
        "delete_range --start=c
         delete_range --notify-only
         delete_range => unavailable: cannot record the deletion in region 1: ...
         get 30 b => 1",
    );
    cluster.state().region_1_is_down = false;
    cluster.script("delete_range\nget 30 b => none");
}

#[test]
fn destroying_a_range_deletes_regions_concurrently_and_follows_a_split() {
    let cluster = Cluster::new();
    for key in 'a'..='t' {
        cluster.script(&format!("split {key}\nwrite 10 20 {key}=1 {key}x=1"));
    }
    cluster.hold(Gate::Erasure);
    let destroy = cluster.start("destroy_range --start=a --end=tx");
    assert_eq!(cluster.held(Gate::Erasure), 16);
    cluster.script("split cx");
    cluster.release(Gate::Erasure);
    cluster.advance(ms(100));
    destroy.expect("ok");
    cluster.script("dump => write tx@20 Put start=10 value=1");
}
