//! Transactions through strata-client and the commands that are built on it.

#[allow(dead_code, reason = "its `main` is not called")]
#[path = "../../../crates/client/examples/transfer.rs"]
mod example;

use bytes::Bytes;
use serde_json::{Value, json};
use std::time::Duration;
use strata_client::txn::{ApiVersion, CommitMode};
use strata_client::{Options, Scan, TxnClient, TxnError, TxnOptions};
use strata_keys::memcomparable;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, Role, change_grant::Keys};
use strata_tests::steps::clients::txn_steps::Steps;
use strata_tests::{Cluster, DEADLINE, Finished, eventually_sync, strata, tls_flags};

/// With API v1, these keys lie in different initial regions of a new cluster.
const SPREAD: [&str; 3] = ["a", "s", "y"];

/// Returns options with timeouts so long that only a hang exceeds them.
fn long_timeouts() -> Options {
    Options {
        operation_timeout: DEADLINE,
        attempt_timeout: DEADLINE,
        ..Options::default()
    }
}

async fn client(cluster: &Cluster) -> TxnClient {
    let client = TxnClient::connect(&cluster.endpoints(), long_timeouts()).await;
    client.unwrap()
}

/// Returns options whose locks do not expire, however slow the machine is.
fn options(pessimistic: bool, mode: CommitMode) -> TxnOptions {
    let mut options = TxnOptions::default().with_commit_mode(mode);
    options.pessimistic = pessimistic;
    options.lock_ttl = DEADLINE;
    options
}

fn every_mode() -> impl Iterator<Item = TxnOptions> {
    let modes = [
        CommitMode::TwoPhase,
        CommitMode::Async,
        CommitMode::OnePhase,
    ];
    modes
        .into_iter()
        .flat_map(|mode| [options(false, mode), options(true, mode)])
}

fn command(cluster: &Cluster, args: &str, input: &str) -> Finished {
    let (endpoints, timeout) = (cluster.endpoints_flag(), DEADLINE.as_secs());
    let line = format!("--endpoints {endpoints} --timeout {timeout} {args}");
    strata(&Vec::from_iter(line.split(' ')), input.as_bytes())
}

