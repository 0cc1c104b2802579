//! A transaction's own records decide its outcome, regardless of what a rollback or resolve request
//! asks for.

use crate::harness::{CALL_TIME, Cluster, Gate, ms};

/// Every request that can roll back the lock of transaction 10 on `n`.
const ROLLBACKS: [&str; 6] = [
    "rollback 10 n",
    "cleanup 10 n",
    "cleanup 10 n --current=200ms",
    "resolve 10 0 n",
    "resolve 10 0 --region=n",
    "resolve 0 0 --txns=10:0 --region=n",
];
/// Three layouts for the keys `a` and `n`: in one region, in two regions on one store, and on two
/// stores.
const LAYOUTS: [&str; 3] = ["", "split m", "split m\nelect m 2"];

const TWO_PHASES: &str = "prewrite 10 a=1\nprewrite 10 n=1 --primary=a";
const ASYNC: &str = "prewrite 10 a=1 --async --secondaries=n --min-commit=15 => ok min_commit=15
                     prewrite 10 n=1 --async --primary=a --min-commit=20 => ok min_commit=20";

/// Runs `check` for every combination of `LAYOUTS` and `ROLLBACKS`. Before each run, the `setup`
/// script writes locks, and the clock advances until they have expired.
fn for_each_rollback(setup: &str, check: impl Fn(&Cluster, &str)) {
    for (layout, request) in LAYOUTS
        .iter()
        .flat_map(|layout| ROLLBACKS.map(|one| (layout, one)))
    {
        println!("{layout:?}: {request}");
        let cluster = Cluster::new();
        cluster.script(&format!("{layout}\n{setup}\nadvance 200"));
        check(&cluster, request);
    }
}

/// Returns the expected response to a request that finds transaction 10 committed at 20.
fn finds_commit(request: &str) -> &str {
    match request.split(' ').next() {
        Some("rollback") => {
            "abort: transaction 10 cannot be rolled back: it committed key ... at 20"
        }
        Some("cleanup") => "ok commit=20",
        _ => "ok",
    }
}

#[test]
pub(super) fn rollback_request_commits_the_key_if_its_transaction_has_committed() {
    for setup in [&format!("{TWO_PHASES}\ncommit 10 20 a"), ASYNC] {
        for_each_rollback(setup, |cluster, request| {
            cluster.script(&format!(
                "{request} => {}\nget 20 n --commit-ts => 1 commit=20",
                finds_commit(request)
            ));
        });
    }
}

#[test]
fn the_primary_lock_of_a_complete_async_commit_cannot_be_rolled_back() {
    for_each_rollback(ASYNC, |cluster, request| {
        let request = request.replace(" n", " a").replace("=n", "=a");
        cluster.script(&format!(
            "{request} => {}\nget 20 a --commit-ts => 1 commit=20",
            finds_commit(&request)
        ));
    });
    let cluster = Cluster::new();
    cluster.script(&format!(
        "{ASYNC}\nstatus 10 a --current=200ms --force-sync => committed at 20"
    ));
}

#[test]
fn a_rollback_of_an_undecided_transaction_keeps_it_from_committing() {
    let fallen_back =
        "prewrite 10 a=1 --async --secondaries=n => ok ...\nprewrite 10 n=1 --primary=a";
    for setup in [TWO_PHASES, fallen_back] {
        for_each_rollback(setup, |cluster, request| {
            cluster.script(&format!(
                "{request}\nget 20 n => none\ncommit 10 20 a => txn_lock_not_found: a"
            ));
        });
    }
}

#[test]
fn prewrite_that_arrives_after_a_rollback_is_refused() {
    let incomplete = ASYNC.replace("--secondaries=n", "--secondaries=n,b");
    for (setup, late) in [("prewrite 10 n=1 --primary=a", "a"), (&incomplete, "b")] {
        for_each_rollback(setup, |cluster, request| {
            cluster.script(&format!(
                "{request}\nget 20 n => none\nprewrite 10 {late}=1 --primary=a => conflict: {late} SelfRolledBack ..."
            ));
        });
    }
}

