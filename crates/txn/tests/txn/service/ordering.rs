//! The ordering of commands by latches, snapshots and in-flight locks.

use crate::harness::{CALL_TIME, Cluster, Gate, ms};

#[test]
fn write_takes_its_snapshot_after_conflicting_writes_are_applied() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let calls = [
        "prewrite 10 a=1 b=1",
        "prewrite 11 b=2 c=2",
        "prewrite 12 c=3",
        "prewrite 13 d=4",
    ]
    .map(|line| cluster.start(line));
    assert_eq!(
        cluster.state().snapshots,
        2,
        "only the first and the last have their latches"
    );
    cluster.release(Gate::Apply);
    for (call, expected) in calls
        .iter()
        .zip(["ok", "locked: b Put start=10 ...", "ok", "ok"])
    {
        call.expect(expected);
    }
}

#[test]
fn command_that_writes_nothing_still_needs_the_latch_and_a_leader() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1");
    cluster.hold(Gate::Apply);
    let (commit, status) = (
        cluster.start("commit 10 20 a"),
        cluster.start("status 10 a"),
    );
    assert!(commit.is_pending() && status.is_pending());
    cluster.release(Gate::Apply);
    status.expect("committed at 20");
    cluster.script("commit 10 20 a --store=2 => region_error: NotLeader\nget 30 a --store=2 => region_error: NotLeader");
}

/// The write itself proves the leadership. Any other outcome may stem from stale data.
#[test]
pub(super) fn only_a_command_that_writes_needs_no_confirmed_snapshot() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1\ncommit 10 20 a");
    cluster.state().is_cut_off = true;
    cluster.script("prewrite 30 b=1\ncommit 30 40 b\nlock 50 c");
    for unconfirmed in [
        "get 60 a",
        "prewrite 15 a=2",
        "prewrite 10 a=1",
        "commit 10 20 a",
        "commit 11 21 a",
        "status 10 a",
        "rollback 10 a",
        "lock 15 a",
        "lock 50 c",
        "lock 60 c",
    ] {
        cluster.start(unconfirmed).expect("region_error: NotLeader");
    }
}

/// The store may have lost and regained its leadership in between.
#[test]
fn snapshot_of_a_later_term_confirms_nothing() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1");
    cluster.hold(Gate::Snapshot);
    let repeated = cluster.start("prewrite 10 a=1");
    cluster.release_one(Gate::Snapshot);
    cluster.state().regions[0].term += 2;
    cluster.release(Gate::Snapshot);
    repeated.expect("region_error: NotLeader");
}

#[test]
fn latches_are_held_past_the_callers_deadline() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let first = cluster.start("prewrite 10 a=1");
    cluster.advance(CALL_TIME);
    first.expect("region_error: Undetermined");
    let second = cluster.start("prewrite 11 a=2");
    assert_eq!(cluster.state().snapshots, 1);
    cluster.release(Gate::Apply);
    second.expect("locked: a Put start=10 ...");
}

#[test]
fn latches_and_in_flight_locks_outlive_a_dropped_future() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    cluster.cancel(cluster.start("prewrite 10 a=1 --1pc"));
    let (write, read) = (cluster.start("prewrite 9 a=2"), cluster.start("get 20 a"));
    assert_eq!(cluster.state().snapshots, 1);
    cluster.release(Gate::Apply);
    write.expect("conflict: a Optimistic with start=10 commit=11");
    read.expect("1");
}

#[test]
fn cancelling_a_queued_command_removes_it_from_the_latch_queue() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Snapshot);
    let holder = cluster.start("prewrite 10 a=1");
    let impatient = cluster.start("prewrite 11 a=2 b=2 --timeout=100");
    let dropped = cluster.start("prewrite 12 a=3 b=3");
    cluster.open(Gate::Snapshot);
    let (on_a, on_b) = (
        cluster.start("prewrite 13 a=4"),
        cluster.start("prewrite 14 b=5"),
    );
    cluster.advance(ms(100));
    impatient.expect("region_error: DeadlineExceeded");
    assert!(on_b.is_pending());
    cluster.cancel(dropped);
    on_b.expect("ok");
    assert!(on_a.is_pending());
    cluster.cancel(holder);
    on_a.expect("ok");
    cluster.release(Gate::Snapshot);
    assert_eq!(cluster.state().proposals.len(), 2);
}

#[test]
pub(super) fn changes_are_refused_after_an_election_or_split_since_their_snapshot() {
    for (event, expected) in [("elect a 1", "StaleCommand"), ("split m", "EpochNotMatch")] {
        let cluster = Cluster::new();
        cluster.state().is_cold = true;
        cluster.hold(Gate::Job);
        let call = cluster.start("prewrite 10 a=1 --1pc");
        cluster.script(event);
        cluster.release(Gate::Job);
        call.expect(&format!("region_error: {expected}"));
        cluster.script("get 20 a => none\nprewrite 30 a=2");
    }
}

#[test]
fn lost_leadership_releases_latches_and_in_flight_locks() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let write = cluster.start("prewrite 10 a=1 --1pc");
    let waiting = ["get 20 a", "prewrite 21 a=2"].map(|line| cluster.start(line));
    cluster.script("elect a 2");
    cluster.release(Gate::Apply);
    write.expect("region_error: Undetermined");
    waiting
        .iter()
        .for_each(|call| call.expect("region_error: NotLeader"));
    cluster.script("elect a 1\nget 20 a => none\nprewrite 21 a=2");
}

