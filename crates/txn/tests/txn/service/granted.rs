//! A client sees only the keys of its grants. If a lock refers to other keys, the store resolves
//! the lock on the client's behalf.
//!
//! Each client here may use the keys that start with `n`. The key `a` lies on another store.

use crate::harness::{Cluster, ms};

const SPANNING: &str = "prewrite 10 a=1\nprewrite 10 n=1 --primary=a";
/// An async commit whose primary key `n` is inside the client's grants, and whose secondary key `a`
/// is outside them.
const ASYNC: &str = "prewrite 10 n=1 --async --secondaries=a --min-commit=15 => ok min_commit=15
                     prewrite 10 a=1 --async --primary=n --min-commit=20 => ok min_commit=20";

fn cluster(setup: &str) -> Cluster {
    let cluster = Cluster::new();
    cluster.script("split m\nelect m 2\nget 1 a => none\nget 1 n => none");
    // Region 1 reaches the readers' timestamp with its next allocation.
    cluster.state().last_ts = 29;
    cluster.script(setup);
    cluster
}

#[test]
fn scans_skip_keys_and_locks_outside_the_grants_without_ending_early() {
    let cluster = Cluster::new();
    cluster.state().last_ts = 20;
    cluster.script(
        "write 1 2 a=1 n1=2 o1=3 o2=4 p1=5 p2=6 q=7
         prewrite 10 o1=8
         scan 20 --write=n --read=p => n1=2, p1=5, p2=6
         scan 20 --write=n --read=p --limit=2 => n1=2, p1=5
         scan 20 --write=n --read=p --start=p2 --reverse --limit=2 => p1=5, n1=2
         scan 20 --write=n --start=o => none
         prewrite 10 n1=9 --primary=o1
         prewrite 11 n2=9
         prewrite 12 p1=9
         scan_lock 20 --write=n --read=p --limit=1 => n2 Put start=11 primary=n2 ttl=100
         scan_lock 20 --write=n --read=p --start=n3 => none",
    );
}

#[test]
fn read_resolves_a_hidden_lock_according_to_its_primary_key() {
    for grant in ["--write=n", "--read=n"] {
        for (read, value) in [
            ("get 30 n", "1"),
            ("batch_get 30 n n", "n=1, n=1"),
            ("scan 30 --start=m --region=n", "n=1"),
        ] {
            cluster(&format!(
                "{SPANNING}\ncommit 10 20 a\n{read} {grant} => {value}"
            ));
            cluster(&format!(
                "{SPANNING}\nadvance 200\n{read} {grant} => none
                 commit 10 20 a => txn_lock_not_found: a"
            ));
        }
    }
}

#[test]
fn read_waits_for_a_live_hidden_lock_and_then_asks_for_a_retry() {
    let cluster = cluster("prewrite 10 a=1 --ttl=9000\nprewrite 10 n=1 --primary=a --ttl=9000");
    let read = cluster.start("get 30 n --write=n");
    cluster.advance(ms(1500));
    read.expect("unavailable: the command is waiting for a lock or for region 1: try again");
    let read = cluster.start("get 30 n --write=n");
    cluster.advance(ms(10));
    assert!(read.is_pending());
    cluster.script("commit 10 20 a");
    cluster.advance(ms(100));
    read.expect("1");
}

#[test]
fn read_ignores_a_hidden_lock_after_pushing_its_min_commit_ts() {
    cluster(
        "write 1 2 n=0
         prewrite 10 a=1 --min-commit=11
         prewrite 10 n=1 --primary=a --min-commit=11
         get 30 n --read=n => 0
         commit 10 20 a => commit_ts_expired: a attempted=20 min_commit=31
         commit 10 31 a
         get 31 n --read=n => 1",
    );
}

