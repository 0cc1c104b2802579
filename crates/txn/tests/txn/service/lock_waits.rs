//! Pessimistic lock requests that wait, and deadlocks among them.

use crate::harness::{Cluster, Gate, ms};

/// Long enough for a lock wait to be reported to region 1, but much shorter than the wait's
/// timeout.
const DETECTION_MS: u64 = 50;

#[test]
fn waiters_get_the_lock_oldest_first() {
    let cluster = Cluster::new();
    cluster.script("lock 50 a");
    let [third, first, second] =
        [30, 10, 20].map(|ts| cluster.start(&format!("lock {ts} a --wait=0")));
    cluster.advance(ms(7));
    let listed: Vec<_> = cluster
        .service(1)
        .lock_waiters()
        .iter()
        .map(|wait| (wait.txn, wait.wait_for_txn, wait.wait_time))
        .collect();
    assert_eq!(listed, [(10, 50, 7), (20, 50, 7), (30, 50, 7)]);
    for (holder, next, left) in [(50, first, 2), (10, second, 1), (20, third, 0)] {
        assert!(next.is_pending());
        cluster.script(&format!("unlock {holder} a"));
        next.expect("ok");
        assert_eq!(cluster.service(1).lock_waiter_count(), left);
    }
}

#[test]
fn every_way_to_release_a_lock_wakes_its_waiter() {
    for release in [
        "unlock 10 a",
        "unlock 10",
        "rollback 10 a",
        "cleanup 10 a",
        "resolve 10 0",
        "secondaries 10 a => none",
        "status 10 a --current=101ms --pessimistic => rolled back ...",
        "prewrite 10 a=1 --for-update=10\ncommit 10 20 a",
    ] {
        let cluster = Cluster::new();
        cluster.script("lock 10 a");
        let waiter = cluster.start("lock 30 a --wait=0");
        cluster.script(release);
        assert!(!waiter.is_pending(), "after {release}");
        waiter.expect("ok");
    }
}

#[test]
fn a_woken_waiter_conflicts_only_with_a_newer_commit() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1");
    let [before, after] =
        [15, 25].map(|ts| cluster.start(&format!("lock {ts} a --wait=0 --values")));
    cluster.script("commit 10 20 a");
    before.expect("conflict: a PessimisticRetry with start=10 commit=20");
    after.expect("ok values=1 not_founds=[false]");
    let late = cluster.start("lock 26 a --wait=0");
    cluster.script("prewrite 25 a=2 --for-update=25 --1pc => ok one_pc_commit=27");
    late.expect("conflict: a PessimisticRetry with start=25 commit=27");
}

#[test]
pub(super) fn waiter_does_not_miss_a_release_queued_after_it() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    cluster.hold(Gate::Snapshot);
    let [waiter, release] = ["lock 20 a --wait=0", "unlock 10 a"].map(|line| cluster.start(line));
    cluster.release(Gate::Snapshot);
    release.expect("ok");
    waiter.expect("ok");
}

#[test]
fn wait_is_limited_by_its_timeout_its_deadline_and_one_second() {
    for (options, waited) in [
        ("--wait=300", 300),
        ("--wait=0", 1000),
        ("--wait=60000", 1000),
        ("--wait=0 --timeout=400", 400),
    ] {
        let cluster = Cluster::new();
        cluster.script("lock 10 a");
        let waiter = cluster.start(&format!("lock 20 a {options}"));
        cluster.advance(ms(waited - 1));
        assert!(waiter.is_pending(), "{options}");
        cluster.advance(ms(1));
        waiter.expect("locked: a PessimisticLock start=10 ...");
        let service = cluster.service(1);
        let metrics = service.metrics();
        assert_eq!(
            (
                metrics.lock_wait_timeouts.get(),
                metrics.lock_wait_micros.get(),
                service.lock_waiter_count()
            ),
            (1, waited * 1000, 0)
        );
    }
}

#[test]
fn losing_the_lock_to_another_waiter_does_not_extend_the_timeout() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    let [winner, loser] = [20, 30].map(|ts| cluster.start(&format!("lock {ts} a --wait=0")));
    cluster.advance(ms(600));
    cluster.script("unlock 10 a");
    winner.expect("ok");
    cluster.advance(ms(400));
    loser.expect("locked: a PessimisticLock start=20 ...");
}

#[test]
fn lock_request_with_a_negative_timeout_does_not_wait() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 20 a => locked: a PessimisticLock start=10 ...");
    assert_eq!(cluster.service(1).metrics().lock_waits.get(), 0);
}

