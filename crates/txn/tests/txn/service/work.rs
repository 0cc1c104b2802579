//! The cost of reads, counted in seeks and records, must not grow with a key's history.

use crate::harness::{Cluster, Work};

fn work_of(cluster: &Cluster, line: &str) -> Work {
    cluster.take_work();
    cluster.script(line);
    cluster.take_work()
}

#[test]
fn get_reads_only_one_of_100_000_versions() {
    let cluster = Cluster::new();
    cluster.plant_versions("a", 100_000);
    for line in [
        "get max a => 100000",
        "get 100001 a => 50000",
        "get 2 a => 1",
        "prewrite 200001 a=1",
    ] {
        let work = work_of(&cluster, line);
        assert_eq!((work.seeks, work.records), (2, 1), "{line}");
    }
}

#[test]
fn scan_steps_over_short_histories_and_seeks_past_long_ones() {
    // The scanner alternates between seeking and stepping. If a run of seeks ends before the end of
    // the range, the scanner needs one extra seek to confirm that no key is left.
    for (versions, seeks_max, records_max) in
        [(1, 2, 20), (10, 2, 200), (1000, 3 + 2 * 20, 18 * 20)]
    {
        let cluster = Cluster::new();
        (0..20).for_each(|n| cluster.plant_versions(&format!("k{n:02}"), versions));
        for (ts, value) in [(2 * versions, versions), (2, 1)] {
            for (direction, first) in [("", "k00"), ("--reverse", "k19")] {
                let work = work_of(
                    &cluster,
                    &format!("scan {ts} {direction} => {first}={value}, ...={value}"),
                );
                assert!(
                    work.seeks <= seeks_max && work.records <= records_max,
                    "{versions} versions at {ts} {direction}: {work:?}"
                );
            }
        }
    }
}

#[test]
fn a_scan_reads_neither_versions_nor_locks_beyond_its_limit() {
    let cluster = Cluster::new();
    (0..500).for_each(|n| cluster.plant_versions(&format!("k{n:03}"), 1));
    cluster.script(&format!(
        "lock 10 {}",
        (10..490).map(|n| format!("k{n:03} ")).collect::<String>()
    ));
    for line in [
        "scan 20 --limit=2 => k000=1, k001=1",
        "scan 20 --limit=2 --reverse => k499=1, k498=1",
    ] {
        assert_eq!(work_of(&cluster, line).records, 3, "{line}");
    }
}

#[test]
fn prewrite_reads_adjacent_keys_with_one_scan_and_soon_gives_up_on_distant_ones() {
    for (distance, scans, records_max) in [(1, 1, 40), (10, 1, 400), (50, 1 + 40, 18 + 40)] {
        let cluster = Cluster::new();
        (0..2000).for_each(|n| cluster.plant_versions(&format!("k{n:04}"), 1));
        let deletions = String::from_iter((0..40).map(|n| format!(" del:k{:04}", n * distance)));
        let work = work_of(&cluster, &format!("prewrite 10{deletions}"));
        assert!(
            work.write_scans == scans && work.records <= records_max,
            "{distance}: {work:?}"
        );
    }
}

#[test]
fn reads_and_writes_jump_over_a_long_run_of_lock_records() {
    let cluster = Cluster::new();
    cluster.script("write 1 2 a=1");
    for start_ts in (10..2010).step_by(2) {
        cluster.script(&format!("write {start_ts} {} lock:a lock:b", start_ts + 1));
    }
    for line in [
        "get max a => 1",
        "get 1000 a => 1",
        "get max b => none",
        "scan max => a=1",
        "scan max --reverse => a=1",
        "lock 3000 a --values => ok values=1 not_founds=[false]",
        "prewrite 3000 insert:a=2 => already_exist: a",
    ] {
        let work = work_of(&cluster, line);
        assert!(work.records <= 60 && work.seeks <= 8, "{line}: {work:?}");
    }
}

#[test]
fn reads_and_writes_jump_over_a_long_run_of_rollbacks() {
    let ascending: Vec<u64> = (10..2000).collect();
    for order in [ascending.iter().copied().rev().collect(), ascending] {
        let cluster = Cluster::new();
        cluster.script("write 1 2 a=1");
        // Long runs of rollback records on `b` must get skip pointers, even though the key has a
        // pessimistic lock.
        cluster.script("lock 5 b");
        for start_ts in order {
            let work = work_of(&cluster, &format!("rollback {start_ts} a b"));
            assert!(work.records <= 40, "rollback {start_ts}: {work:?}");
        }
        for line in [
            "get max a => 1",
            "get 3000 b => none",
            "scan max => a=1",
            "scan max --reverse => a=1",
            "status 6 a => txn_not_found: ...",
            "prewrite 1000 a=2 => conflict: a SelfRolledBack ...",
            "prewrite 3000 insert:a=2 => already_exist: a",
            "prewrite 6 a=2",
            "prewrite 5 b=2 --for-update=5",
        ] {
            let work = work_of(&cluster, line);
            assert!(work.records <= 60 && work.seeks <= 8, "{line}: {work:?}");
        }
    }
}

#[test]
fn skipping_a_run_of_rollbacks_never_hides_a_commit() {
    let rollbacks = |range: std::ops::Range<u64>| -> String {
        range.map(|ts| format!("rollback {ts} a\n")).collect()
    };
    let (early, late) = (rollbacks(10..40), rollbacks(40..70));
    for steps in [
        format!("prewrite 5 a=2\n{early}{late}"),
        format!("{early}prewrite 5 a=2\n{late}"),
        format!("{early}{late}prewrite 5 a=2"),
        format!("lock 5 a\n{early}{late}prewrite 5 a=2 --for-update=5"),
    ] {
        for commit_ts in [6, 26, 27, 28, 63, 64, 69, 70] {
            let cluster = Cluster::new();
            cluster.script(&format!(
                "write 1 2 a=1
                 {steps}
                 commit 5 {commit_ts} a
                 {}
                 get max a => 2
                 get 70 a => 2
                 get {} a => 1
                 status 5 a => committed at {commit_ts}
                 prewrite 4 a=3 => conflict: a Optimistic with start=5 commit={commit_ts}",
                rollbacks(71..100),
                commit_ts - 1,
            ));
            assert!(cluster.run("dump").concat().contains("last_change"));
        }
    }
}

/// Each key has so many versions that the scanner seeks from key to key. It must fall back to
/// stepping for keys whose newest record is a lock or a rollback.
#[test]
fn a_scan_over_many_keys_with_long_histories_agrees_with_gets() {
    let cluster = Cluster::new();
    let keys: Vec<_> = (0..60).map(|number| format!("k{number:02}")).collect();
    for (number, key) in keys.iter().enumerate() {
        if number % 13 != 12 {
            cluster.plant_versions(key, 40);
        }
        let start_ts = 1000 + 2 * number;
        let write = |mutation| format!("write {start_ts} {} {mutation}", start_ts + 1);
        cluster.script(&match number % 11 {
            5 => write(format!("del:{key}")),
            7 => write(format!("lock:{key}")),
            9 => format!("rollback {start_ts} {key}"),
            _ => write(format!("{key}=new")),
        });
    }
    for ts in [30, 1060, 2000] {
        let found = cluster
            .run(&format!("batch_get {ts} {}", keys.join(" ")))
            .concat();
        let pairs: Vec<_> = found.split(", ").collect();
        assert!(pairs.len() > 40, "{pairs:?}");
        for limit in 1..=pairs.len() {
            cluster.script(&format!(
                "scan {ts} --limit={limit} => {}",
                pairs[..limit].join(", ")
            ));
        }
    }
}
