//! Tests of `max_ts`, of what a new leader learns from region 1, and of timestamps that region 1
//! has not allocated yet.

use strata_proto::stratapb::{ChangesRequest, FeedRange, FeedSpace};
use strata_txn::Timestamp;

use crate::harness::{CALL_TIME, Cluster, Gate, ms, script};

#[test]
pub(super) fn every_command_that_reads_at_a_timestamp_raises_max_ts() {
    for observer in [
        "get 50 z",
        "batch_get 50 z",
        "scan 50 --start=z",
        "scan_lock 50",
        "status 5 z --caller=50",
        "status 5 z --current=50",
        "cleanup 5 z --current=50",
        "prewrite 50 absent:z",
        "prewrite 5 insert:z=1 --for-update=50",
        "lock 5 z --for-update=50 --values",
    ] {
        let cluster = Cluster::new();
        cluster.run(observer);
        assert_eq!(
            cluster.run("prewrite 10 a=1 --async"),
            ["ok min_commit=51"],
            "after {observer}"
        );
    }
}

#[test]
fn reading_the_latest_version_does_not_raise_max_ts() {
    script(
        "get max z => none
         scan_lock max => none
         cleanup 5 z --current=max
         status 5 z --current=max --caller=max --rollback-missing => rolled back
         prewrite 10 a=1 --async => ok min_commit=11",
    );
}

#[test]
pub(super) fn new_leader_commits_above_every_read_that_the_old_leader_served() {
    for change in ["elect m 2", "split m\nelect m 2"] {
        let cluster = Cluster::new();
        cluster.state().last_ts = 50;
        cluster.script(&format!(
            "get 50 m => none\n{change}\nprewrite 10 m=1 --1pc => ok one_pc_commit=53"
        ));
    }
}

#[test]
fn a_leader_synchronizes_once_for_each_term_and_range() {
    let cluster = Cluster::new();
    for (event, syncs) in [("", 1), ("", 1), ("elect m 1", 2), ("split m", 4), ("", 4)] {
        cluster.script(&format!("{event}\nget 10 m => none\nget 10 a => none"));
        assert_eq!(cluster.state().syncs, syncs, "after {event:?}");
    }
}

#[test]
fn new_leader_waits_for_a_timestamp_requested_after_its_election() {
    let cluster = Cluster::new();
    cluster.script("split m\nelect m 2");
    cluster.hold(Gate::Sync);
    let earlier = cluster.start("get 10 a");
    cluster.open(Gate::Sync);
    cluster.state().last_ts = 50;
    cluster.script("get 50 m => none\nelect m 1");
    cluster.hold(Gate::Sync);
    let calls = ["prewrite 10 m=1 --1pc", "lock 11 n"].map(|line| cluster.start(line));
    cluster.release_one(Gate::Sync);
    earlier.expect("none");
    assert!(calls.iter().all(|call| call.is_pending()));
    cluster.release(Gate::Sync);
    calls[0].expect("ok one_pc_commit=53");
    calls[1].expect("ok");
    assert_eq!(cluster.state().syncs, 3, "the two calls share a request");
}

#[test]
fn new_leader_serves_no_request_until_it_has_synced_with_region_1() {
    let cluster = Cluster::new();
    cluster.state().region_1_is_down = true;
    cluster.script(
        "prewrite 10 a=1 => unavailable: ... it has no leader\nget 10 a => unavailable: ...",
    );
    cluster.state().region_1_is_down = false;
    cluster.hold(Gate::Sync);
    let calls = ["prewrite 10 a=1", "get 10 b"].map(|line| cluster.start(line));
    cluster.advance(CALL_TIME);
    calls
        .iter()
        .for_each(|call| call.expect("unavailable: ... timed out"));
    cluster.release(Gate::Sync);
    cluster.script("get 10 a => none");
    cluster.state().region_1_is_down = true;
    cluster.script("write 10 20 a=1\nget 20 a => 1");
}

