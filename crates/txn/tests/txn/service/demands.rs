//! Tests that an optimistic transaction which checks a key yields to a pessimistic request for that
//! key, but only while that request can still succeed.

use crate::harness::{Call, Cluster, ms};

/// A fenced write: a transaction that checks the key `a` without changing it, and writes the key
/// `b`.
const CHECK: &str = "prewrite 90 lock:a b=1 --1pc";

/// Returns a cluster in which the key `a` has a commit at timestamp 20.
fn cluster() -> Cluster {
    let cluster = Cluster::new();
    cluster.script("write 19 20 a=1");
    cluster
}

/// Makes transaction 10 get a write conflict twice. The second request shows the store that this
/// client retries.
fn send_back_twice(cluster: &Cluster) {
    cluster.script("lock 10 a => conflict: ...\nlock 10 a --for-update=11 => conflict: ...");
}

fn delayed_check(cluster: &Cluster) -> Call {
    let check = cluster.start(CHECK);
    cluster.advance(ms(100));
    assert!(check.is_pending());
    check
}

#[test]
fn final_response_delays_no_check() {
    for steps in [
        "lock 30 a --assert=not-exist => already_exist: ...",
        "lock 10 a => conflict: ...",
        "lock 10 a => conflict: ...\nlock 11 a => conflict: ...",
        "lock 30 a\nlock 40 a => locked: ...\nunlock 30 a",
        "lock 30 a\nlock 40 a => locked: ...\nlock 40 a => locked: ...\nunlock 30 a",
    ] {
        let cluster = cluster();
        cluster.script(&format!("{steps}\n{CHECK} => ok ..."));
    }
}

#[test]
fn wait_that_has_ended_without_the_lock_delays_no_check() {
    let endings: [fn(&Cluster, Call); 4] = [
        |cluster, waiter| {
            cluster.advance(ms(100));
            waiter.expect("locked: a ...");
            cluster.script("rollback 30 a");
        },
        |cluster, waiter| {
            cluster.cancel(waiter);
            cluster.script("rollback 30 a");
        },
        |cluster, waiter| {
            cluster.script("unlock 40 a\nrollback 30 a");
            waiter.expect("conflict: a ...");
        },
        |cluster, waiter| {
            cluster.script("commit 30 50 a");
            waiter.expect("conflict: a ...");
        },
    ];
    for end in endings {
        let cluster = cluster();
        cluster.script("prewrite 30 a=2");
        end(&cluster, cluster.start("lock 40 a --wait=100"));
        cluster.script(&format!("{CHECK} => ok ..."));
    }
}

#[test]
fn transaction_that_was_sent_back_delays_no_check_once_it_has_ended() {
    for ending in [
        "unlock 10 a",
        "unlock 10",
        "rollback 10 a",
        "lock 10 a --for-update=30 --assert=not-exist => already_exist: ...",
        "lock 10 a --for-update=30\nunlock 10 a --for-update=30",
        "advance 500",
    ] {
        let cluster = cluster();
        send_back_twice(&cluster);
        cluster.script(&format!("{ending}\n{CHECK} => ok ..."));
    }
}

#[test]
fn check_yields_to_a_transaction_that_keeps_asking() {
    let cluster = cluster();
    send_back_twice(&cluster);
    let check = delayed_check(&cluster);
    cluster.script("lock 10 a --for-update=30");
    cluster.advance(ms(20));
    check.expect("locked: a PessimisticLock start=10 ...");
}

#[test]
fn check_yields_to_a_waiting_request() {
    let cluster = cluster();
    cluster.script("prewrite 30 lock:a");
    let waiter = cluster.start("lock 40 a --wait=0");
    delayed_check(&cluster);
    cluster.script("commit 30 35 a");
    waiter.expect("ok");
}

#[test]
fn other_transactions_do_not_end_a_demand() {
    for other in [
        "lock 30 a --assert=not-exist => already_exist: ...",
        "lock 12 a => conflict: ...",
        "unlock 30 a",
        "unlock 10 --write=n",
    ] {
        let cluster = cluster();
        send_back_twice(&cluster);
        cluster.script(other);
        delayed_check(&cluster);
    }
}

#[test]
fn demand_delays_only_checks_of_its_key() {
    let cluster = cluster();
    send_back_twice(&cluster);
    cluster.script(
        "get 30 a => 1
         prewrite 30 lock:c d=1 --1pc => ok ...
         prewrite 40 a=2 --1pc => ok ...",
    );
}
