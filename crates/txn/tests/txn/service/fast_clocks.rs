//! A client whose timestamps are ahead of region 1 affects only the keys that it may write.

use crate::harness::{Cluster, ms, timestamp};

const READS: [&str; 4] = [
    "get 500ms n",
    "batch_get 500ms n o",
    "scan 500ms",
    "scan_lock 500ms",
];

/// Commits a key in one phase, and checks that the next transaction sees it.
#[track_caller]
fn assert_commit_is_visible(cluster: &Cluster, key: &str, after: &str) {
    cluster.state().last_ts += 1;
    let start_ts = cluster.state().last_ts;
    cluster.script(&format!(
        "prewrite {start_ts} {key}=new --1pc --write={key} => ok one_pc_commit=..."
    ));
    let read = cluster.run(&format!("get {} {key} --write={key}", start_ts + 1));
    assert_eq!(read, ["new"], "after {after}");
}

fn synchronized() -> Cluster {
    let cluster = Cluster::new();
    cluster.script("split o\nget 1 a => none\nget 1 o => none");
    cluster
}

#[test]
fn read_only_client_with_a_fast_clock_hides_no_commit() {
    let others = [
        "get 0ms+900 n",
        "status 500ms n",
        "status 1 n --caller=500ms --current=500ms",
        "status 1 n --caller=0ms+900",
    ];
    for request in READS.into_iter().chain(others) {
        for grants in ["--read=n,o", "--read=n --write=o"] {
            let cluster = synchronized();
            cluster.start(&format!("{request} {grants}"));
            assert_commit_is_visible(&cluster, "a", request);
            assert_commit_is_visible(&cluster, "n", request);
        }
    }
}

#[test]
fn read_only_client_waits_for_its_timestamp_and_then_reads_repeatably() {
    let cluster = synchronized();
    let read = cluster.start("get 500ms n --read=n");
    let impatient = cluster.start("get 500ms n --read=n --timeout=100");
    cluster.script("prewrite 10 n=1 --1pc => ok one_pc_commit=11\nadvance 501");
    read.expect("1");
    impatient.expect("unavailable: ...");
    let syncs = cluster.state().syncs;
    cluster.script("prewrite 20 n=2 --1pc => ok ...\nget 500ms n --read=n => 1");
    assert_eq!(cluster.state().syncs, syncs);
}

#[test]
fn writer_with_a_fast_clock_affects_only_its_grants_and_needs_no_round_trip() {
    let others = [
        "prewrite 500ms absent:n",
        "lock 500ms n1",
        "status 1 n1 --caller=500ms",
        "cleanup 1 n1 --current=500ms",
    ];
    for request in READS.into_iter().chain(others) {
        let cluster = synchronized();
        let syncs = cluster.state().syncs;
        cluster.run(&format!("{request} --write=n,o"));
        assert_eq!(cluster.state().syncs, syncs, "{request}");
        assert_commit_is_visible(&cluster, "a", request);
        // The read still orders any client's commit, also after a lower timestamp from region 1.
        let next_ts = timestamp("500ms+1");
        cluster.script(&format!(
            "advance 100
             get 100ms b --read=b => none
             prewrite 10 b=1 n=1 --1pc => ok ...
             get 500ms n => none
             get {next_ts} n => 1"
        ));
    }
}

#[test]
fn store_does_not_spread_a_future_timestamp_when_it_settles_a_transaction() {
    for mode in ["", "--async --secondaries=n,n1"] {
        for request in ["rollback 500ms n", "cleanup 500ms n --current=900ms"] {
            let cluster = synchronized();
            cluster.advance(ms(1));
            cluster.script(&format!(
                "prewrite 500ms o=1 {mode} --write=n,o => ok...
                 prewrite 500ms n=1 --primary=o {mode} --write=n,o => ok...
                 {request} --write=n,o"
            ));
            assert_commit_is_visible(&cluster, "a", request);
        }
    }
}