#[test]
fn a_waiter_holds_none_of_its_keys_until_it_gets_all() {
    let cluster = Cluster::new();
    cluster.script("lock 10 b");
    let waiter = cluster.start("lock 20 a b c --wait=0");
    cluster.script("lock 30 c\nunlock 10 b\nscan_lock max => c PessimisticLock start=30 primary=c ttl=100 for_update=30");
    assert!(waiter.is_pending());
    cluster.script("unlock 30 c");
    waiter.expect("ok");
    cluster.script("scan_lock max => a ...start=20..., b ...start=20..., c ...start=20...");
}

#[test]
fn cancelled_waiter_wakes_the_next_waiter() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    let [in_queue, in_turn, last] =
        [20, 30, 40].map(|ts| cluster.start(&format!("lock {ts} a --wait=0")));
    cluster.cancel(in_queue);
    assert_eq!(cluster.service(1).lock_waiter_count(), 2);
    cluster.hold(Gate::Apply);
    let _release = cluster.start("unlock 10 a");
    cluster.hold(Gate::Snapshot);
    cluster.release(Gate::Apply);
    cluster.open(Gate::Snapshot);
    assert!(last.is_pending());
    cluster.cancel(in_turn);
    last.expect("ok");
}

#[test]
fn deadlock_across_stores_fails_the_request_that_closes_the_cycle() {
    let cluster = Cluster::new();
    cluster.script("split m\nelect m 2\nlock 10 a\nlock 20 m");
    let first = cluster.start("lock 10 m --primary=a --wait=0");
    cluster.advance(ms(1));
    let second = cluster.start("lock 20 a --primary=m --wait=0");
    cluster.advance(ms(DETECTION_MS));
    second.expect("deadlock: a held by 10, blocking m: 10-m->20 20-a->10");
    assert!(first.is_pending());
    cluster.script("unlock 20 m");
    first.expect("ok");
    assert_eq!(cluster.service(1).metrics().deadlocks.get(), 1);
}

#[test]
fn three_way_deadlock_reports_the_whole_cycle() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 20 b\nlock 30 c");
    let chain = ["lock 10 b --wait=0", "lock 20 c --wait=0"].map(|line| cluster.start(line));
    cluster.advance(ms(DETECTION_MS));
    let closing = cluster.start("lock 30 a --wait=0");
    cluster.advance(ms(DETECTION_MS));
    closing.expect("deadlock: a held by 10, blocking c: 10-b->20 20-c->30 30-a->10");
    assert!(chain.iter().all(|call| call.is_pending()));
}

#[test]
fn deadlock_is_detected_after_the_lock_passes_to_a_new_holder() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 30 b");
    let [winner, loser] = [20, 30].map(|ts| cluster.start(&format!("lock {ts} a --wait=0")));
    cluster.advance(ms(DETECTION_MS));
    cluster.script("unlock 10 a");
    winner.expect("ok");
    cluster.advance(ms(DETECTION_MS));
    let closing = cluster.start("lock 20 b --wait=0");
    cluster.advance(ms(DETECTION_MS));
    closing.expect("deadlock: b held by 30, blocking a: 30-a->20 20-b->30");
    assert!(loser.is_pending());
}

#[test]
fn deadlock_detection_ignores_a_wait_that_has_ended() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 20 b");
    let ended = cluster.start("lock 10 b --wait=100");
    cluster.advance(ms(100));
    ended.expect("locked: b ...");
    let waiter = cluster.start("lock 20 a --wait=100");
    cluster.advance(ms(100));
    waiter.expect("locked: a ...");
    assert_eq!(cluster.state().waits, (2, 2));
}

#[test]
fn deadlock_detection_skips_short_waits_and_a_transactions_first_lock() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a b");
    let [short, first] =
        ["lock 20 a --wait=0", "lock 30 b --wait=0 --first"].map(|line| cluster.start(line));
    cluster.advance(ms(5));
    cluster.script("unlock 10 a");
    short.expect("ok");
    cluster.advance(ms(995));
    first.expect("locked: b ...");
    assert_eq!(cluster.state().waits, (0, 0));
}

#[test]
fn deadlocked_requests_time_out_if_region_1_is_down() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 20 b");
    cluster.state().region_1_is_down = true;
    let calls = ["lock 10 b --wait=0", "lock 20 a --wait=0"].map(|line| cluster.start(line));
    cluster.advance(ms(1000));
    calls.iter().for_each(|call| call.expect("locked: ..."));
}

#[test]
fn a_slow_region_1_does_not_delay_a_woken_waiter() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    cluster.hold(Gate::Detection);
    let waiter = cluster.start("lock 20 a --wait=0");
    cluster.advance(ms(DETECTION_MS));
    assert_eq!(cluster.held(Gate::Detection), 1);
    cluster.script("unlock 10 a");
    waiter.expect("ok");
}

