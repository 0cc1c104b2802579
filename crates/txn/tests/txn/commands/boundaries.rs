//! Tests each timestamp comparison just below, at and just above its boundary.

use crate::harness::Cluster;

/// Runs `steps` three times, replacing `TS` with 19, 20 and 21, or `MS` with 99, 100 and 101.
/// `outputs` holds the expected output of the last step in each of the three runs.
#[track_caller]
fn around(steps: &str, outputs: [&str; 3]) {
    for (offset, output) in outputs.into_iter().enumerate() {
        let steps = format!("{steps} => {output}")
            .replace("TS", &(19 + offset).to_string())
            .replace("MS", &(99 + offset).to_string());
        Cluster::new().script(&steps);
    }
}

const CONFLICT: &str = "conflict: ...";
const LOCKED: &str = "locked: ...";
const TOO_OLD: &str = "abort: ... too old ...";

#[test]
fn commit_below_the_locks_min_commit_ts_is_refused() {
    let outputs = [
        "commit_ts_expired: a attempted=19 min_commit=20",
        "ok",
        "ok",
    ];
    around("prewrite 10 a=1 --min-commit=20\ncommit 10 TS a", outputs);
    around("prewrite 10 a=1 --min-commit=20\nresolve 10 TS a", outputs);
}

#[test]
fn commit_ts_must_be_after_start_ts() {
    let refused = "abort: commit timestamp ... is not after start timestamp 20";
    around("prewrite 20 a=1\ncommit 20 TS a", [refused, refused, "ok"]);
}

#[test]
fn reader_pushes_min_commit_ts_past_its_own_timestamp() {
    let status = "prewrite 10 a=1 --min-commit=20\nstatus 10 a --caller=TS";
    around(
        status,
        [
            "live: ... min_commit=20 (MinCommitTsPushed)",
            "live: ... min_commit=21 (MinCommitTsPushed)",
            "live: ... min_commit=22 (MinCommitTsPushed)",
        ],
    );
    around(
        &format!("{status} => live: ...\ncommit 10 20 a"),
        ["ok", "commit_ts_expired: ...", "commit_ts_expired: ..."],
    );
    around(
        "prewrite 10 a=1 --min-commit=11\nstatus 10 a --caller=19 --current=TS",
        [
            "live: ... min_commit=20 ...",
            "live: ... min_commit=20 ...",
            "live: ... min_commit=21 ...",
        ],
    );
}

#[test]
fn min_commit_ts_is_not_pushed_by_a_reader_with_a_lower_timestamp() {
    around(
        "prewrite 10 a=1 --min-commit=20\nstatus 10 a --caller=TS --current=30",
        [
            "live: ... min_commit=20 ...",
            "live: ... min_commit=30 ...",
            "live: ... min_commit=30 ...",
        ],
    );
}

#[test]
fn lock_expires_only_after_its_full_ttl() {
    around(
        "prewrite 10 a=1\nstatus 10 a --current=MSms",
        ["live: ...", "live: ...", "rolled back (TtlExpireRollback)"],
    );
    around(
        "prewrite 10 a=1\ncleanup 10 a --current=MSms",
        [LOCKED, LOCKED, "ok"],
    );
    for (age, waits) in [(99, true), (100, true), (101, false)] {
        let cluster = Cluster::new();
        cluster.script(&format!("prewrite 10 a=1\nadvance {age}"));
        let status = cluster.start("status 10 a --current=max");
        assert_eq!(status.is_pending(), waits, "after {age} ms");
    }
    around(
        "prewrite 10 a=1\nheartbeat 10 a --ttl=MS",
        ["ttl=100", "ttl=100", "ttl=101"],
    );
}

