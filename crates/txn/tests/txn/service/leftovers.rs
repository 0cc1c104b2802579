//! The store resolves the locks of an ended transaction for clients that only repeat their requests.
//!
//! The primary key `a` lies on another store than `n` and `o`.

use crate::harness::{Cluster, ms};

const PREWRITTEN: &str = "prewrite 10 a=1 --ttl=9000 --min-commit=11
                          prewrite 10 n=1 o=1 --primary=a --ttl=9000 --min-commit=11";
const READS: [(&str, &str); 4] = [
    ("get 30 n", "1"),
    ("batch_get 30 n o", "n=1, o=1"),
    ("scan 30 --start=n", "n=1, o=1"),
    ("scan 30 --start=p --end=n --reverse", "o=1, n=1"),
];

fn cluster(setup: &str) -> Cluster {
    let cluster = Cluster::new();
    cluster.script(&format!("split m\nelect m 2\n{setup}"));
    cluster
}

fn committed() -> Cluster {
    cluster(&format!("{PREWRITTEN}\ncommit 10 20 a"))
}

#[track_caller]
fn expect_lock(cluster: &Cluster, request: &str) {
    let response = cluster.run(request).join("\n");
    assert!(response.contains("locked"), "{request}: {response}");
}

/// Runs a blocked request, and returns how many snapshots it has taken on all stores.
fn snapshots_of(cluster: &Cluster, request: &str) -> usize {
    let before = cluster.state().snapshots;
    expect_lock(cluster, request);
    cluster.state().snapshots - before
}

#[test]
fn repeated_read_gets_the_values_of_a_committed_transaction() {
    for (read, values) in READS {
        let cluster = committed();
        expect_lock(&cluster, read);
        cluster.script(&format!(
            "advance 100
             {read} => {values}
             get 19 o => none
             get 20 o --commit-ts => 1 commit=20"
        ));
    }
}

#[test]
fn repeated_read_passes_the_locks_of_a_rolled_back_transaction() {
    let cluster = cluster(&format!("{PREWRITTEN}\nrollback 10 a"));
    expect_lock(&cluster, "get 30 n");
    cluster.script("advance 100\nget 30 n => none");
}

#[test]
fn repeated_prewrite_succeeds() {
    let cluster = committed();
    for _ in 0..2 {
        expect_lock(&cluster, "prewrite 30 n=2 o=2");
        cluster.advance(ms(100));
    }
    cluster.script("prewrite 30 n=2 o=2\nget 20 n => 1");
}

#[test]
fn lock_request_waits_only_briefly_and_only_for_the_first_key() {
    let cluster = committed();
    let waiter = cluster.start("lock 30 n --wait=0 --values");
    cluster.advance(ms(100));
    waiter.expect("ok values=1 ...");
    cluster.script("lock 30 o --primary=n --wait=0 --values => ok values=1 ...");
}

#[test]
fn live_transaction_is_neither_pushed_nor_rolled_back_even_after_its_ttl() {
    let without_primary = "prewrite 10 n=1 o=1 --primary=a";
    let incomplete_async = "prewrite 10 a=1 --async --secondaries=n,b --ttl=90000 => ok ...
                            prewrite 10 n=1 --async --primary=a --ttl=90000 => ok ...";
    for setup in [PREWRITTEN, without_primary, incomplete_async] {
        let cluster = cluster(setup);
        let before = cluster.run("dump");
        for request in ["get 30 n", "get 10000ms n", "prewrite 20000ms n=2"] {
            expect_lock(&cluster, request);
            cluster.advance(ms(10_000));
        }
        let waiter = cluster.start("lock 30000ms n --wait=0");
        cluster.advance(ms(1000));
        waiter.expect("locked: n ...");
        assert_eq!(cluster.run("dump"), before);
    }
}

#[test]
fn contended_read_does_no_more_work_unless_the_lock_lasts() {
    let cluster = cluster(PREWRITTEN);
    // A status check that changes nothing takes a tentative snapshot, and one that confirms it.
    for (pause, snapshots) in [(0, 1), (99, 1), (1, 4), (0, 1), (99, 1), (1, 4)] {
        cluster.advance(ms(pause));
        assert_eq!(snapshots_of(&cluster, "scan 30 --start=n"), snapshots);
        // This read is blocked by the lock on the primary key `a`, which itself shows that the
        // transaction is undecided. The store therefore never takes further snapshots to check that
        // transaction's status.
        assert_eq!(snapshots_of(&cluster, "get 30 a"), 1);
    }
}

#[test]
fn unreachable_primary_key_delays_a_read_only_briefly() {
    let cluster = committed();
    expect_lock(&cluster, "get 30 n");
    cluster.script("elect a 0\nadvance 100");
    let read = cluster.start("get 30 n");
    assert!(read.is_pending());
    cluster.advance(ms(400));
    read.expect("locked: n ...");
    assert_eq!(snapshots_of(&cluster, "get 30 n"), 1);
}

#[test]
fn expired_async_commit_is_completed() {
    let cluster = cluster(
        "prewrite 10 a=1 --async --secondaries=n --min-commit=15 => ok ...
         prewrite 10 n=1 --async --primary=a --min-commit=20 => ok ...",
    );
    for key in ["a", "n"] {
        expect_lock(&cluster, &format!("get 30 {key}"));
        cluster.script(&format!(
            "advance 2000\nget {}ms {key} --commit-ts => 1 commit=20",
            cluster.now().as_millis() + 2000
        ));
    }
}

#[test]
fn user_with_grants_resolves_only_the_locks_that_block_it() {
    let cluster = cluster("prewrite 10 n1=1 n2=1 o=1 --ttl=9000\ncommit 10 20 n1");
    expect_lock(&cluster, "scan 30 --start=n --write=n");
    cluster.script(
        "advance 100
         scan 30 --start=n --write=n => n1=1, n2=1
         scan_lock 30 --region=n => o Put start=10 ...",
    );
}