#[test]
pub(super) fn a_rollback_ends_the_waits_of_its_transaction() {
    for rollback in ["unlock 20 b", "unlock 20 a b", "unlock 20", "rollback 20 b"] {
        let cluster = Cluster::new();
        cluster.script("lock 10 b");
        let [cancelled, next] =
            ["lock 20 a b --wait=0", "lock 30 b --wait=0"].map(|line| cluster.start(line));
        cluster.advance(ms(DETECTION_MS));
        cluster.script(rollback);
        cancelled.expect("conflict: a PessimisticRetry ...");
        assert_eq!(cluster.state().waits, (2, 1), "after {rollback}");
        cluster.script("unlock 10 b");
        next.expect("ok");
        cluster.script("scan_lock max => b PessimisticLock start=30 ...");
    }
}

#[test]
fn rollback_does_not_cancel_unrelated_lock_requests() {
    let cluster = Cluster::new();
    cluster.script("split m\nlock 10 a");
    let waiter = cluster.start("lock 20 a --for-update=25 --wait=0");
    cluster.script(
        "unlock 20 a --for-update=24
         unlock 20 b --for-update=25
         unlock 20 --region=m --for-update=25
         unlock 21 a --for-update=25
         rollback 20
         unlock 10 a",
    );
    waiter.expect("ok");
}

#[test]
fn lock_request_cancelled_at_any_stage_leaves_no_lock() {
    for rollback in ["unlock 20 a", "unlock 20"] {
        // Cancel the request at each of three stages: when it is woken but queued behind another
        // waiter, while it takes its snapshot, and while it writes its lock.
        for (gate, steps) in [(Gate::Snapshot, 0), (Gate::Snapshot, 1), (Gate::Apply, 0)] {
            let cluster = Cluster::new();
            cluster.script("prewrite 10 a=1");
            let [loser, waiter] =
                ["lock 15 a --wait=0", "lock 20 a --wait=0"].map(|line| cluster.start(line));
            cluster.hold(Gate::Apply);
            let _commit = cluster.start("commit 10 18 a");
            cluster.open(Gate::Apply);
            cluster.hold(gate);
            cluster.release_one(Gate::Apply);
            (0..steps).for_each(|_| cluster.release_one(gate));
            // After its step, the loser waits too, for the snapshot that confirms its conflict.
            assert!(waiter.is_pending() && cluster.held(gate) == 1 + steps);
            let rollback = cluster.start(rollback);
            cluster.release(gate);
            loser.expect("conflict: ...");
            rollback.expect("ok");
            assert!(!waiter.is_pending());
            cluster.script("scan_lock max => none");
        }
    }
}

#[test]
fn prewrite_that_would_deadlock_gets_a_write_conflict() {
    let cluster = Cluster::new();
    cluster.script(
        "split m
         elect m 2
         lock 10 a
         lock 20 m
         prewrite 10 m=1 --primary=a --for-update=10 --actions=skip => locked: m PessimisticLock start=20 ...
         advance 900
         prewrite 20 a=2 --primary=m --for-update=20 --actions=skip => conflict: a PessimisticRetry with start=10 commit=0
         prewrite 10 m=1 --primary=a --for-update=10 --actions=skip => locked: m ...
         rollback 20 m
         prewrite 10 m=1 --primary=a --for-update=10 --actions=skip",
    );
    assert_eq!(cluster.service(1).metrics().deadlocks.get(), 1);
}

#[test]
fn deadlock_between_prewrites_and_lock_requests_is_detected() {
    let cluster = Cluster::new();
    cluster.script(
        "lock 10 a\nprewrite 20 b=1\nlock 30 c\nprewrite 20 c=1 --primary=b --for-update=20 --actions=skip => locked: c ...",
    );
    let waiter = cluster.start("lock 30 a --wait=0");
    cluster.advance(ms(DETECTION_MS));
    cluster.script("prewrite 10 b=1 --primary=a --for-update=10 --actions=skip => conflict: b ...");
    assert!(waiter.is_pending());
}

#[test]
fn blocked_prewrite_without_a_cycle_returns_the_lock() {
    let cluster = Cluster::new();
    cluster.script(
        "lock 10 a
         lock 30 c
         prewrite 20 a=1 --for-update=20 --actions=skip => locked: a ...
         prewrite 20 c=1 --for-update=20 --actions=skip => locked: c ...
         prewrite 21 a=1 --1pc => locked: a ...",
    );
    assert_eq!(
        cluster.state().waits.0,
        2,
        "an optimistic 1PC holds nothing"
    );
    cluster.hold(Gate::Detection);
    let slow = cluster.start("prewrite 22 a=1");
    cluster.script("unlock 10 a");
    cluster.advance(ms(500));
    slow.expect("locked: a ...");
}

