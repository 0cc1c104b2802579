//! Rollbacks, status checks, heartbeats and lock resolution (TinyKV 4C).

use crate::harness::script;

#[test]
fn empty_rollback_changes_nothing() {
    script(
        "prewrite 10 a=1
         rollback 10
         dump => lock a Put start=10 primary=a ttl=100 value=1",
    );
}

#[test]
fn rollback_replaces_the_lock_with_a_record() {
    script(
        "prewrite 10 a=v*300
         rollback 10 a
         dump => write a@10 Rollback start=10",
    );
}

#[test]
fn rollback_accepts_duplicate_keys() {
    script(
        "prewrite 10 a=1 b=2
         rollback 10 a b a
         dump => write a@10 Rollback start=10
             => write b@10 Rollback start=10",
    );
}

#[test]
fn rollback_of_a_missing_prewrite_leaves_a_record() {
    script(
        "rollback 10 a
         dump => write a@10 Rollback start=10",
    );
}

#[test]
fn rollback_fails_entirely_if_one_key_is_committed() {
    script(
        "prewrite 10 a=1 b=2
         commit 10 20 b
         rollback 10 a b => abort: transaction 10 cannot be rolled back: it committed key \"b\" at 20
         dump => lock a Put start=10 primary=a ttl=100 value=1
             => write b@20 Put start=10 value=2",
    );
}

#[test]
fn duplicate_rollback_is_idempotent() {
    script(
        "prewrite 10 a=1
         rollback 10 a
         rollback 10 a
         dump => write a@10 Rollback start=10",
    );
}

#[test]
fn rollback_keeps_the_lock_of_another_txn() {
    script(
        "prewrite 8 a=v*300
         rollback 10 a
         dump => lock a Put start=8 primary=a ttl=100
             => write a@10 Rollback start=10
             => default a@8 v*300",
    );
}

#[test]
fn cleanup_rolls_back_only_expired_locks() {
    script(
        "prewrite 10 a=1 b=2
         cleanup 10 a --current=100ms => locked: a ...
         cleanup 10 a --current=101ms
         cleanup 10 b
         dump => write a@10 Rollback start=10
             => write b@10 Rollback start=10",
    );
}

#[test]
fn cleanup_does_not_roll_back_a_committed_or_live_transaction() {
    script(
        "write 10 20 a=1
         cleanup 10 a => ok commit=20
         prewrite 30 b=1 --async => ok min_commit=31
         cleanup 30 b --current=max => locked: b ...",
    );
}

#[test]
fn check_txn_status_rolls_back_if_the_ttl_has_expired() {
    script(
        "prewrite 5ms a=v*300
         status 5ms a --current=106ms => rolled back (TtlExpireRollback)
         dump => write a@5ms Rollback start=5ms",
    );
}

#[test]
fn check_txn_status_keeps_the_lock_if_the_ttl_has_not_expired() {
    script(
        "prewrite 5ms a=1
         status 5ms a --current=105ms+9 => live: a Put start=5ms primary=a ttl=100
         dump => lock a Put start=5ms primary=a ttl=100 value=1",
    );
}

#[test]
fn check_txn_status_reports_a_rolled_back_transaction() {
    script(
        "rollback 10 a
         prewrite 20 a=1
         status 10 a --current=max => rolled back
         dump => lock a Put start=20 primary=a ttl=100 value=1
             => write a@10 Rollback start=10",
    );
}

#[test]
fn check_txn_status_reports_a_committed_transaction() {
    script(
        "write 10 20 a=1
         status 10 a --current=max --rollback-missing => committed at 20
         dump => write a@20 Put start=10 value=1",
    );
}

#[test]
fn check_txn_status_that_finds_no_lock_and_no_write_rolls_back_only_if_requested() {
    script(
        "status 10 a => txn_not_found: a start=10
         status 10 a --rollback-missing --pessimistic => rolled back (LockNotExistDoNothing)
         dump => empty
         status 10 a --rollback-missing => rolled back (LockNotExistRollback)
         dump => write a@10 Rollback start=10",
    );
}

#[test]
fn status_check_handles_zero_and_maximum_ttls() {
    script(
        "prewrite 10 a=1 --ttl=0
         status 10 a --current=11 => live: a Put start=10 primary=a ttl=0
         prewrite 5ms b=1 --ttl=max
         status 5ms b --current=900ms => live: b ...
         safe_points 5ms 0
         status 5ms b --current=max => rolled back (TtlExpireRollback)",
    );
}

#[test]
fn expired_async_lock_is_rolled_back_only_with_force_sync_commit() {
    script(
        "prewrite 10 a=1 --async --secondaries=b => ok min_commit=11
         advance 101
         status 10 a --caller=20 --current=max => live: a Put start=10 primary=a ttl=100 min_commit=11 async secondaries=b
         status 10 a --current=max --force-sync => rolled back (TtlExpireRollback)",
    );
}

