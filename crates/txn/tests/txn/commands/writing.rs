//! KvPrewrite and KvCommit (TinyKV 4B).

use crate::harness::script;

#[test]
fn empty_prewrite_writes_nothing() {
    script(
        "prewrite 10 --primary=a
         dump => empty",
    );
}

#[test]
fn single_prewrite_writes_a_lock_and_its_value() {
    script(
        "prewrite 10 a=v*300
         dump => lock a Put start=10 primary=a ttl=100
             => default a@10 v*300",
    );
}

#[test]
fn prewrite_of_locked_keys_lists_all_locks_and_writes_nothing() {
    script(
        "prewrite 10 a=1 c=1
         prewrite 11 a=2 b=2 c=2 => locked: a Put start=10 primary=a ttl=100
             => locked: c Put start=10 primary=a ttl=100
         dump => lock a Put start=10 primary=a ttl=100 value=1
             => lock c Put start=10 primary=a ttl=100 value=1",
    );
}

#[test]
fn prewrite_conflicts_if_the_key_was_written_after_start_ts() {
    script(
        "write 80 101 a=1
         prewrite 100 b=2 a=2 => conflict: a Optimistic with start=80 commit=101
         dump => write a@101 Put start=80 value=1",
    );
}

#[test]
fn prewrite_finds_no_conflict_if_the_key_was_written_at_start_ts() {
    script(
        "write 80 100 a=1
         prewrite 100 a=2
         dump => lock a Put start=100 primary=a ttl=100 value=2
             => write a@100 Put start=80 value=1",
    );
}

#[test]
fn multiple_prewrites_of_different_keys_succeed() {
    script(
        "prewrite 10 a=1
         prewrite 11 b=2
         dump => lock a Put start=10 primary=a ttl=100 value=1
             => lock b Put start=11 primary=b ttl=100 value=2",
    );
}

#[test]
fn repeated_prewrite_does_not_overwrite_the_first_value() {
    script(
        "prewrite 10 a=1
         prewrite 10 a=2
         prewrite 10 a=3 a=4 => abort: the request has several mutations of one key
         dump => lock a Put start=10 primary=a ttl=100 value=1",
    );
}

#[test]
fn prewrite_accepts_multiple_kinds_of_mutation() {
    script(
        "prewrite 10 a=1 del:b lock:c insert:d=4 absent:e --primary=b
         dump => lock a Put start=10 primary=b ttl=100 value=1
             => lock b Del start=10 primary=b ttl=100
             => lock c Lock start=10 primary=b ttl=100
             => lock d Put start=10 primary=b ttl=100 value=4",
    );
}

#[test]
fn inserts_fail_on_keys_that_have_a_value() {
    script(
        "write 10 20 a=1 b=1
         write 30 40 lock:a del:b
         prewrite 50 insert:a=2 => already_exist: a
         prewrite 50 absent:a => already_exist: a
         prewrite 50 insert:b=2",
    );
}

#[test]
fn failed_assertion_reports_the_last_change() {
    script(
        "write 10 20 a=1 del:b
         prewrite 30 a=2 --assert=not-exist => assertion_failed: a NotExist start=10 commit=20
         prewrite 30 b=2 c=2 --assert=exist => assertion_failed: b Exist start=10 commit=20
             => assertion_failed: c Exist
         prewrite 30 a=2 --assert=exist
         prewrite 30 b=2 c=2 --assert=not-exist",
    );
}

#[test]
fn skipping_the_constraint_check_still_respects_locks_and_rollbacks() {
    script(
        "write 20 30 a=1
         rollback 10 b
         prewrite 40 c=1
         prewrite 10 b=2 c=2 --skip-check => conflict: b SelfRolledBack with start=10 commit=10
             => locked: c ...
         prewrite 10 a=2 --skip-check",
    );
}