#[test]
pub(super) fn a_read_waits_for_an_in_flight_commit_and_then_sees_it() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let write = cluster.start("prewrite 10 b=1 --1pc");
    let reads = [
        ("get 11 b", "1"),
        ("get max b", "1"),
        ("batch_get 11 a b", "b=1"),
        ("scan 11 --start=b", "b=1"),
        ("scan 11 --reverse --end=b", "b=1"),
        ("scan_lock 11", "none"),
    ]
    .map(|(line, expected)| (cluster.start(line), expected));
    assert_eq!(
        cluster.state().snapshots,
        1,
        "a snapshot from before the wait would lack the commit"
    );
    cluster.release(Gate::Apply);
    write.expect("ok one_pc_commit=11");
    reads
        .iter()
        .for_each(|(read, expected)| read.expect(expected));
    assert_eq!(cluster.service(1).metrics().in_flight_waits.get(), 6);
}

#[test]
fn a_read_waits_for_every_prewrite_in_its_range() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let _writes =
        ["prewrite 10 a=1 --1pc", "prewrite 11 b=2 --async"].map(|line| cluster.start(line));
    let read = cluster.start("scan 20");
    cluster.release_one(Gate::Apply);
    assert!(read.is_pending());
    cluster.release(Gate::Apply);
    read.expect("a=1, locked: b Put start=11 primary=b ttl=100 min_commit=12 async");
}

#[test]
fn read_does_not_wait_for_writes_that_it_cannot_see() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let _writes = [
        "prewrite 10 b=1 --1pc",
        "prewrite 10 d=1",
        "prewrite 10 ~b=1 --1pc --api=2",
    ]
    .map(|line| cluster.start(line));
    cluster.script(
        "get 10 b => none
         batch_get 20 a c d ~b => none
         scan 20 --end=b => none
         scan 20 --start=c => none
         scan 20 --start=b --reverse => none
         scan 20 --end=c --api=2 => none",
    );
}

#[test]
fn read_that_times_out_waiting_for_an_in_flight_lock_reports_the_lock() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Apply);
    let _write = cluster.start("prewrite 10 b=1 --async --primary=p");
    let reads = [
        "get 20 b --timeout=300",
        "batch_get 20 a b --timeout=300",
        "scan 20 --timeout=300",
    ]
    .map(|line| cluster.start(line));
    cluster.advance(ms(299));
    assert!(reads.iter().all(|read| read.is_pending()));
    cluster.advance(ms(1));
    reads.iter().for_each(|read| {
        read.expect("locked: b Put start=10 primary=p ttl=100 min_commit=11 async")
    });
}

#[test]
fn prewrite_reads_max_ts_only_after_its_conflict_checks() {
    let cluster = Cluster::new();
    cluster.state().is_cold = true;
    cluster.hold(Gate::Job);
    let write = cluster.start("prewrite 10 a=1 --1pc");
    cluster.open(Gate::Job);
    cluster.script("get 50 a => none");
    cluster.release(Gate::Job);
    write.expect("ok one_pc_commit=51");
}

#[test]
fn a_read_raises_max_ts_before_it_takes_its_snapshot() {
    let cluster = Cluster::new();
    cluster.hold(Gate::Snapshot);
    let read = cluster.start("get 50 a");
    cluster.open(Gate::Snapshot);
    cluster.script("prewrite 10 a=1 --1pc => ok one_pc_commit=51");
    cluster.release(Gate::Snapshot);
    read.expect("none");
}

#[test]
fn only_large_or_uncached_commands_use_a_reader_thread() {
    let cluster = Cluster::new();
    let commands = |key: &str| format!("write 10 20 {key}=v*300\nget 30 {key} => v*300");
    cluster.script(&commands("a"));
    assert_eq!(cluster.state().jobs, 0);
    cluster.script(&format!("batch_get 30 {} => none", ["k"; 17].join(" ")));
    assert_eq!(cluster.state().jobs, 1);
    cluster.state().is_cold = true;
    cluster.script(&commands("b"));
    assert_eq!(cluster.state().jobs, 4);
}

#[test]
fn a_command_that_waits_for_a_reader_thread_ends_at_its_deadline() {
    let cluster = Cluster::new();
    cluster.state().is_cold = true;
    cluster.hold(Gate::Job);
    let call = cluster.start("prewrite 10 a=1");
    cluster.advance(CALL_TIME);
    call.expect("region_error: DeadlineExceeded");
    cluster.release(Gate::Job);
    assert_eq!(
        cluster.take_work().seeks,
        0,
        "the cancelled job does not run"
    );
    cluster.script("prewrite 11 a=2");
}

#[test]
fn a_scan_does_not_wait_for_a_prewrite_in_another_region() {
    let cluster = Cluster::new();
    cluster.script("split m");
    cluster.hold(Gate::Apply);
    let _write = cluster.start("prewrite 10 p=1 --1pc");
    cluster.script("scan 20 --start=a => none\nscan_lock 20 => none");
    assert!(cluster.start("scan 20 --start=m").is_pending());
}

#[test]
fn a_command_with_more_than_1024_keys_latches_its_region() {
    for (count, others_wait) in [(1024, false), (1025, true)] {
        let cluster = Cluster::new();
        let mutations: String = (0..count).map(|n| format!("k{n}=1 ")).collect();
        cluster.hold(Gate::Apply);
        let large = cluster.start(&format!("prewrite 10 {mutations}"));
        cluster.open(Gate::Apply);
        let [other, same] = ["prewrite 11 a=1", "prewrite 12 k7=2"].map(|line| cluster.start(line));
        assert_eq!(other.is_pending(), others_wait);
        cluster.release(Gate::Apply);
        large.expect("ok");
        other.expect("ok");
        same.expect("locked: k7 ...");
    }
}