#[test]
fn heartbeats_only_extend_the_ttl() {
    script(
        "prewrite 10 a=1
         heartbeat 10 a --ttl=500 => ttl=500
         heartbeat 10 a --ttl=200 => ttl=500
         heartbeat 11 a --ttl=900 => txn_not_found: a start=11
         status 10 a --current=400ms => live: a Put start=10 primary=a ttl=500
         commit 10 20 a
         heartbeat 10 a --ttl=900 => txn_not_found: a start=10",
    );
}

#[test]
fn empty_resolve_changes_nothing() {
    script(
        "resolve 10 20
         prewrite 10 a=1
         resolve 0 0
         dump => lock a Put start=10 primary=a ttl=100 value=1",
    );
}

#[test]
fn resolve_commits_only_the_given_transaction() {
    script(
        "prewrite 10 a=1 del:c
         prewrite 11 b=2
         resolve 10 20
         dump => lock b Put start=11 primary=b ttl=100 value=2
             => write a@20 Put start=10 value=1
             => write c@20 Del start=10",
    );
}

#[test]
fn resolve_with_rollback_affects_only_the_given_transaction() {
    script(
        "prewrite 10 a=v*300 del:c
         prewrite 11 b=2
         resolve 10 0
         dump => lock b Put start=11 primary=b ttl=100 value=2
             => write a@10 Rollback start=10
             => write c@10 Rollback start=10",
    );
}

#[test]
fn resolve_as_commit_skips_keys_whose_outcome_is_already_written() {
    script(
        "write 10 20 a=1
         rollback 11 b
         resolve 10 25
         resolve 11 25 b
         dump => write a@20 Put start=10 value=1
             => write b@11 Rollback start=11",
    );
}

#[test]
fn resolve_as_rollback_skips_keys_whose_outcome_is_already_written() {
    script(
        "write 10 20 a=1
         rollback 11 b
         resolve 10 0 a
         resolve 11 0
         dump => write a@20 Put start=10 value=1
             => write b@11 Rollback start=11",
    );
}

#[test]
fn resolve_accepts_several_transactions_or_a_list_of_keys() {
    script(
        "prewrite 10 a=1
         prewrite 11 b=2
         prewrite 12 c=3 d=4
         advance 101
         resolve 0 0 --txns=10:20,11:0
         resolve 12 22 c
         dump => lock d Put start=12 primary=c ttl=100 value=4
             => write a@20 Put start=10 value=1
             => write b@11 Rollback start=11
             => write c@22 Put start=12 value=3",
    );
}

/// The GC of TiKV's Rust client ignores the primary lock's `min_commit_ts`, and so may request a
/// commit timestamp that is too low. The store must use the correct one.
#[test]
fn resolve_corrects_a_too_low_commit_ts_of_an_async_transaction() {
    script(
        "prewrite 10 b=1 --async --primary=a --min-commit=20 => ok min_commit=20
         prewrite 10 a=1 --async --secondaries=b --min-commit=30 => ok min_commit=30
         prewrite 11 c=1 --min-commit=30
         resolve 10 20
         resolve 11 20 => commit_ts_expired: c attempted=20 min_commit=30
         dump => lock c ...
              => write a@30 Put start=10 value=1
              => write b@30 Put start=10 value=1",
    );
}

/// The GC of TiKV's Rust client requests a commit as soon as any secondary key is locked, even if
/// other keys were never prewritten.
#[test]
fn resolve_cannot_commit_an_incomplete_async_transaction() {
    script(
        "prewrite 10 a=1 b=1 --async --secondaries=b,c => ok min_commit=11
         advance 101
         resolve 0 0 --txns=10:11
         dump => write a@10 Rollback start=10
              => write b@10 Rollback start=10
              => write c@10 Rollback start=10",
    );
}

/// If a secondary key is missing, the GC of TiKV's Rust client does not notice that the transaction
/// has fallen back to two-phase commit. It then wrongly requests a commit.
#[test]
fn resolve_cannot_commit_an_incomplete_transaction_after_2pc_fallback() {
    for primary_is_resolved in ["", "rollback 10 a"] {
        script(&format!(
            "prewrite 10 a=1 --async --secondaries=b,c => ok min_commit=11
             prewrite 10 b=1 --primary=a
             {primary_is_resolved}
             advance 101
             resolve 0 0 --txns=10:11
             batch_get 20 a b c => none"
        ));
    }
}

#[test]
fn resolve_cannot_undo_a_single_key_async_commit() {
    script(
        "prewrite 10 a=1 --async --min-commit=15 => ok min_commit=15
         prewrite 11 b=1 --async --secondaries=c => ok min_commit=12
         prewrite 12 d=1 --async --primary=e => ok min_commit=13
         advance 101
         resolve 0 0 --txns=10:0,11:0,12:0
         dump => write a@15 Put start=10 value=1
              => write b@11 Rollback start=11
              => write c@11 Rollback start=11
              => write d@12 Rollback start=12
              => write e@12 Rollback start=12",
    );
}