#[test]
fn write_blocked_by_a_hidden_lock_gets_a_conflict_or_a_retryable_error() {
    for (write, reason) in [
        ("prewrite 30 n=2", "Optimistic"),
        ("lock 30 n", "PessimisticRetry"),
    ] {
        cluster(&format!(
            "{SPANNING}
             {write} --write=n => conflict: n {reason} with start=10 commit=0
             commit 10 20 a
             {write} --write=n => unavailable: ...
             {write} --write=n
             get 25 n => 1"
        ));
    }
}

#[test]
fn status_of_an_async_commit_hides_its_other_keys() {
    cluster(&format!(
        "{ASYNC}
         status 10 n --write=n => live: n Put start=10 primary=n ttl=100 min_commit=15
         advance 200
         status 10 n --write=n --current=200ms => committed at 20
         get 20 a => locked: a ..."
    ));
    cluster(&format!(
        "{SPANNING}
         status 10 n --write=n --verify => primary_mismatch: n Put start=10 primary=n ttl=100
         secondaries 10 n --write=n => n Put start=10 primary=n ttl=100"
    ));
}

#[test]
fn read_only_client_resolves_expired_locks_but_aborts_no_live_transaction() {
    let attempts = [
        "status 10 n1 --current=900ms",
        "status 10 n1 --current=max",
        "status 10 n0 --rollback-missing",
        "resolve 10 0 n1",
        "resolve 10 20 n1",
        "resolve 10 0 --region=n",
        "resolve 0 0 --txns=10:0 --region=n",
        "unlock 10 --region=n",
    ];
    for lock in ["prewrite 10 n1=1", "lock 10 n1"] {
        let cluster = cluster(lock);
        let before = cluster.run("dump");
        for attempt in attempts {
            let call = cluster.start(&format!("{attempt} --read=n --timeout=10"));
            cluster.advance(ms(10));
            call.take();
            assert_eq!(cluster.run("dump"), before, "{lock}: {attempt}");
        }
        cluster.script(
            "advance 200
             resolve 10 0 n1 --read=n
             scan_lock 20 --region=n => none",
        );
    }
}

#[test]
fn read_only_client_cannot_roll_back_a_secondary_lock_or_push_min_commit_ts_into_the_future() {
    let cluster = cluster(
        "lock 10 n1 --ttl=9000
         lock 10 n2 --primary=n1
         prewrite 11 n3=1 --min-commit=12 --ttl=9000
         advance 200",
    );
    let before = cluster.run("dump");
    cluster.run("status 10 n2 --current=200ms --read=n");
    cluster.run("status 11 n3 --caller=900ms --read=n");
    assert!(cluster.start("get 900ms n3 --read=n").is_pending());
    assert_eq!(cluster.run("dump"), before);
}

#[test]
fn client_cannot_commit_its_part_of_a_transaction_that_spans_grants() {
    cluster(&format!(
        "{SPANNING}
         commit 10 20 n --write=n => abort: permission denied: transaction 10 spans grants
         prewrite 30 n2=1 --write=n
         commit 30 40 n2 --write=n"
    ));
}

#[test]
fn region_wide_commands_do_not_touch_locks_outside_the_grants() {
    let cluster = cluster("lock 10 n\nlock 10 o\nlock 20 p");
    let waiter = cluster.start("lock 10 p --primary=o --wait=0");
    for command in ["unlock 10", "resolve 10 0", "resolve 0 0 --txns=10:0"] {
        cluster.script(&format!("{command} --region=n --write=n"));
    }
    assert!(waiter.is_pending());
    cluster.script("scan_lock 10 --region=n => o PessimisticLock start=10 primary=o ...");
}

#[test]
fn deadlock_error_names_only_granted_keys() {
    let cluster = cluster("lock 10 n1\nlock 20 a");
    let first = cluster.start("lock 10 a --primary=n1 --wait=0");
    cluster.advance(ms(1));
    let second = cluster.start("lock 20 n1 --wait=0 --write=n");
    cluster.advance(ms(50));
    second.expect("deadlock: n1 held by 10, blocking '': 20-n1->10");
    assert!(first.is_pending());
}
