//! The marked records of applications' locks and waiters.

use super::expiry::{expired, records, start};
use crate::harness::{Cluster, ms};

/// Checks that one more key is deleted between these numbers of milliseconds from now.
fn assert_ends(cluster: &Cluster, earliest: u64, latest: u64) {
    let before = expired(cluster);
    cluster.advance(ms(earliest));
    assert_eq!(expired(cluster), before, "after {earliest} ms");
    cluster.advance(ms(latest - earliest));
    assert_eq!(expired(cluster), before + 1, "after {latest} ms");
}

#[test]
fn lock_is_visible_until_it_is_deleted() {
    Cluster::new().script(
        "write 10 20 hold:until1000:a=1
         advance 9000
         get 9000ms+0 a => 1
         scan max => a=1
         prewrite 9000ms+0 insert:a=2 => ...exist...",
    );
}

#[test]
fn dead_holders_lock_ends_on_time_and_conflicts_with_whoever_has_seen_it() {
    for ttl in [4900, 599_900] {
        let cluster = start();
        cluster.script(&format!("write 10 20 hold:until{ttl}:a=1"));
        assert_ends(&cluster, ttl - 1, ttl + 300);
        cluster.script(&format!("prewrite {ttl}ms+0 lock:a => conflict..."));
    }
}

#[test]
pub(super) fn lock_does_not_count_an_outage_of_region_1() {
    let cluster = start();
    cluster.script("write 10 20 hold:until17000:a=1\nadvance 5500");
    cluster.state().region_1_is_down = true;
    cluster.advance(ms(300_000));
    cluster.state().region_1_is_down = false;
    assert_ends(&cluster, 11_500, 13_000);
}

#[test]
fn new_leader_waits_for_a_renewal_but_a_split_postpones_nothing() {
    let cluster = start();
    cluster.script("split m\nwrite 10 20 hold:until17000:a=1 hold:until17000:n=1");
    cluster.script("advance 5000\nelect n 0\nsplit b\nadvance 5000\nsplit a");
    assert_ends(&cluster, 6900, 7400);
    cluster.script("advance 100000\nelect n 1\nadvance 5000\nsplit n");
    assert_ends(&cluster, 11_900, 12_600);
}

#[test]
fn transaction_of_a_dead_holder_does_not_keep_its_lock() {
    for abandoned in ["lock 30 a", "prewrite 30 lock:a z=1 --primary=z"] {
        let cluster = start();
        cluster.script("write 10 20 hold:until5000:a=1");
        cluster.script(abandoned);
        assert_ends(&cluster, 4999, 5600);
    }
}

#[test]
fn scans_omit_waiters_but_never_a_key_that_they_have_shown() {
    let cluster = start();
    cluster.script(
        "write 10 20 a=1 wait:until5000:a00=2 a01=3
         prewrite 30 wait:until5000:a02=4
         write 40 50 wait:until5000:a01=5
         scan 60 => a=1, a01=5
         scan 60 --limit=2 --reverse => a01=5, a=1
         commit 30 70 a02
         get 80 a02 => 4
         advance 5300
         scan max => a=1, a01=5",
    );
    assert_eq!(expired(&cluster), 2);
}

#[test]
fn marks_wait_for_their_cluster_level() {
    let cluster = start();
    cluster.state().levels = Some((17, 16));
    cluster.script("write 10 20 hold:until1000:a=1 wait:until1000:a00=2");
    cluster.script("advance 9000\nscan max => a=1, a00=2");
    assert_eq!(records(&cluster, "expiry"), 0);
}