#[test]
fn deposed_leader_redirects_callers_that_are_waiting_for_region_1() {
    let cluster = Cluster::new();
    cluster.script("get 10 a => none");
    cluster.advance(ms(5000));
    cluster.hold(Gate::Sync);
    let calls = ["get 5000ms a", "prewrite 5000ms b=1"].map(|line| cluster.start(line));
    cluster.advance(ms(500));
    assert!(calls.iter().all(|call| call.is_pending()));
    cluster.script("elect a 2");
    cluster.advance(ms(200));
    for call in calls {
        call.expect("region_error: NotLeader");
    }
}

#[test]
fn region_1_is_asked_only_about_timestamps_more_than_a_second_ahead() {
    let cluster = Cluster::new();
    cluster.script("get 1000ms+7 a => none");
    assert_eq!(cluster.state().syncs, 1);
    cluster.advance(ms(5000));
    cluster.script("get 5000ms a => none\nget 6000ms a => none");
    assert_eq!(cluster.state().syncs, 2);
    cluster.script("get 6001ms a => abort: timestamp ... is in the future...");
    assert_eq!(cluster.state().syncs, 3);
}

#[test]
fn read_raises_max_ts_only_after_its_timestamp_is_validated() {
    let cluster = Cluster::new();
    cluster.script("get 5 a => none");
    cluster.hold(Gate::Sync);
    let read = cluster.start("get 9000ms a");
    cluster.script("prewrite 10 a=1 --1pc => ok one_pc_commit=11");
    cluster.release(Gate::Sync);
    read.expect("abort: ... is in the future...");
    cluster.script("prewrite 20 a=1 --1pc => ok one_pc_commit=21");
}

#[test]
fn only_the_feed_of_an_administrator_raises_max_ts_without_region_1() {
    for (is_admin, to_ms, syncs, commit) in [
        (true, 500, 1, "500ms+1"),
        (true, 9000, 2, "11"),
        (false, 500, 2, "11"),
    ] {
        let cluster = Cluster::new();
        cluster.script("get 5 a => none");
        let request = ChangesRequest {
            context: Some(cluster.context(b"a")),
            ranges: vec![FeedRange {
                space: FeedSpace::TxnV1.into(),
                ..FeedRange::default()
            }],
            to_ts: Timestamp::compose(to_ms, 0).0,
            ..ChangesRequest::default()
        };
        let service = cluster.service(1);
        let call =
            cluster.spawn(async move { service.changes(request, is_admin, CALL_TIME).await });
        assert!(!call.is_pending());
        assert_eq!(cluster.state().syncs, syncs, "{is_admin}, {to_ms}");
        cluster.script(&format!(
            "prewrite 10 a=1 --1pc => ok one_pc_commit={commit}"
        ));
    }
}

/// In this test, each timestamp from region 1 is only one higher than the previous timestamp. A
/// real cluster behaves like this after a failover of region 1, until the new leader's clock
/// catches up with the timestamps.
#[test]
fn commit_without_a_conflict_check_is_visible_at_the_next_timestamp() {
    for unchecked in ["--for-update=START --actions=skip", "--skip-check"] {
        let cluster = Cluster::new();
        cluster.script("get 1 k => none");
        cluster.state().last_ts = 30;
        for (start_ts, min_commit_ts) in [(12, 31), (11, 30), (10, 29)] {
            let options = unchecked.replace("START", &start_ts.to_string());
            cluster.script(&format!(
                "prewrite {start_ts} k={start_ts} --1pc --min-commit={min_commit_ts} {options} => ok one_pc_commit=..."
            ));
        }
        let next_ts = cluster.state().last_ts + 1;
        cluster.script(&format!("get {next_ts} k => 10"));
    }
}

#[test]
fn commit_without_a_conflict_check_does_not_reuse_a_1pc_commit_ts() {
    let cluster = Cluster::new();
    cluster.script("get 1 k => none");
    cluster.state().last_ts = 30;
    cluster.script(
        "prewrite 11 k=1 --1pc --min-commit=31 => ok one_pc_commit=31
         prewrite 10 k=2 --for-update=10 --actions=skip",
    );
    let next_ts = cluster.state().last_ts + 1;
    cluster.script(&format!(
        "commit 10 {next_ts} k\nstatus 11 k => committed at 31\nget {next_ts} k => 2"
    ));
}
