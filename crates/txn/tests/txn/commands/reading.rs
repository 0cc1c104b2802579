//! KvGet, KvBatchGet, KvScan and KvScanLock (TinyKV 4B and 4C).

use crate::harness::script;

#[test]
fn get_returns_the_commit_ts_with_the_value_if_requested() {
    script(
        "write 50 54 a=1
         get max a => 1
         get max a --commit-ts => 1 commit=54",
    );
}

#[test]
fn scan_returns_the_commit_ts_of_the_visible_put_if_requested() {
    script(
        "write 50 54 a=1 b=1
         write 60 64 b=2
         write 70 74 a=3
         scan 69 => a=1, b=2
         scan 69 --commit-ts => a=1 commit=54, b=2 commit=64
         scan 69 --commit-ts --reverse => b=2 commit=64, a=1 commit=54",
    );
}

#[test]
fn get_sees_a_value_from_its_commit_ts_onwards() {
    script(
        "write 50 54 a=1
         get 53 a => none
         get 54 a => 1
         get 100 a => 1",
    );
}

#[test]
fn get_on_an_empty_store_finds_nothing() {
    script(
        "get 100 a => none
         get max a => none",
    );
}

#[test]
fn get_returns_none_if_a_key_has_only_lock_and_rollback_records() {
    script(
        "write 50 54 lock:a
         rollback 60 a
         get 100 a => none",
    );
}

#[test]
fn get_returns_the_versions_visible_at_each_timestamp() {
    script(
        "write 50 54 a=1
         write 60 66 a=2
         write 70 74 lock:a
         write 120 122 a=3
         get 40 a => none
         get 56 a => 1
         get 60 a => 1
         get 66 a => 2
         get 100 a => 2
         get 122 a => 3",
    );
}

#[test]
fn get_returns_none_for_a_deleted_key_until_it_is_rewritten() {
    script(
        "write 50 54 a=1
         write 60 66 del:a
         write 120 122 a=3
         get 65 a => 1
         get 66 a => none
         get 121 a => none
         get 122 a => 3",
    );
}

#[test]
fn get_reports_locked_only_at_or_after_the_locks_start_ts() {
    script(
        "write 50 54 a=1
         prewrite 200 a=2 --primary=p
         get 199 a => 1
         get 200 a => locked: a Put start=200 primary=p ttl=100
         get max a => locked: a Put start=200 ...",
    );
}

#[test]
fn reads_ignore_locks_that_cannot_change_their_result() {
    script(
        "write 10 20 a=1 b=1 c=1
         prewrite 30 lock:a
         lock 30 b
         prewrite 30 c=2 --min-commit=41
         batch_get 40 a b c => a=1, b=1, c=1
         scan 40 => a=1, b=1, c=1
         get 41 c => locked: c ...",
    );
}

#[test]
fn read_at_max_ts_ignores_a_primary_lock_unless_it_is_async() {
    script(
        "write 10 20 a=1 b=1
         prewrite 30 a=2
         prewrite 30 b=2 --async => ok min_commit=31
         get max a => 1
         get max b => locked: b ...",
    );
}

#[test]
fn reads_honour_the_clients_resolved_and_committed_locks() {
    script(
        "write 10 20 a=1 b=1 c=1
         prewrite 30 a=2 b=v*300 del:c
         batch_get 40 a b c --resolved=99,30,5 => a=1, b=1, c=1
         batch_get 40 a b c --committed=99,30,5 => a=2, b=v*300
         get 40 a --resolved=31 --committed=29 => locked: a ...
         get 40 a --committed=30 --commit-ts => locked: a ...",
    );
}

#[test]
fn read_committed_ignores_locks() {
    script(
        "write 10 20 a=1
         prewrite 30 a=2 b=2
         get 40 a --isolation=1 => 1
         scan 40 --isolation=1 => a=1",
    );
}

#[test]
fn batch_get_returns_values_and_locks_in_the_order_of_the_request() {
    script(
        "write 10 20 a=1 c=3 del:d
         prewrite 30 b=2
         batch_get 40 d c b e a => c=3, locked: b Put start=30 primary=b ttl=100, a=1
         batch_get 40 => none",
    );
}

