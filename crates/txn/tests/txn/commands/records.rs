//! The records of the three column families, and how reads find them (TinyKV 4A).

use crate::harness::script;

#[test]
fn put_lock_stores_all_lock_fields() {
    script(
        "prewrite 42 a=1 --primary=p --ttl=700 --min-commit=43
         dump => lock a Put start=42 primary=p ttl=700 min_commit=43 value=1",
    );
}

#[test]
fn put_write_stores_the_kind_at_the_commit_timestamp() {
    script(
        "write 42 45 a=1 del:b lock:c
         dump => write a@45 Put start=42 value=1
             => write b@45 Del start=42
             => write c@45 Lock start=42 last_change=0",
    );
}

#[test]
fn put_value_stores_only_long_values_separately() {
    script(
        "prewrite 42 a=v*255 b=v*256
         dump => lock a Put start=42 primary=a ttl=100 value=v*255
             => lock b Put start=42 primary=a ttl=100
             => default b@42 v*256",
    );
}

#[test]
fn get_lock_returns_what_was_stored() {
    script(
        "prewrite 42 del:a --primary=p --ttl=700
         scan_lock 42 => a Del start=42 primary=p ttl=700
         scan_lock 41 => none",
    );
}

#[test]
fn delete_lock_leaves_the_locks_of_other_keys() {
    script(
        "lock 42 a b
         unlock 42 a
         dump => lock b PessimisticLock start=42 primary=a ttl=100 for_update=42",
    );
}

#[test]
fn delete_value_removes_only_the_rolled_back_version() {
    script(
        "write 10 20 a=v*300
         prewrite 30 a=w*300
         rollback 30 a
         dump => write a@30 Rollback start=30
             => write a@20 Put start=10
             => default a@10 v*300",
    );
}

#[test]
fn simple_get_returns_the_committed_value() {
    script(
        "write 40 42 a=1 b=v*300 c=''
         get 43 a => 1
         get 43 b => v*300
         get 43 c => ''",
    );
}

#[test]
fn get_value_of_a_missing_key_returns_none() {
    script(
        "write 40 42 a=1 b=2 aaaaaaaa=3
         get 43 aa => none
         get 43 aaaaaaaaa => none
         get 43 '' => none",
    );
}

#[test]
fn get_returns_none_if_the_read_ts_is_too_early_to_see_a_value() {
    script(
        "write 40 42 a=1
         get 41 a => none
         get 0 a => none",
    );
}

#[test]
fn get_value_of_an_overwritten_key_returns_the_new_value() {
    script(
        "write 40 42 a=v*300
         write 50 52 a=w*300
         get 52 a => w*300",
    );
}

#[test]
fn get_returns_the_old_value_if_it_was_not_yet_overwritten_at_the_read_ts() {
    script(
        "write 40 42 a=v*300
         write 50 52 a=w*300
         get 51 a => v*300",
    );
}

#[test]
fn get_value_of_a_deleted_key_returns_none() {
    script(
        "write 40 42 a=1
         write 50 52 del:a
         get 52 a => none",
    );
}

#[test]
fn get_returns_a_value_that_was_not_yet_deleted_at_the_read_ts() {
    script(
        "write 40 42 a=1
         write 50 52 del:a
         get 51 a => 1",
    );
}

#[test]
fn current_write_is_found_by_its_start_timestamp() {
    script(
        "write 40 42 a=1
         write 50 52 del:a
         write 60 62 a=3
         status 40 a => committed at 42
         status 50 a => committed at 52
         status 42 a => txn_not_found: a start=42
         status 40 b => txn_not_found: b start=40",
    );
}

#[test]
fn conflict_reports_the_most_recent_write() {
    script(
        "write 40 42 a=1
         write 50 52 del:a
         write 60 62 b=1
         rollback 70 a
         prewrite 30 a=2 => conflict: a Optimistic with start=50 commit=52",
    );
}