#[test]
fn a_read_sees_commits_and_locks_up_to_its_timestamp() {
    for (read, found, locked) in [
        ("get TS a", "1", LOCKED),
        ("scan TS", "a=1", LOCKED),
        ("scan TS --reverse", "a=1", LOCKED),
    ] {
        around(&format!("write 10 20 a=1\n{read}"), ["none", found, found]);
        around(
            &format!("prewrite 20 a=1\n{read}"),
            ["none", locked, locked],
        );
        around(
            &format!("prewrite 10 a=1 --min-commit=20\n{read}"),
            ["none", locked, locked],
        );
    }
    around("prewrite 20 a=1\nscan_lock TS", ["none", "a ...", "a ..."]);
}

#[test]
fn a_write_conflicts_with_commits_after_its_snapshot() {
    for write in ["prewrite TS a=2", "lock TS a", "lock 5 a --for-update=TS"] {
        around(&format!("write 10 20 a=1\n{write}"), [CONFLICT, "ok", "ok"]);
    }
}

#[test]
fn rollback_record_blocks_only_its_own_transaction() {
    around("rollback 20 a\nprewrite TS a=1", ["ok", CONFLICT, "ok"]);
    around(
        "rollback 20 a\nlock TS a",
        ["ok", "abort: ... rolled back", "ok"],
    );
}

#[test]
fn lock_request_accepts_a_for_update_ts_below_its_start_ts() {
    around("lock 20 a --for-update=TS", ["ok"; 3]);
}

#[test]
fn older_for_update_ts_cannot_replace_or_release_a_pessimistic_lock() {
    let lock = "lock 10 a --for-update=20";
    around(
        &format!("{lock}\nunlock 10 a --for-update=TS\nscan_lock max"),
        ["a ...", "none", "none"],
    );
    around(
        &format!("{lock}\nlock 10 a --primary=b --for-update=TS\nscan_lock max"),
        [
            "a ... primary=a ...=20",
            "a ... primary=b ...=20",
            "a ... primary=b ...=21",
        ],
    );
    let lost = "abort: PessimisticLockNotFound...";
    around(
        &format!("{lock}\nprewrite 10 a=1 --for-update=30 --locked-at=TS"),
        [lost, "ok", lost],
    );
}

#[test]
fn computed_commit_ts_is_above_earlier_reads_and_at_most_max_commit_ts() {
    around(
        "get TS z => none\nprewrite 10 a=1 --async --min-commit=21",
        ["ok min_commit=21", "ok min_commit=21", "ok min_commit=22"],
    );
    around(
        "prewrite 10 a=1 --1pc --min-commit=20 --max-commit=TS",
        ["ok", "ok one_pc_commit=20", "ok one_pc_commit=20"],
    );
}

#[test]
fn transaction_that_started_at_the_safe_point_is_refused_as_too_old() {
    for write in ["prewrite TS a=1", "lock TS a"] {
        around(
            &format!("safe_points 20 0\n{write}"),
            [TOO_OLD, TOO_OLD, "ok"],
        );
    }
    around(
        "safe_points 20 0\nrollback TS a\ndump",
        ["empty", "empty", "write a@21 Rollback start=21"],
    );
    around(
        "safe_points 20 0\nstatus TS a",
        ["rolled back ...", "rolled back ...", "txn_not_found: ..."],
    );
    for (start_ts, response) in [(19, "ok"), (20, "ok"), (21, "unavailable: ...")] {
        let cluster = Cluster::new();
        cluster.script(&format!("prewrite {start_ts} a=1\nsafe_points 20 0"));
        let resolve = cluster.start(&format!("resolve 0 0 --txns={start_ts}:0 --timeout=10"));
        cluster.script("advance 10");
        resolve.expect(response);
    }
}

#[test]
fn read_at_the_gc_safe_point_succeeds() {
    around("safe_points 20 20\nget TS a", [TOO_OLD, "none", "none"]);
    let lost = "txn_lock_not_found: a";
    around(
        "safe_points 20 20\ncommit TS 30 a",
        [
            "abort: the outcome of transaction 19 is unknown...",
            lost,
            lost,
        ],
    );
}
