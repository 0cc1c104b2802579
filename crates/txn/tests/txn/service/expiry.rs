//! Keys that expire: reads skip them at once, and their region's leader deletes them.

use crate::harness::{Cluster, Gate, HOUR, ms};

/// Starts a store whose GC life time is so long that no round begins.
pub(super) fn start() -> Cluster {
    let cluster = Cluster::with_life_time(720 * HOUR);
    cluster.start_gc();
    cluster
}

pub(super) fn expired(cluster: &Cluster) -> u64 {
    let count = |store_id| cluster.service(store_id).metrics().expired_keys.get();
    count(1) + count(2)
}

/// Returns the number of stored records that contain this text.
pub(super) fn records(cluster: &Cluster, text: &str) -> usize {
    let lines = cluster.run("dump");
    lines.iter().filter(|line| line.contains(text)).count()
}

#[test]
fn no_command_sees_a_key_after_its_time_although_nobody_has_deleted_it() {
    Cluster::new().script(
        "write 10 20 until1000:a=1 until1000:b=v*300 c=3 until1000:d=4
         get max a => 1
         advance 1000
         get 999ms+9 a => 1
         scan 999ms+9 --key-only => a=..., b=..., c=..., d=...
         get 1000ms+0 a => none
         get max a => none
         batch_get max a b c => c=3
         scan 1000ms+0 --limit=1 => c=3
         scan max --reverse --limit=1 => c=3
         lock 1000ms+5 a --assert=not-exist
         prewrite 1000ms+6 insert:b=2",
    );
}

#[test]
fn key_is_deleted_once_and_within_a_second() {
    let cluster = start();
    cluster.script("write 10 20 until5000:a=1\nprewrite 30 until5000:~a=2 --api=2 --1pc => ok ...");
    cluster.advance(ms(4999));
    assert_eq!(expired(&cluster), 0);
    cluster.advance(ms(500));
    assert_eq!(expired(&cluster), 2);
    cluster.script("elect a 2\nadvance 60000\nget 4999ms+0 a => 1");
    assert_eq!(
        (records(&cluster, "Del"), records(&cluster, "expiry")),
        (2, 0)
    );
}

#[test]
fn later_write_replaces_the_expiry() {
    let cluster = start();
    cluster.script(
        "write 10 20 until1000:a=1 until1000:b=1 until1000:c=1
         write 30 40 a=2 until9000:b=2 del:c
         advance 2000
         scan max => a=2, b=2",
    );
    assert_eq!((expired(&cluster), records(&cluster, "expiry")), (0, 1));
}

#[test]
fn keys_expire_after_elections_splits_and_merges() {
    for change in [
        "elect a 2",
        "split m\nelect m 2",
        "split m\nelect m 2\nadvance 1000\nmerge a",
    ] {
        let cluster = start();
        cluster.script("write 10 20 until5000:a=1 until5000:n=1\nadvance 1000");
        cluster.script(change);
        cluster.advance(ms(4500));
        assert_eq!(expired(&cluster), 2, "{change}");
    }
}

#[test]
fn write_over_an_expired_key_first_commits_its_deletion() {
    for write in [
        "prewrite 1000ms+0 a=2 --1pc => ok ...",
        "lock 1000ms+0 a\nprewrite 1000ms+0 a=2 --for-update=1000ms+0 --1pc => ok ...",
    ] {
        let cluster = Cluster::new();
        cluster.script("write 10 20 until1000:a=1\nadvance 1001");
        cluster.script(write);
        cluster.script("advance 1\nget 1002ms+0 a => 2");
        assert_eq!(
            (expired(&cluster), records(&cluster, "Del")),
            (1, 1),
            "{write}"
        );
    }
}

#[test]
fn expiry_conflicts_only_with_a_transaction_that_could_see_the_key() {
    start().script(
        "write 10 20 until1000:a=1 until1000:b=1 c=1
         advance 1100
         write 30 1050ms+0 until1000:c=2
         advance 1000
         prewrite 999ms+0 a=2 => conflict...
         prewrite 1000ms+0 c=3 => conflict...
         prewrite 1000ms+0 b=2",
    );
}