#[test]
fn a_rollback_waits_for_a_commit_that_is_being_replicated() {
    for_each_rollback(TWO_PHASES, |cluster, request| {
        cluster.hold(Gate::Apply);
        let commit = cluster.start("commit 10 20 a");
        cluster.open(Gate::Apply);
        let rollback = cluster.start(request);
        assert!(rollback.is_pending());
        // Check that the waiting rollback holds no latch on `n`. This check does not apply to a
        // request that covers the whole region.
        if !request.contains("--region") {
            cluster.script("lock 30 n => locked: n ...");
        }
        cluster.release(Gate::Apply);
        commit.expect("ok");
        rollback.expect(finds_commit(request));
        cluster.script("get 20 n => 1");
    });
}

#[test]
fn lock_stays_if_its_primary_key_is_unreachable() {
    for request in ROLLBACKS.into_iter().chain(["resolve 10 20 n"]) {
        let cluster = Cluster::new();
        cluster.script(&format!("split m\n{TWO_PHASES}\nadvance 200\nelect a 0"));
        let call = cluster.start(request);
        cluster.advance(CALL_TIME - ms(100));
        call.expect("unavailable: the leader of the region at ... did not respond in time");
        cluster.script("get 20 n => locked: n ...");
    }
}

#[test]
fn resolve_with_commit_follows_the_outcome_at_the_primary_key() {
    for layout in LAYOUTS {
        for (decision, response, value) in [
            ("commit 10 20 a", "ok", "1 commit=20"),
            (
                "rollback 10 a",
                "abort: transaction 10 cannot be committed: it is rolled back",
                "none",
            ),
            (
                "",
                "abort: transaction 10 cannot be committed: it is rolled back",
                "none",
            ),
        ] {
            Cluster::new().script(&format!(
                "{layout}\n{TWO_PHASES}\n{decision}
                 resolve 10 25 n => {response}
                 get 30 n --commit-ts => {value}
                 get 30 a --commit-ts => {value}"
            ));
        }
    }
}

#[test]
fn resolve_with_commit_succeeds_if_gc_overtakes_its_status_check() {
    let cluster = Cluster::new();
    cluster.script(&format!("split m\n{TWO_PHASES}\ncommit 10 20 a\nelect a 0"));
    let call = cluster.start("resolve 10 20 n");
    assert!(call.is_pending());
    // These steps have the effect of a GC round, but take no time, so the check is not retried yet.
    // The resolving store has not learned the new GC safe point.
    cluster.script(
        "elect a 1
         commit 10 20 n
         delete_range --start=a --end=b
         safe_points 30 0
         get 40 a => none
         advance 1000
         get 40 n --commit-ts => 1 commit=20",
    );
    call.expect("ok");
}

#[test]
fn resolve_with_commit_writes_no_record_for_a_pessimistic_lock() {
    Cluster::new().script(
        "split m
         lock 10 a
         prewrite 10 n=1 --primary=a --for-update=10 --actions=skip
         resolve 10 20 a
         status 10 a => txn_not_found: a start=10",
    );
}

#[test]
fn single_region_commits_and_rollbacks_need_no_status_check() {
    for (steps, snapshots) in [
        ("commit 10 20 a\ncommit 10 20 n", 2),
        ("rollback 10 a n", 1),
        ("rollback 10 a\nrollback 10 n", 2),
        ("commit 10 20 a\nresolve 10 20 n", 2),
    ] {
        let cluster = Cluster::new();
        cluster.script(TWO_PHASES);
        let before = cluster.state().snapshots;
        cluster.script(&format!("{steps}\nscan_lock max => none"));
        assert_eq!(cluster.state().snapshots - before, snapshots + 1, "{steps}");
    }
}

/// If a transaction inserts a key and then deletes it (here `b`), TiKV's Rust client sends
/// `CheckNotExists` for that key. It still lists the key as a secondary.
#[test]
fn async_commit_succeeds_with_a_check_not_exists_secondary_key() {
    Cluster::new().script(
        "prewrite 10 a=1 absent:b n=1 --async --secondaries=b,n => ok min_commit=11
         commit 10 11 n
         resolve 10 0 a
         batch_get 20 a b n => a=1, n=1",
    );
}
