//! Invalid requests and corrupt records. Each call must write nothing, and report its error in the
//! field that clients check.

use prost::Message;
use strata_proto::kvrpcpb::Op;
use strata_proto::stratapb::LockRecord;
use strata_storage::Cf;

use crate::harness::{Cluster, ENTRY_BYTES_MAX, KEY_BYTES_MAX, RESPONSE_BYTES_MAX, bytes, script};

/// Runs a script that must propose nothing.
#[track_caller]
fn assert_refused(cluster: &Cluster, text: &str) {
    let before = cluster.state().proposals.len();
    cluster.script(text);
    assert_eq!(cluster.state().proposals.len(), before, "{text}");
}

#[track_caller]
fn assert_all_refused(cluster: &Cluster, lines: &[&str], expected: &str) {
    lines
        .iter()
        .for_each(|line| assert_refused(cluster, &format!("{line} => {expected}")));
}

#[test]
fn bad_input_future_timestamps_are_refused() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1 --min-commit=11");
    let lines = [
        "get 5000ms a",
        "batch_get 5000ms a",
        "scan 5000ms",
        "scan_lock 5000ms",
        "prewrite 5000ms b=1",
        "prewrite 5000ms b=1 --1pc",
        "prewrite max b=1",
        "prewrite 11 b=1 --for-update=5000ms",
        "prewrite 11 b=1 --async --min-commit=5000ms",
        "lock 5000ms b",
        "lock 11 b --for-update=max",
        "lock 11 b --min-commit=5000ms",
        "commit 10 5000ms a",
        "commit 10 max a",
        "resolve 10 5000ms",
        "resolve 0 0 --txns=10:5000ms",
        "rollback 5000ms b",
        "rollback max b",
        "cleanup 5000ms b",
        "cleanup 10 a --current=5000ms",
        "status 5000ms b --rollback-missing",
        "status 10 a --caller=5000ms",
        "status 10 a --current=5000ms",
        "lock 5000ms b --for-update=11",
    ];
    assert_all_refused(
        &cluster,
        &lines,
        "abort: timestamp ... is in the future: the current timestamp is ...",
    );
    assert_refused(
        &cluster,
        "secondaries 5000ms b => unavailable: timestamp ... is in the future...",
    );
    cluster.script("prewrite 100 b=1 --1pc => ok one_pc_commit=101");
}

#[test]
fn bad_input_timestamps_below_the_safe_point_are_refused() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 a=1\nsafe_points 30 30");
    let lines = [
        "get 29 a",
        "get 0 a",
        "batch_get 29 a",
        "scan 29",
        "prewrite 30 a=2",
        "prewrite 30 b=2 --async",
        "prewrite 30 b=2 --1pc",
        "lock 30 a",
    ];
    assert_all_refused(
        &cluster,
        &lines,
        "abort: timestamp ... is too old for the GC safe point 30...",
    );
    assert_refused(
        &cluster,
        "commit 29 40 b => abort: the outcome of transaction 29 is unknown...\nget 30 a => 1",
    );
}

#[test]
fn bad_input_start_timestamp_zero_is_refused() {
    let cluster = Cluster::new();
    assert_all_refused(
        &cluster,
        &["prewrite 0 a=1", "prewrite 0 a=1 --1pc", "lock 0 a"],
        "abort: ...",
    );
    assert_refused(
        &cluster,
        "rollback 0 a\ncommit 0 5 a => txn_lock_not_found: a",
    );
}

#[test]
fn bad_input_commit_ts_at_or_before_start_ts_is_refused() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 a=1\nprewrite 11 b=1");
    let lines = [
        "commit 10 10 a",
        "commit 10 9 a",
        "commit 10 0 a",
        "resolve 10 10",
        "resolve 10 9 a",
        "resolve 0 0 --txns=11:20,10:9",
    ];
    assert_all_refused(
        &cluster,
        &lines,
        "abort: commit timestamp ... is not after start timestamp 10",
    );
}

#[test]
fn bad_input_empty_primary_lock_is_refused() {
    assert_all_refused(
        &Cluster::new(),
        &["prewrite 10 a=1 --primary=''", "lock 10 a --primary=''"],
        "abort: primary_lock is empty",
    );
}