#[test]
fn transaction_that_has_read_a_key_cannot_revive_it() {
    Cluster::new().script(
        "write 10 20 until1000:a=1 until1000:b=1
         lock 30 b --ttl=max
         advance 1001
         scan 1000ms+0 => none
         prewrite 31 a=2 --1pc => conflict...
         prewrite 30 b=2 --for-update=30 => conflict...",
    );
}

#[test]
fn many_locked_keys_do_not_hide_later_ones() {
    let cluster = start();
    let keys =
        |form: &str| String::from_iter((0..1500).map(|n| form.replace('#', &format!("a{n:04}"))));
    cluster.script(&format!(
        "prewrite 10{} until1000:z=1 --1pc => ok ...",
        keys(" until1000:#=1")
    ));
    cluster.script(&format!("lock 30{} --ttl=max\nadvance 2000", keys(" #")));
    assert_eq!(expired(&cluster), 1);
}

#[test]
fn one_phase_renewal_leaves_nothing_to_do_at_the_old_time() {
    let cluster = start();
    cluster.script("write 10 20 until1000:a=1\nprewrite 30 until9000:a=1 --1pc => ok ...");
    assert_eq!(records(&cluster, "expiry"), 1);
}

#[test]
fn lock_from_before_the_expiry_delays_only_its_own_key() {
    let cluster = start();
    cluster.script(
        "write 10 20 until1000:a=1 until1000:b=1 until1000:c=1
         lock 30 a --ttl=max
         prewrite 31 lock:b --ttl=max
         advance 2000
         scan 2000ms+0 => none",
    );
    assert_eq!(expired(&cluster), 1);
    cluster.script("unlock 30 a\nrollback 31 b\nadvance 500");
    assert_eq!(expired(&cluster), 3);
}

#[test]
fn deletion_that_fails_is_repeated() {
    let cluster = start();
    cluster.script("write 10 20 until1000:a=1\nadvance 500");
    cluster.hold(Gate::Job);
    cluster.advance(ms(12_000));
    cluster.open(Gate::Job);
    assert_eq!(expired(&cluster), 0);
    cluster.advance(ms(6000));
    assert_eq!(expired(&cluster), 1);
}

#[test]
fn ten_thousand_keys_expire_in_a_second_and_later_ones_cost_little() {
    let cluster = start();
    // The keys' times are scattered over the index. Every other key lasts for an hour.
    let time = |n: u64| {
        if n.is_multiple_of(2) {
            3_600_000
        } else {
            5000 + n * 7919 % 1000
        }
    };
    for first in (0..20_000).step_by(500) {
        let puts = (first..first + 500).map(|n| format!(" until{}:k{n:05}=v", time(n)));
        cluster.script(&format!(
            "prewrite 10{} --1pc => ok ...",
            String::from_iter(puts)
        ));
    }
    cluster.advance(ms(6500));
    assert_eq!(expired(&cluster), 10_000);
    cluster.script("prewrite 6500ms+0 until60000:k10000x=v --1pc => ok ...\nadvance 40000");
    cluster.take_work();
    cluster.advance(ms(60_000));
    assert_eq!(expired(&cluster), 10_001);
    let records = cluster.take_work().records;
    assert!(records < 100, "{records}");
}

#[test]
fn garbage_collection_and_range_deletions_remove_index_entries() {
    let cluster = Cluster::with_life_time(HOUR / 60);
    cluster.start_gc();
    cluster.script("write 10 20 until99000000:a=1 until99000000:b=1\nwrite 30 40 a=2");
    cluster.advance(HOUR / 10);
    assert_eq!(records(&cluster, "expiry"), 1);
    cluster.script("delete_range\ndump => empty");
}

#[test]
fn ttl_waits_for_its_cluster_level() {
    let cluster = Cluster::new();
    for (levels, refusal) in [
        ((16, 16), "...needs cluster level 17..."),
        ((17, 16), "...every node..."),
        ((0, 0), "...every node..."),
    ] {
        cluster.state().levels = Some(levels);
        cluster.script(&format!(
            "prewrite 10 until1000:a=1 => {refusal}\ndump => empty"
        ));
    }
}