fn text(pairs: Vec<(Bytes, Bytes)>) -> String {
    let pair =
        |(key, value): (Bytes, Bytes)| format!("{}={}", key.escape_ascii(), value.escape_ascii());
    Vec::from_iter(pairs.into_iter().map(pair)).join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_span_regions_in_every_mode() {
    let cluster = Cluster::start_stable().await;
    let v1 = client(&cluster).await;
    for client in [v1.clone(), v1.with_api_version(ApiVersion::V2)] {
        for options in every_mode() {
            let mut txn = client.begin_with(options.clone()).await.unwrap();
            for key in SPREAD {
                txn.insert(key.as_bytes(), "1").await.unwrap();
            }
            let before = client.snapshot(txn.start_timestamp());
            let first = client.snapshot(txn.commit().await.unwrap());

            let mut txn = client.begin_with(options.clone()).await.unwrap();
            assert_eq!(txn.get_for_update(b"y").await.unwrap().unwrap(), "1");
            txn.delete(b"a").await.unwrap();
            txn.put(b"t", "").await.unwrap();
            assert_eq!(txn.get(b"a").await.unwrap(), None);
            let found = txn.batch_get(&["y", "a", "t", "b"]).await.unwrap();
            assert_eq!(text(found), "t= y=1");
            for (reverse, limit, expected) in [(false, 1, "s=1"), (true, 9, "y=1 t= s=1")] {
                let scan = Scan {
                    reverse,
                    limit: Some(limit),
                    ..Scan::default()
                };
                assert_eq!(text(txn.scan(scan).await.unwrap()), expected);
            }
            let second = client.snapshot(txn.commit().await.unwrap());

            for (snapshot, expected) in
                [(before, ""), (first, "a=1 s=1 y=1"), (second, "s=1 t= y=1")]
            {
                let found = snapshot.scan(Scan::default()).await.unwrap();
                assert_eq!(text(found), expected, "{options:?}");
            }
            for deletes_it in [false, true] {
                let inserted = client.run_with(options.clone(), async |txn| {
                    txn.insert(b"s", "2").await?;
                    match deletes_it {
                        true => txn.delete(b"s").await,
                        false => Ok(()),
                    }
                });
                let exists = TxnError::AlreadyExists { key: "s".into() };
                assert_eq!(inserted.await, Err(exists), "{options:?}");
            }
            client.flush().await;
            client.destroy_range(b"", b"").await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_increments_in_mixed_modes_are_all_counted() {
    const INCREMENTS: u8 = 5;
    let cluster = Cluster::start_stable().await;
    let client = client(&cluster).await;
    let mut workers = tokio::task::JoinSet::new();
    for mut options in every_mode() {
        options.attempts = u32::MAX;
        let client = client.clone();
        workers.spawn(async move {
            for _ in 0..INCREMENTS {
                let incremented = client.run_with(options.clone(), async |txn| {
                    for key in SPREAD {
                        let count = txn.get_for_update(key.as_bytes()).await?;
                        let count = count.map_or(0, |count| count[0]);
                        txn.put(key.as_bytes(), vec![count + 1]).await?;
                    }
                    Ok(())
                });
                incremented.await.unwrap();
            }
        });
    }
    let finished = tokio::time::timeout(DEADLINE, workers.join_all()).await;
    let total = finished.unwrap().len() as u8 * INCREMENTS;
    let found = client.begin().await.unwrap().batch_get(&SPREAD).await;
    let counts = found.unwrap().into_iter().map(|(_, count)| count[0]);
    assert_eq!(Vec::from_iter(counts), [total; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transaction_commits_after_its_cached_region_splits() {
    let cluster = Cluster::start_stable().await;
    let client = client(&cluster).await.with_api_version(ApiVersion::V2);
    let keys = Vec::from_iter((0..3000).map(|number| format!("{number:04}")));
    let mut txn = client.begin().await.unwrap();
    assert_eq!(txn.batch_get(&keys).await.unwrap(), []);

    let raw = cluster.client().await;
    let boundaries = ["x\0\0\x000100", "x\0\0\x002000"];
    let boundaries = boundaries.map(|key| Bytes::from(memcomparable::encode(key.as_bytes())));
    let id = cluster.region_of(&raw, &boundaries[0]).await.region.id;
    raw.admin().split_region(id, &boundaries).await.unwrap();

    for key in &keys {
        txn.put(key.as_bytes(), key.repeat(10)).await.unwrap();
    }
    let snapshot = client.snapshot(txn.commit().await.unwrap());
    let pair = |key: &String| (Bytes::from(key.clone()), Bytes::from(key.repeat(10)));
    let mut expected = Vec::from_iter(keys.iter().map(pair));
    for reverse in [false, true] {
        let scan = Scan {
            reverse,
            ..Scan::default()
        };
        assert!(snapshot.scan(scan).await.unwrap() == expected);
        expected.reverse();
    }
    assert!(snapshot.batch_get(&keys).await.unwrap() == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_of_a_crashed_client_expire() {
    let cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints();
    let vanished = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let client = TxnClient::connect(&endpoints, long_timeouts()).await;
            let mut options = TxnOptions::pessimistic();
            options.lock_ttl = Duration::from_millis(500);
            let mut txn = client.unwrap().begin_with(options).await.unwrap();
            txn.lock_keys(&SPREAD).await.unwrap();
            // Simulate a crash by leaking the transaction, so that it is not rolled back. Its lock
            // heartbeats stop when the runtime is dropped.
            std::mem::forget(txn);
        });
    });
    vanished.await.unwrap();
    let client = client(&cluster).await;
    let mut txn = client
        .begin_with(options(true, CommitMode::Async))
        .await
        .unwrap();
    for key in SPREAD.iter().rev() {
        txn.put(key.as_bytes(), "new").await.unwrap();
    }
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transfer_example_moves_money() {
    let cluster = Cluster::start_stable().await;
    // Wait for the bootstrap first. The example uses the default timeout, which a bootstrap on a
    // slow disk could exceed.
    cluster.wait_bootstrapped().await;
    for expected in [(90, 110), (80, 120)] {
        let balances = example::transfer(&cluster.address(1)).await.unwrap();
        assert_eq!(balances, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn script_writes_only_if_its_checks_hold_at_the_commit() {
    let cluster = Cluster::start_stable().await;
    let txn = |args: &str, input: &str| command(&cluster, format!("txn {args}").trim_end(), input);
    assert_eq!(
        txn("", "check-absent a\nput a 1\ncheck a 1")
            .expect(0)
            .stdout,
        "ok\n"
    );
    for (check, reason) in [
        ("check a 2", "the value of a is 1"),
        ("check-absent a", "the value of a is 1"),
        ("check c \"\"", "c does not exist"),
    ] {
        let failed = txn("", &format!("put b 1\nget a\n{check}")).expect(1);
        assert!(
            failed.stdout.is_empty() && failed.stderr.contains(reason),
            "{failed:?}"
        );
    }
    let failed: Value = txn("--format json", "check a 2")
        .expect(1)
        .stdout
        .parse()
        .unwrap();
    let found = json!({ "key": "a", "found": true, "value": "1" });
    assert_eq!(failed, json!({ "ok": false, "failed": found }));
    txn("get b", "").expect(1);

    // Two concurrent scripts each check only the key that the other writes. If a check were a mere
    // read, both could commit, which is write skew.
    for round in 0..5 {
        let scripts = [["a", "y"], ["y", "a"]].map(|[checked, written]| {
            format!("check-absent {checked}{round}\nscan\nput {written}{round} v")
        });
        let mut committed = std::thread::scope(|scope| {
            let runs = scripts
                .each_ref()
                .map(|script| scope.spawn(|| txn("", script).stdout.ends_with("ok\n")));
            runs.map(|run| run.join().unwrap())
        });
        committed.sort_unstable();
        assert_eq!(committed, [false, true]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_command_runs_one_operation_or_a_whole_script() {
    let cluster = Cluster::start_stable().await;
    let txn = |args: &str, input: &str| command(&cluster, format!("txn {args}").trim_end(), input);
    let printed = |args: &str| txn(args, "").expect(0).stdout;
    assert_eq!(printed("put a -5"), "ok\n");
    assert_eq!(printed("get a"), "-5\n");
    assert_eq!(printed("get --hex 61"), "2d35\n");
    txn("put y -", "two\nlines").expect(0);
    assert_eq!(printed("get y --raw"), "two\nlines");
    txn("get a --api v2", "").expect(1);
    command(&cluster, "kv get a", "").expect(1);

    let script = "put \"s 1\" \"\"\ndelete a\nget a\nget y\nscan\n";
    let rows = "a\ny\ttwo\\x0alines\ns 1\t\ny\ttwo\\x0alines\nok\n";
    assert_eq!(txn("", script).expect(0).stdout, rows);
    assert_eq!(printed("scan --reverse --keys-only"), "y\ns 1\n");
    let rows = txn("--format json", "get a").expect(0).stdout;
    let rows: Vec<Value> = rows.lines().map(|row| row.parse().unwrap()).collect();
    let absent = json!({ "key": "a", "found": false, "value": null });
    assert_eq!(rows, [absent, json!({ "ok": true })]);

    let quoted = txn("", "put q 'x'\nput o'b '{\"a\": 1}'\nget q\nget o'b\n").expect(0);
    assert_eq!(quoted.stdout, "q\tx\no'b\t{\"a\": 1}\nok\n");
    assert_eq!(quoted.stderr, "");

    let refused = txn("", "put b 1\nput c\n").expect(3);
    assert!(refused.stderr.contains("line 2: "), "{refused:?}");
    let long_key = "z".repeat(100_000);
    txn("", &format!("put b 1\nput {long_key} 1\n")).expect(3);
    txn("get b", "").expect(1);
    txn("", "").expect(3);
    txn("scan b a", "").expect(3);
    txn("put --hex 6 1", "").expect(2);
    assert_eq!(printed("delete y"), "ok\n");
    txn("get y", "").expect(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_wait_times_out_with_an_error_that_names_the_holder() {
    let cluster = Cluster::start_stable().await;
    let prewritten = Steps::begin(&cluster).await;
    prewritten.prewrite(&["a", "s"]).await;
    let client = client(&cluster).await.with_api_version(ApiVersion::V2);
    let mut options = TxnOptions::pessimistic();
    options.lock_ttl = Duration::from_secs(3600);
    let mut pessimistic = client.begin_with(options).await.unwrap();
    pessimistic.lock_keys(&["a", "s"]).await.unwrap();

    let endpoints = cluster.endpoints_flag();
    for (args, holder) in [
        ("get s", prewritten.start),
        ("scan s", prewritten.start),
        ("put s 1", prewritten.start),
        ("delete s --api v2", pessimistic.start_timestamp().version()),
    ] {
        let line = format!("--endpoints {endpoints} --timeout 0.5 txn {args}");
        let start = format!(
            "error: key \"s\" is locked by transaction {holder} (primary key \"a\", remaining TTL "
        );
        // Retry, because on a slow machine a request may time out before it encounters the lock.
        let seconds: f64 = eventually_sync("an error that names the holder", || {
            let error = strata(&Vec::from_iter(line.split(' ')), b"")
                .expect(3)
                .stderr;
            let rest = error.strip_prefix(&start).ok_or(error.clone())?;
            Ok::<_, String>(rest.split(' ').next().unwrap().parse().unwrap())
        })
        .await;
        assert!((1800.0..3700.0).contains(&seconds), "{seconds}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_and_txn_delete_range_do_not_affect_each_other() {
    let cluster = Cluster::start_stable().await;
    let run = |args: &str| command(&cluster, args, "").expect(0);
    assert_eq!(run("kv delete-range a z").stderr, "");
    for api in ["v1", "v2"] {
        let script = "put a 1\nput b 1\nput s 1\nput y 1\n";
        command(&cluster, &format!("txn --api {api}"), script).expect(0);
    }
    let raw = run("kv delete-range a z");
    assert_eq!(raw.stdout, "ok\n");
    assert!(raw.stderr.contains("`strata txn delete-range`"), "{raw:?}");

    run("kv put s raw");
    assert_eq!(run("txn delete-range b y").stdout, "ok\n");
    assert_eq!(run("txn scan --keys-only").stdout, "a\ny\n");
    // The trailing space adds an empty argument, which means no upper bound.
    run("txn delete-range --api v2 --hex 73 ");
    assert_eq!(run("txn scan --keys-only --api v2").stdout, "a\nb\n");
    assert_eq!(run("kv get s").stdout, "raw\n");
    command(&cluster, "txn delete-range b a", "").expect(3);
    command(&cluster, "txn delete-range a", "").expect(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn strata_check_txn_passes_and_cleans_up() {
    let cluster = Cluster::start_stable().await;
    for (flags, api, regions) in [("", "v2", 1), (" --api v1", "v1", 6)] {
        let args = format!("check --txn --seconds 2 --seed 7 --format json{flags}");
        let run = eventually_sync("a committed transfer and an audit", || {
            let run = command(&cluster, &args, "");
            match run.stderr.contains("too few for a verdict") {
                true => Err(run),
                false => Ok(run),
            }
        })
        .await;
        let report: Value = run.expect(0).stdout.parse().unwrap();
        assert_eq!(report["verdict"], "snapshot isolation holds");
        assert_eq!(report["regions"], regions);
        let left = command(&cluster, &format!("txn scan --api {api}"), "");
        assert_eq!(left.expect(0).stdout, "");
    }
    command(&cluster, "check --txn --history file", "").expect(2);
    command(&cluster, "check --api v1", "").expect(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_verifies_the_results_of_transactional_workloads() {
    let cluster = Cluster::start_stable().await;
    let bench = |kind: &str| {
        let args = format!("bench {kind} --seconds 1 --clients 4 --keys 100 --format json");
        command(&cluster, &args, "")
    };
    for kind in ["txn-get", "txn-put", "transfer", "timestamp"] {
        let report: Value = bench(kind).expect(0).stdout.parse().unwrap();
        assert_eq!(report["kind"], kind);
        assert_eq!(report["failures"], 0, "{report}");
    }
    let account = format!("strata-bench-account-{:020}", 7);
    command(&cluster, &format!("txn put --api v2 {account} 999999"), "").expect(0);
    bench("transfer --loaded").expect(1);
    command(&cluster, "bench transfer --keys 1", "").expect(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn hint_for_an_absent_key_causes_no_refusal() {
    let cluster = Cluster::start_shared().await;
    let run = |user, line: &str| {
        let flags = tls_flags(&cluster.certificates_of(user)).join(" ");
        command(&cluster, &format!("{flags} {line}"), "")
    };
    let (name, role) = ("carol".to_owned(), Role::Client.into());
    cluster
        .change_access(Change::AddUser(AddUser { name, role }))
        .await;
    cluster
        .grant("carol", Keys::Keyspace("DEFAULT".into()))
        .await;
    for (user, flag) in [("alice", ""), ("carol", " --keyspace DEFAULT")] {
        run(user, &format!("txn get {user}/absent{flag}")).expect(1);
        run(user, &format!("kv put {user}/raw v{flag}")).expect(0);
        let wrong = run(user, &format!("txn get {user}/raw{flag}")).expect(1);
        assert!(wrong.stderr.contains("use `strata kv"), "{wrong:?}");
    }
    // A user who may read all keys still gets hints about the other API version.
    let wrong = run("node", "kv get carol/raw").expect(1);
    assert!(wrong.stderr.contains("--keyspace DEFAULT"), "{wrong:?}");
    for id in cluster.ids() {
        assert_eq!(cluster.metric(id, "strata_access_refusals_total"), 0.0);
    }
}
