//! The sweep resolves abandoned locks long before a GC round reaches them.

use std::time::Duration;

use strata_storage::Cf;

use crate::harness::{Cluster, HOUR, ms};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts two regions on two stores, with a GC life time so long that no round begins.
fn start() -> Cluster {
    let cluster = Cluster::with_life_time(720 * HOUR);
    cluster.script("split m\nelect m 2");
    cluster.start_gc();
    cluster
}

#[test]
fn sweep_resolves_expired_locks_according_to_the_transaction_outcome() {
    let cluster = start();
    cluster.script(
        "prewrite 10 a=committed
         prewrite 10 n=committed --primary=a --ttl=max
         commit 10 20 a
         prewrite 11 b=undecided
         prewrite 11 o=undecided --primary=b --ttl=max
         prewrite 12 p=orphan --primary=c
         prewrite 13 d=whole --async --secondaries=q => ok ...
         prewrite 13 q=whole --async --primary=d => ok ...
         prewrite 14 e=part --async --secondaries=r => ok ...
         lock 15 f
         lock 15 s --primary=f
         prewrite 16 ~a=undecided --api=2",
    );
    cluster.advance(MINUTE / 2);
    cluster.script(
        "scan 30 => a=committed, d=whole
         scan 30 --start=m => n=committed, q=whole
         scan_lock max => none
         scan_lock max --start=m => none
         scan_lock max --region=m --api=2 => none
         commit 11 20 b => txn_lock_not_found: b",
    );
    assert_eq!(cluster.state().gc.txn_safe_point, 0);
}

#[test]
fn a_transaction_survives_for_as_long_as_it_sends_heartbeats() {
    for setup in [
        "prewrite 10 a=1\nprewrite 10 n=1 --primary=a",
        "prewrite 10 a=1 --async --secondaries=n,o => ok ...\nprewrite 10 n=1 --async --primary=a => ok ...",
        "lock 10 a\nlock 10 n --primary=a",
    ] {
        let cluster = start();
        // The locks are already expired when they are written, and the sweep finds them before the
        // first heartbeat arrives. They must survive that first search.
        cluster.advance(MINUTE - ms(1000));
        cluster.script(setup);
        for _ in 0..60 {
            cluster.advance(ms(10_000));
            let ttl = cluster.now().as_millis() + 20_000;
            cluster.script(&format!("heartbeat 10 a --ttl={ttl} => ttl={ttl}"));
        }
        cluster.advance(ms(20_000));
        cluster.script("scan_lock max --start=m => n ...\nscan_lock max => a ...");
        cluster.advance(MINUTE / 2);
        cluster.script("scan_lock max --start=m => none\nscan_lock max => none");
    }
}

#[test]
fn secondary_lock_without_a_primary_lock_is_kept_until_it_expires() {
    let cluster = start();
    cluster.script("prewrite 10 n=1 --primary=a --ttl=600000\nlock 11 o --primary=b --ttl=600000");
    cluster.advance(10 * MINUTE);
    cluster.script("scan_lock max --start=m => n ..., o ...");
    cluster.advance(MINUTE / 4);
    cluster.script("scan_lock max --start=m => none");
}

#[test]
fn sweep_skips_regions_without_locks() {
    let cluster = start();
    cluster.advance(MINUTE);
    assert_eq!(cluster.state().syncs, 0);
    cluster.script("write 10 20 a=1 n=1");
    cluster.advance(MINUTE);
    cluster.script("prewrite 30 a=2 --1pc => ok ...");
    let work = || {
        let state = cluster.state();
        (state.snapshots, state.jobs, state.syncs)
    };
    let before = work();
    cluster.advance(HOUR);
    assert_eq!(work(), before);
}

#[test]
fn a_new_leader_finds_the_locks_that_its_predecessor_wrote() {
    let cluster = start();
    cluster.advance(MINUTE);
    // Leadership moves to store 2 and back between two searches. The only change that store 1's
    // sweep can notice is the new term.
    cluster.script("elect a 2\nprewrite 10 a=1\nelect a 1");
    cluster.script("prewrite 11 z=1\nsplit t");
    cluster.advance(MINUTE / 2);
    cluster.script("dump => write a@10 Rollback start=10\n=> write z@11 Rollback start=11");
}

#[test]
fn sweep_checks_a_large_transaction_once_per_region() {
    let cluster = start();
    cluster.script("prewrite 10 z=1 --ttl=100000");
    for batch in 0..20 {
        let keys: String = (0..500).map(|n| format!("a{batch}.{n}=1 ")).collect();
        cluster.script(&format!("prewrite 10 {keys} --primary=z"));
    }
    cluster.advance(MINUTE);
    let before = cluster.state().snapshots;
    cluster.advance(MINUTE / 4);
    // One sweep takes 40 snapshots to read the large region's API v1 locks. It takes one more for
    // that region's API v2 locks, two for the other region (one per API version), and two for
    // each of two status checks, which change nothing.
    assert_eq!(cluster.state().snapshots - before, 40 + 3 + 4);
    cluster.script("commit 10 20 z");
    cluster.advance(MINUTE / 4);
    cluster.script("scan_lock max => none\nget 20 a19.499 => 1");
    assert_eq!(cluster.service(1).metrics().gc_resolved_locks.get(), 10_000);
}

#[test]
fn unresolvable_or_corrupt_lock_does_not_block_the_sweep() {
    let cluster = start();
    cluster.plant(Cf::Lock, [("a".to_owned(), None, b"\xff".to_vec())]);
    for start_ts in 20..120 {
        cluster.script(&format!("prewrite {start_ts} b{start_ts}=1 --primary=n"));
    }
    cluster.script("prewrite 10 n=1\nprewrite 10 b=1 --primary=n\nprewrite 120 c=1\nelect m 0");
    cluster.advance(MINUTE);
    cluster.script("get 200 b => locked: b ...\nget 200 c => none\nelect m 2");
    cluster.advance(MINUTE / 2);
    cluster.script("get 200 b => none\nget 200 b119 => none");
}
