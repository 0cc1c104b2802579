//! A client's GC waits for live transactions, and never harms them.

use crate::harness::{Cluster, ms};

const STATUS: &str = "status 10 a --current=max --rollback-missing";
const RESOLVE: &str = "resolve 0 0 --txns=10:0";
const RUNNING: &str = "transaction 10 may still be running: ...";
/// For each kind of transaction: its locks, the flags of its status check, and that check's result
/// once the locks have expired.
const KINDS: [(&str, &str, &str); 3] = [
    (
        "prewrite 10 a=1 n=1 --ttl=20000",
        "",
        "rolled back (TtlExpireRollback)",
    ),
    (
        "prewrite 10 a=1 n=1 --async --secondaries=n --ttl=20000 => ok ...",
        "",
        "live: a ... async ...",
    ),
    (
        "lock 10 a n --ttl=20000",
        "--pessimistic",
        "...TtlExpirePessimisticRollback...",
    ),
];

/// Sends a request with the default timeout and retries of TiKV's Rust client.
fn as_rust_client(cluster: &Cluster, request: &str) -> String {
    for attempt in 0..=10 {
        let call = cluster.start(&format!("{request} --timeout=1900"));
        while call.is_pending() {
            cluster.advance(ms(10));
        }
        let response = call.take().concat();
        if !response.starts_with("unavailable") {
            return response;
        }
        cluster.advance(ms(500.min(2 << attempt)));
    }
    panic!("the client has used up its retries");
}

#[test]
pub(super) fn client_gc_waits_until_the_locks_expire() {
    for (setup, flags, expired) in KINDS {
        for (request, response) in [(&*format!("{STATUS} {flags}"), expired), (RESOLVE, "ok")] {
            let cluster = Cluster::new();
            cluster.script(setup);
            let locks = cluster.run("dump");
            let call = cluster.start(&format!("{request} --timeout=30000"));
            cluster.advance(ms(20_000));
            assert!(call.is_pending());
            assert_eq!(cluster.run("dump"), locks);
            cluster.advance(ms(200));
            call.expect(response);
            cluster.script(&format!("{RESOLVE}\nscan_lock max => none"));
        }
    }
}

#[test]
fn retries_of_the_rust_client_outlast_an_abandoned_transaction() {
    for (setup, action) in [
        (KINDS[0].0, "TtlExpireRollback"),
        ("prewrite 10 n=1 --primary=a", "LockNotExistRollback"),
    ] {
        let cluster = Cluster::new();
        cluster.script(setup);
        assert_eq!(
            as_rust_client(&cluster, STATUS),
            format!("rolled back ({action})")
        );
        assert!(cluster.now() > ms(20_000));
    }
}

#[test]
fn transaction_commits_while_client_gc_waits_for_it() {
    let cluster = Cluster::new();
    cluster.script(
        "prewrite 10 n=1 --primary=a --ttl=max
         status 10 a --current=max => txn_not_found: a start=10",
    );
    let calls = [STATUS, RESOLVE].map(|request| cluster.start(request));
    cluster.script(
        "advance 500
         prewrite 10 a=1 --ttl=max
         advance 500
         commit 10 20 a
         advance 200
         get 20 n => 1",
    );
    calls[0].expect("committed at 20");
    calls[1].expect("ok");
}

#[test]
fn client_gc_gets_an_error_if_a_transaction_may_still_be_alive() {
    for (setup, flags, _) in KINDS {
        let (cluster, status) = (Cluster::new(), format!("{STATUS} {flags} --timeout=20000"));
        cluster.script(setup);
        let first = cluster.start(&status);
        cluster.script("advance 10000\nheartbeat 10 a --ttl=40000 => ttl=40000\nadvance 10000");
        first.expect(&format!("unavailable: {RUNNING}"));
        let (locks, retry) = (cluster.run("dump"), cluster.start(&status));
        cluster.advance(ms(4900));
        assert!(retry.is_pending());
        cluster.advance(ms(600));
        retry.expect(&format!("abort: {RUNNING}"));

        let same_call = cluster.start(RESOLVE);
        cluster.advance(ms(10));
        same_call.expect(&format!("abort: {RUNNING}"));
        cluster.script("cleanup 10 a --current=max => locked: a ...\nadvance 5000");
        let later_call = cluster.start(&status);
        cluster.advance(ms(5000));
        assert!(later_call.is_pending());
        assert_eq!(cluster.run("dump"), locks);
    }
}

#[test]
fn waiting_client_gc_is_redirected_to_a_new_leader() {
    let cluster = Cluster::new();
    cluster.script(KINDS[0].0);
    let call = cluster.start(STATUS);
    cluster.script("elect a 2\nadvance 200");
    call.expect("region_error: NotLeader");
}

#[test]
fn client_gc_rolls_back_any_transaction_up_to_the_safe_point() {
    for (safe_point, response) in [
        (9, "unavailable: ..."),
        (10, "rolled back (TtlExpireRollback)"),
    ] {
        let cluster = Cluster::new();
        cluster.script("prewrite 10 a=1 --ttl=max");
        // The store has not learned this safe point yet.
        cluster.state().gc.txn_safe_point = safe_point;
        let call = cluster.start(STATUS);
        cluster.advance(ms(2000));
        call.expect(response);
    }
}
