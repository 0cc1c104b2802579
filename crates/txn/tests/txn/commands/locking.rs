//! KvPessimisticLock without waiting, KVPessimisticRollback, and the prewrites of pessimistic transactions.

use crate::harness::script;

#[test]
fn pessimistic_lock_returns_values_and_existence_only_on_request() {
    script(
        "write 10 20 a=v*300 c=''
         lock 30 c b a
         lock 30 c b a --existence => ok not_founds=[false, true, false]
         lock 30 c b a --values => ok values='','',v*300 not_founds=[false, true, false]",
    );
}

#[test]
fn pessimistic_lock_conflicts_only_with_commits_after_its_for_update_ts() {
    script(
        "write 20 30 a=1
         lock 10 b a --for-update=29 => conflict: a PessimisticRetry with start=20 commit=30
         scan_lock max => none
         lock 10 a --for-update=30 --values => ok values=1 not_founds=[false]",
    );
}

#[test]
fn relocking_a_key_never_lowers_for_update_ts() {
    script(
        "lock 10 a --for-update=20 --ttl=500
         lock 10 a --for-update=30
         lock 10 a --for-update=25
         dump => lock a PessimisticLock start=10 primary=a ttl=500 for_update=30",
    );
}

#[test]
fn lock_only_if_exists_skips_missing_keys() {
    script(
        "write 10 20 a=1
         lock 30 a b --values --only-if-exists => ok values=1,'' not_founds=[false, true]
         scan_lock max => a PessimisticLock start=30 primary=a ttl=100 for_update=30",
    );
}

#[test]
fn lock_for_an_insert_fails_if_the_key_exists() {
    script(
        "write 10 20 b=1
         lock 30 a b --assert=not-exist => already_exist: b
         scan_lock max => none",
    );
}

#[test]
fn lock_request_fails_after_rollback_prewrite_or_commit() {
    script(
        "rollback 10 a
         lock 10 a => abort: ... already rolled back
         prewrite 10 b=1
         lock 10 b => abort: ... already prewritten
         commit 10 20 b
         lock 10 b --for-update=30 => abort: ... already committed",
    );
}

#[test]
fn pessimistic_rollback_removes_only_matching_pessimistic_locks() {
    script(
        "lock 10 a b --for-update=20
         lock 10 c --for-update=30 --primary=a
         prewrite 10 b=1 --for-update=20 --primary=a
         lock 11 d
         unlock 10 a b c d e --for-update=20
         scan_lock max => b Put start=10 ..., c PessimisticLock start=10 ..., d PessimisticLock start=11 ...
         unlock 10 --for-update=max
         dump => lock b Put ...
             => lock d PessimisticLock ...",
    );
}

#[test]
fn prewrite_does_not_lower_the_ttl_or_min_commit_ts_of_its_pessimistic_lock() {
    script(
        "write 15 18 a=0
         lock 10 a --for-update=20 --ttl=500 --min-commit=25
         prewrite 10 a=1 --for-update=20 --min-commit=21 --actions=check,check,check
         scan_lock max => a Put start=10 primary=a ttl=500 for_update=20 min_commit=25",
    );
}

#[test]
fn prewrite_that_lost_its_pessimistic_lock_succeeds_only_without_a_conflict() {
    script(
        "write 15 18 b=0
         lock 11 c
         prewrite 10 b=1 --for-update=20 => abort: PessimisticLockNotFound: ...
         prewrite 10 c=1 --for-update=20 => abort: PessimisticLockNotFound: ...
         prewrite 10 a=1 --for-update=20",
    );
}

#[test]
fn prewrite_checks_the_expected_for_update_ts_of_its_lock() {
    script(
        "lock 10 a --for-update=20
         prewrite 10 a=1 --for-update=30 --locked-at=30 => abort: PessimisticLockNotFound: ...
         prewrite 10 a=1 --for-update=30 --locked-at=20",
    );
}

#[test]
fn pessimistic_action_decides_how_prewrite_checks_a_key_it_has_not_locked() {
    script(
        "write 15 18 a=0
         prewrite 11 b=0
         prewrite 10 a=1 --for-update=20 --actions=constraint => conflict: a LazyUniquenessCheck with start=15 commit=18
         prewrite 10 b=1 --for-update=20 --actions=skip => locked: b Put start=11 primary=b ttl=100
         prewrite 10 a=1 --for-update=20 --actions=skip",
    );
}

#[test]
fn one_phase_commit_removes_pessimistic_locks() {
    script(
        "lock 10 a --for-update=20
         prewrite 10 a=1 --for-update=20 --1pc => ok one_pc_commit=21
         dump => write a@21 Put start=10 value=1",
    );
}

#[test]
fn resolving_a_pessimistic_lock_leaves_no_rollback_record() {
    script(
        "lock 10 a
         status 10 a --current=200ms --pessimistic => rolled back (TtlExpirePessimisticRollback)
         dump => empty
         lock 10 a
         status 10 a --current=200ms => rolled back (TtlExpireRollback)
         dump => write a@10 Rollback start=10",
    );
}