#[test]
fn bad_input_keys_outside_the_region_are_refused() {
    let cluster = Cluster::new();
    cluster.script("prewrite 10 h=1\nlock 10 i\nsplit g\nsplit m");
    for outside in ["f", "m"] {
        for line in [
            "prewrite 20 j=1",
            "lock 20 j",
            "commit 10 20 h",
            "rollback 10 h",
            "unlock 10 i",
            "resolve 10 20 h",
            "secondaries 10 j",
            "batch_get 20 h",
            "get 20",
            "status 10",
            "cleanup 10",
            "heartbeat 10",
        ] {
            assert_refused(
                &cluster,
                &format!("{line} {outside} --region=h => region_error: KeyNotInRegion"),
            );
        }
    }
    let many: String = (0..300).map(|n| format!("h{n} ")).collect();
    assert_refused(
        &cluster,
        &format!("resolve 10 20 h {many} m => region_error: KeyNotInRegion"),
    );
}

#[test]
fn bad_input_duplicated_mutations_are_refused() {
    let lines = [
        "prewrite 10 a=1 b=1 a=1",
        "prewrite 10 absent:a a=1",
        "lock 10 a b a",
    ];
    assert_all_refused(
        &Cluster::new(),
        &lines,
        "abort: the request has several mutations of one key",
    );
}

#[test]
fn bad_input_keys_that_are_too_large_are_refused() {
    let cluster = Cluster::new();
    for line in [
        "prewrite 10 a=1 KEY=1",
        "prewrite 10 a=1 --primary=KEY",
        "prewrite 10 a=1 --async --secondaries=KEY",
        "lock 10 a KEY",
        "get 10 KEY",
    ] {
        let line = line.replace("KEY", &format!("k*{}", KEY_BYTES_MAX + 1));
        assert_refused(
            &cluster,
            &format!("{line} => abort: a key of 4097 bytes exceeds the limit of 4096"),
        );
    }
    assert_all_refused(
        &cluster,
        &[
            "rollback 10 k*65537",
            "status 10 k*65537 --rollback-missing",
        ],
        "abort: a key of 65537 bytes exceeds the limit of 4096",
    );
    cluster.script(&format!("write 10 20 k*{KEY_BYTES_MAX}=1"));
}

#[test]
fn a_lowered_key_limit_applies_only_to_new_keys() {
    let cluster = Cluster::new();
    let lock = |primary: &str, secondaries: &[&str]| {
        let record = LockRecord {
            kind: Op::Put.into(),
            primary: bytes(primary),
            start_ts: 10,
            short_value: Some("1".into()),
            min_commit_ts: 11,
            use_async_commit: true,
            secondaries: secondaries.iter().map(|key| bytes(key)).collect(),
            ..LockRecord::default()
        };
        record.encode_to_vec()
    };
    let locks = [
        ("k*5000".to_owned(), None, lock("k*5000", &["a", "z*5000"])),
        ("a".to_owned(), None, lock("k*5000", &[])),
        ("z*5000".to_owned(), None, lock("k*5000", &[])),
    ];
    cluster.plant(Cf::Lock, locks);
    cluster.script(
        "secondaries 10 z*5000 => z*5000 Put start=10 ...
         resolve 10 11 a
         get 20 a => 1",
    );
    cluster.start_gc();
    cluster.collect(15);
    cluster.script("batch_get 20 k*5000 z*5000 => k*5000=1, z*5000=1");
}

#[test]
fn bad_input_mutations_that_exceed_a_raft_entry_are_refused() {
    let cluster = Cluster::new();
    let keys: String = (0..300).map(|n| format!("k{n} ")).collect();
    let lines = [
        &format!("prewrite 10 a=v*{ENTRY_BYTES_MAX} --1pc")[..],
        &format!("prewrite 10 {keys} --primary=p*4000"),
        &format!("lock 10 {keys} --primary=p*4000"),
    ];
    assert_all_refused(&cluster, &lines, "region_error: RaftEntryTooLarge");
    cluster.script("get 20 a => none\nprewrite 20 a=1");
}

#[test]
fn bad_input_oversized_response_fails_instead_of_being_truncated() {
    let (cluster, half) = (Cluster::new(), RESPONSE_BYTES_MAX / 2 + 1);
    cluster.script(&format!("write 10 20 a=v*{half} b=v*{half}"));
    assert_all_refused(
        &cluster,
        &["batch_get 30 a b", "scan 30", "lock 30 a b --values"],
        "region_error: ResponseTooLarge",
    );
    cluster.script(&format!(
        "scan 30 --limit=1 => a=v*{half}\nscan 30 --key-only => a='', b=''"
    ));
}