#[test]
fn scan_of_an_empty_range_returns_nothing() {
    script(
        "scan 100 => none
         write 10 20 b=1
         scan 100 --start=c => none
         scan 100 --start=b --end=b => none
         scan 100 --start=c --end=a => none
         scan 19 => none",
    );
}

#[test]
fn scan_with_limit_zero_returns_nothing() {
    script(
        "write 10 20 a=1
         prewrite 30 b=2
         scan 100 --limit=0 => none",
    );
}

#[test]
fn scan_returns_all_keys_in_both_directions() {
    script(
        "write 10 20 a=1 b=v*300 c=3
         write 30 40 a=4 lock:b
         rollback 45 c
         write 50 60 c=5 d=6
         scan 50 => a=4, b=v*300, c=3
         scan 50 --reverse => c=3, b=v*300, a=4
         scan 60 --key-only => a='', b='', c='', d=''",
    );
}

#[test]
fn scan_limit_counts_keys_not_versions() {
    script(
        "write 10 20 a=1 b=2 c=3
         write 30 40 a=4 c=5
         scan 50 --limit=2 => a=4, b=2
         scan 50 --limit=2 --reverse => c=5, b=2
         scan 50 --limit=4 --start=b => b=2, c=5",
    );
}

#[test]
fn scan_does_not_count_deleted_keys_towards_its_limit() {
    script(
        "write 10 20 a=1 b=2 c=3 d=4
         write 30 40 del:a del:c
         scan 39 --limit=2 => a=1, b=2
         scan 40 --limit=2 => b=2, d=4
         scan 40 --limit=2 --reverse => d=4, b=2",
    );
}

#[test]
fn reverse_scans_exclude_their_start_and_include_their_end() {
    script(
        "write 10 20 a=1 b=2 c=3 d=4
         scan 30 --start=b --end=d => b=2, c=3
         scan 30 --start=d --end=b --reverse => c=3, b=2",
    );
}

#[test]
fn scans_return_locks_in_place_of_values() {
    script(
        "write 10 20 a=1 c=3 d=4
         prewrite 30 b=2 del:c e=5
         scan 40 --limit=1 => a=1
         scan 40 --limit=3 => a=1, locked: b Put start=30 primary=b ttl=100, locked: c Del start=30 primary=b ttl=100
         scan 40 --limit=2 --reverse => locked: e Put start=30 primary=b ttl=100, d=4
         scan 40 --start=d --end=e => d=4",
    );
}

#[test]
fn scans_are_clipped_to_the_region_but_must_start_in_it() {
    script(
        "write 10 20 a=1 m=2 z=3
         split m
         scan 30 --end=zz => a=1
         scan 30 --start=m --region=a --reverse => a=1
         scan 30 --region=m --reverse => z=3, m=2
         scan 30 --start=a --region=m => region_error: KeyNotInRegion
         scan 30 --start=z --region=a --reverse => region_error: KeyNotInRegion
         split t
         scan 30 --region=m --reverse => region_error: KeyNotInRegion",
    );
}

/// The Go client sends a reverse scan without a start key to the first region. If the store
/// returned a region error, the client would retry for 40 seconds.
#[test]
fn unbounded_reverse_scan_in_the_first_region_returns_nothing() {
    script(
        "write 10 20 a=1 m=2
         scan 30 --reverse => m=2, a=1
         split m
         scan 30 --region=a --reverse => none",
    );
}

#[test]
fn scan_lock_filters_by_start_ts_and_by_key_range_and_by_region() {
    script(
        "prewrite 10 a=1 z=1
         prewrite 30 b=1
         lock 20 c
         split m
         scan_lock 20 --end=zz => a Put start=10 primary=a ttl=100, c PessimisticLock start=20 primary=c ttl=100 for_update=20
         scan_lock max --start=b --limit=1 => b Put start=30 primary=b ttl=100
         scan_lock max --start=b --end=b => none",
    );
}