/// A streamed request is not granted the lock when it is woken, because its caller may have
/// abandoned it without notifying the store.
#[test]
fn streamed_lock_request_must_retry_after_being_woken() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a --streamed");
    let [streamed, unary, last] = ["20 a --streamed", "30 a", "40 a --streamed"]
        .map(|line| cluster.start(&format!("lock {line} --wait=0")));
    cluster.script("unlock 10 a");
    streamed.expect("locked: a PessimisticLock start=10 ...");
    unary.expect("ok");
    assert!(last.is_pending());
    cluster.script("prewrite 30 a=1 --for-update=30 --1pc => ok one_pc_commit=41");
    last.expect("conflict: a PessimisticRetry with start=30 commit=41");
    cluster.script("scan_lock max => none");
}

#[test]
fn each_release_sends_back_only_the_oldest_streamed_waiter() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    let [third, first, second] =
        [40, 20, 30].map(|ts| cluster.start(&format!("lock {ts} a --streamed --wait=0")));
    // One holder is quicker than the head start, and one is slower.
    for (holder, waiter, next, held_ms, left) in [
        (10, first, 20, 5, 2),
        (20, second, 30, 100, 1),
        (30, third, 40, 0, 0),
    ] {
        assert!(waiter.is_pending());
        cluster.script(&format!("unlock {holder} a"));
        waiter.expect("locked: a ...");
        cluster.script(&format!("lock {next} a --streamed"));
        cluster.advance(ms(held_ms));
        assert_eq!(cluster.service(1).lock_waiter_count(), left);
    }
}

#[test]
fn commit_conflicts_only_with_the_oldest_streamed_waiter() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1");
    let [first, second] =
        [11, 12].map(|ts| cluster.start(&format!("lock {ts} a --streamed --wait=0")));
    cluster.script("commit 10 20 a");
    first.expect("conflict: a PessimisticRetry ...");
    cluster.script("lock 11 a --for-update=21 --streamed");
    cluster.advance(ms(100));
    assert!(second.is_pending());
}

#[test]
fn vanished_streamed_waiter_delays_the_others_only_briefly() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a");
    let [vanished, cancelled, next, last] =
        [20, 30, 40, 50].map(|ts| cluster.start(&format!("lock {ts} a --streamed --wait=0")));
    cluster.script("unlock 10 a\nunlock 30 a");
    vanished.expect("locked: a ...");
    cancelled.expect("conflict: a PessimisticRetry ...");
    cluster.advance(ms(19));
    assert!(next.is_pending() && last.is_pending());
    cluster.advance(ms(1));
    next.expect("locked: a ...");
    last.expect("locked: a ...");
    cluster.script("scan_lock max => none");
}

/// Returns a cluster in which transaction 20 was told to retry its lock request, did so, and got
/// the lock on `a`. Transaction 30 has then been told to retry too.
fn send_back_after_a_return() -> Cluster {
    let cluster = Cluster::new();
    for (holder, waiter) in [(10, 20), (20, 30)] {
        cluster.script(&format!("lock {holder} a --streamed"));
        let waiter = cluster.start(&format!("lock {waiter} a --streamed --wait=0"));
        cluster.script(&format!("unlock {holder} a"));
        waiter.expect("locked: a ...");
    }
    cluster
}

#[test]
fn new_request_queues_behind_a_waiter_that_will_probably_ask_again() {
    let cluster = send_back_after_a_return();
    let new = cluster.start("lock 40 a --wait=0");
    cluster.script("lock 30 a --streamed");
    assert!(new.is_pending());
    cluster.script("unlock 30 a");
    new.expect("ok");
}

#[test]
fn waiter_that_does_not_ask_again_delays_new_requests_once() {
    let cluster = send_back_after_a_return();
    let new = cluster.start("lock 40 a --wait=0");
    cluster.advance(ms(19));
    assert!(new.is_pending());
    cluster.advance(ms(1));
    new.expect("ok");
    for holder in (40..100).step_by(20) {
        let waiter = cluster.start(&format!("lock {} a --streamed --wait=0", holder + 10));
        cluster.script(&format!("unlock {holder} a"));
        waiter.expect("locked: a ...");
        cluster
            .start(&format!("lock {} a --wait=0", holder + 20))
            .expect("ok");
    }
}