#[test]
fn only_the_primary_lock_of_an_async_commit_lists_the_secondaries() {
    script(
        "prewrite 10 b=2 --primary=a --async --secondaries=b,c => ok min_commit=11
         prewrite 10 c=3 a=1 --primary=a --async --secondaries=b,c --min-commit=15 => ok min_commit=15
         dump => lock a Put start=10 primary=a ttl=100 min_commit=15 async secondaries=b,c value=1
             => lock b Put start=10 primary=a ttl=100 min_commit=11 async value=2
             => lock c Put start=10 primary=a ttl=100 min_commit=15 async value=3",
    );
}

#[test]
fn one_phase_commit_writes_no_locks() {
    script(
        "prewrite 10 a=v*300 del:b --1pc => ok one_pc_commit=11
         dump => write a@11 Put start=10
             => write b@11 Del start=10
             => default a@10 v*300",
    );
}

/// Without a timestamp in the response, TiKV's Rust client would commit at timestamp zero.
#[test]
fn prewrite_with_only_existence_checks_still_returns_a_timestamp() {
    script(
        "prewrite 10 absent:a --async --max-commit=max => ok min_commit=11
         prewrite 10 absent:a --1pc => ok one_pc_commit=11
         dump => empty",
    );
}

#[test]
fn empty_commit_changes_nothing() {
    script(
        "prewrite 10 a=1
         commit 10 20
         dump => lock a Put start=10 primary=a ttl=100 value=1",
    );
}

#[test]
fn single_commit_turns_the_lock_into_a_write_record() {
    script(
        "prewrite 10 a=v*300
         commit 10 20 a
         dump => write a@20 Put start=10
             => default a@10 v*300",
    );
}

#[test]
fn commit_of_an_overwrite_keeps_the_older_version() {
    script(
        "write 10 20 a=1
         prewrite 30 a=2
         commit 30 40 a
         dump => write a@40 Put start=30 value=2
             => write a@20 Put start=10 value=1",
    );
}

#[test]
fn commit_of_multiple_keys_leaves_other_locks_alone() {
    script(
        "prewrite 10 a=1 del:b c=3
         prewrite 11 d=4
         commit 10 20 b a b
         dump => lock c Put start=10 primary=a ttl=100 value=3
             => lock d Put start=11 primary=d ttl=100 value=4
             => write a@20 Put start=10 value=1
             => write b@20 Del start=10",
    );
}

#[test]
fn recommitting_a_key_keeps_the_lock_of_a_later_transaction() {
    script(
        "write 10 20 a=1
         prewrite 30 a=2
         commit 10 20 a
         dump => lock a Put start=30 primary=a ttl=100 value=2
             => write a@20 Put start=10 value=1",
    );
}

#[test]
fn commit_fails_on_conflict_with_a_rollback() {
    script(
        "prewrite 10 a=1 b=1
         rollback 10 c
         commit 10 20 a b c => txn_lock_not_found: c
         dump => lock a Put start=10 primary=a ttl=100 value=1
             => lock b Put start=10 primary=a ttl=100 value=1
             => write c@10 Rollback start=10",
    );
}

#[test]
fn commit_fails_if_a_conflicting_transaction_won_the_race_for_the_lock() {
    script(
        "prewrite 11 a=1
         commit 10 20 a => txn_lock_not_found: a
         dump => lock a Put start=11 primary=a ttl=100 value=1",
    );
}

#[test]
fn repeated_commit_with_a_conflicting_timestamp_keeps_the_original_commit_ts() {
    script(
        "write 10 20 a=1
         commit 10 20 a
         commit 10 25 a
         dump => write a@20 Put start=10 value=1",
    );
}

#[test]
fn commit_fails_if_the_prewrite_is_missing() {
    script(
        "commit 10 20 a => txn_lock_not_found: a
         dump => empty",
    );
}

/// The repeated prewrite must succeed, because its first attempt may have completed an async
/// commit.
#[test]
fn repeated_prewrite_ignores_new_conflicts_on_check_only_keys() {
    script(
        "prewrite 10 a=1 absent:b --async --max-commit=max => ok min_commit=11
         write 20 30 b=1
         prewrite 10 a=1 absent:b --async --max-commit=max => ok min_commit=11
         prewrite 10 a=1 absent:b c=1 --async --max-commit=max => conflict: b ...",
    );
}