#[test]
fn bad_input_unsupported_options_are_refused() {
    assert_refused(
        &Cluster::new(),
        "prewrite 10 a=1 rollback:b => abort: operation 3 cannot be prewritten
         lock 10 a --wake-up-mode=1 => abort: fair locking is not supported: only the normal wake_up_mode is supported
         lock 10 a --op=8 => abort: shared locks are not supported: operation 8 cannot lock a key
         lock 10 a --only-if-exists => abort: lock_only_if_exists requires return_values
         scan 10 --sample-step=2 => abort: sample_step is not supported
         get 10 a --api=3 => abort: API version 3 is not supported; use V1 or V2
         get 10 a --isolation=2 => abort: only the isolation levels SI and RC are supported
         get 10 a --stale => region_error: DataIsNotReady
         delete_range --start=b --end=a => error: the end key precedes the start key
         destroy_range --start=b --end=a => abort: the end key precedes the start key",
    );
}

#[test]
fn bad_input_api_v2_keys_without_their_prefix_are_refused() {
    let lines = [
        "get 10 a --api=2",
        "prewrite 10 ~a=1 x=1 --api=2",
        "prewrite 10 ~a=1 --primary=a --api=2",
        "lock 10 xabc --api=2",
        "rollback 10 '' --api=2",
    ];
    assert_all_refused(
        &Cluster::new(),
        &lines,
        "abort: ... is not an API v2 transactional key...",
    );
}

#[test]
fn bad_input_corrupt_lock_record_fails_only_calls_on_its_key() {
    let valid = LockRecord {
        start_ts: 10,
        primary: "b".into(),
        ..LockRecord::default()
    };
    for record in [
        Vec::new(),
        b"\xff\xff".to_vec(),
        LockRecord {
            start_ts: 0,
            ..valid.clone()
        }
        .encode_to_vec(),
        LockRecord {
            kind: Op::Rollback.into(),
            ..valid.clone()
        }
        .encode_to_vec(),
        LockRecord {
            primary: "".into(),
            ..valid
        }
        .encode_to_vec(),
    ] {
        let cluster = Cluster::new();
        cluster.script("prewrite 10 a=1 c=1");
        cluster.plant(Cf::Lock, [("b".to_owned(), None, record)]);
        let lines = [
            "get 20 b",
            "batch_get 20 a b",
            "scan 20",
            "scan_lock 20",
            "prewrite 20 aa=1 b=1",
            "lock 20 aa b",
            "commit 10 20 a b",
            "rollback 10 a b",
            "cleanup 10 b",
            "status 10 b",
            "heartbeat 10 b",
            "resolve 10 20 a b",
        ];
        assert_all_refused(&cluster, &lines, "abort: the lock of key \"b\" is corrupt");
        assert_refused(
            &cluster,
            "secondaries 10 a b => unavailable: the lock of key \"b\" is corrupt",
        );
        cluster.script("resolve 10 20\nbatch_get 20 a c => a=1, c=1\nscan 20 --end=b => a=1");
    }
}

#[test]
fn bad_input_corrupt_write_record_fails_only_calls_on_its_key() {
    let cluster = Cluster::new();
    cluster.script("write 10 20 a=1");
    cluster.plant(Cf::Write, [("b".to_owned(), Some(20), b"P".to_vec())]);
    let lines = [
        "get 30 b",
        "scan 30",
        "scan 30 --reverse",
        "prewrite 30 a=2 b=1",
        "lock 30 b",
        "status 10 b",
        "rollback 20 b",
    ];
    assert_all_refused(
        &cluster,
        &lines,
        "abort: the write record of key \"b\" is corrupt",
    );
    cluster.script("get 30 a => 1");
}

#[test]
fn bad_input_missing_long_value_fails_the_read() {
    let cluster = Cluster::new();
    cluster.plant(
        Cf::Write,
        [(
            "b".to_owned(),
            Some(20),
            [&b"P\0"[..], &10u64.to_be_bytes()].concat(),
        )],
    );
    assert_all_refused(
        &cluster,
        &["get 30 b", "scan 30", "lock 30 b --values"],
        "abort: the value that transaction 10 wrote to key \"b\" is missing",
    );
    cluster.script("write 30 40 b=1\nget 40 b => 1");
}

#[test]
fn bad_input_validation_still_accepts_legal_extreme_values() {
    script(
        "prewrite 10 a=1 --async --max-commit=max --ttl=max => ok min_commit=11
         prewrite 10 b=1 --1pc --max-commit=999999ms => ok one_pc_commit=11
         prewrite 10 c=1 ''=1 --min-commit=10
         commit 10 20 ''
         get 0 b => none
         scan max --limit=1 => ''=1
         status 10 c --caller=max --current=0 => live: ... (MinCommitTsPushed)
         advance 101
         status 10 c --caller=0 --current=max => rolled back (TtlExpireRollback)
         lock 11 d
         unlock 11 d --for-update=max
         resolve 10 0
         scan_lock max => none",
    );
}