#[test]
fn head_start_does_not_delay_older_or_impatient_requests_or_other_keys() {
    for request in ["5 a --wait=0", "40 a", "40 a --wait=100", "40 b --wait=0"] {
        let cluster = send_back_after_a_return();
        cluster.start(&format!("lock {request}")).expect("ok");
    }
}

/// Sends a waiter back after each release of `a`, for a second. Each time, a younger transaction
/// takes the lock before the waiter returns. `waiter` gives the start timestamp for each round.
fn overtake(cluster: &Cluster, waiter: fn(u64) -> u64) {
    for round in 0..=10 {
        let near = 100 + round;
        let lock = |ts| cluster.start(&format!("lock {ts} a --streamed --wait=0"));
        lock(near).expect("ok");
        let distant = lock(waiter(round));
        cluster.advance(ms(100));
        cluster.script(&format!("unlock {near} a"));
        distant.expect("locked: a ...");
    }
}

#[test]
fn key_is_reserved_for_a_transaction_that_was_overtaken_for_a_second() {
    let cluster = Cluster::new();
    overtake(&cluster, |_| 10);
    let near = cluster.start("lock 200 a --wait=0");
    cluster.advance(ms(300));
    cluster.script("lock 10 a --streamed");
    cluster.advance(ms(20));
    assert!(near.is_pending());
    cluster.script("unlock 10 a");
    near.expect("ok");
}

#[test]
fn key_is_reserved_for_a_transaction_that_conflicts_with_every_commit() {
    let cluster = Cluster::new();
    for near in (100..=200).step_by(10) {
        cluster.script(&format!("prewrite {near} a=1"));
        let distant = cluster.start(&format!("lock 10 a --for-update={} --wait=0", near + 1));
        cluster.advance(ms(100));
        cluster.script(&format!("commit {near} {} a", near + 5));
        distant.expect("conflict: a PessimisticRetry ...");
    }
    let near = cluster.start("lock 210 a --streamed --wait=0");
    cluster.advance(ms(300));
    cluster.script("lock 10 a --for-update=211");
    assert!(near.is_pending());
}

#[test]
fn unused_reservation_ends_and_grants_nothing_to_a_streamed_or_cancelled_request() {
    let cluster = Cluster::new();
    overtake(&cluster, |_| 10);
    let streamed = cluster.start("lock 200 a --streamed --wait=0");
    let cancelled = cluster.start("lock 210 a --wait=0");
    cluster.advance(ms(499));
    assert!(streamed.is_pending() && cancelled.is_pending());
    cluster.script("unlock 210 a");
    cluster.advance(ms(1));
    streamed.expect("locked: a PessimisticLock start=110 ...");
    cancelled.expect("conflict: a PessimisticRetry ...");
    cluster.script("scan_lock max => none");
    cluster.start("lock 200 a --streamed --wait=0").expect("ok");
}

#[test]
fn reservation_does_not_delay_older_or_impatient_requests() {
    for request in ["lock 5 a --wait=0", "lock 200 a", "lock 200 a --wait=100"] {
        let cluster = Cluster::new();
        overtake(&cluster, |_| 10);
        cluster.start(request).expect("ok");
    }
}

#[test]
fn key_is_not_reserved_for_an_application_that_restarts_its_transactions() {
    let cluster = Cluster::new();
    overtake(&cluster, |round| 10 + round);
    cluster.start("lock 200 a --streamed --wait=0").expect("ok");
}

#[test]
fn delayed_streamed_waiter_deadlocks_only_with_the_new_holder() {
    let cluster = Cluster::new();
    cluster.script("lock 10 a\nlock 30 b");
    let [_winner, loser] =
        [20, 30].map(|ts| cluster.start(&format!("lock {ts} a --streamed --wait=0")));
    cluster.advance(ms(DETECTION_MS));
    cluster.script("unlock 10 a\nlock 20 a");
    let previous_holder = cluster.start("lock 10 b --wait=0");
    cluster.advance(ms(DETECTION_MS));
    let closing = cluster.start("lock 20 b --wait=0");
    cluster.advance(ms(DETECTION_MS));
    closing.expect("deadlock: b held by 30, blocking a: 30-a->20 20-b->30");
    assert!(loser.is_pending() && previous_holder.is_pending());
}

#[test]
fn mutually_blocked_optimistic_prewrites_both_return_the_lock() {
    Cluster::new().script(
        "prewrite 10 a=1
         prewrite 20 b=2
         prewrite 10 b=1 --primary=a => locked: b ...
         prewrite 20 a=2 --primary=b => locked: a ...",
    );
}
