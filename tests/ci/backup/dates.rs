//! Dates at the edge of the readable times, and dates from a clock that differs from the cluster's.

use std::time::{Duration, UNIX_EPOCH};

use strata_client::internal::past::date;

use super::*;

fn date_in(seconds: i64) -> String {
    date(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 + 1000 * seconds)
}

#[tokio::test(flavor = "multi_thread")]
async fn dates_that_the_cluster_prints_work_on_a_machine_with_a_slow_clock() {
    let ((cluster, _clocks), dir) = (&node_with_clock(3600).await, tempfile::tempdir().unwrap());
    let (client, repo) = (
        transactions(&cluster.client().await, ApiVersion::V1),
        text(dir.path()),
    );
    commit(&client, b"z", "0").await;
    ok(cluster, "keyspace create shop; txn put k 1 --keyspace shop");
    let follower = follow(cluster, repo);
    backed_up(&client, repo).await;
    follower.kill();
    let status = json(cluster, &["backup", "status", repo], b"");
    let last = status["intervals"][0]["to"].as_str().unwrap();
    let restore = format!("backup restore {repo} --keyspace shop --as old --at");
    assert_ends_with_error(
        &attempt(cluster, &format!("{restore} {}", date_in(7200))),
        "not restorable",
    );
    ok(cluster, &format!("{restore} {last}"));
    assert_eq!(ok(cluster, "txn get k --keyspace old"), "1");
    ok(
        cluster,
        &format!(
            "txn get z --at {last}; undo --dry-run --to {last}; backup create /dev/null --at {last}"
        ),
    );

    // A user may copy a date from a node's log, which is on the cluster's clock. Reading at that
    // date must exclude the writes that followed it.
    let logged = date(client.timestamp().await.unwrap().physical + 1);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    commit(&client, b"y", "later").await;
    ok(cluster, "txn put k later --keyspace shop");
    let follower = follow(cluster, repo);
    backed_up(&client, repo).await;
    follower.kill();
    attempt(cluster, &format!("txn get y --at {logged}")).expect(1);
    ok(
        cluster,
        &format!("{} {logged}", restore.replace("old", "older")),
    );
    assert_eq!(ok(cluster, "txn get k --keyspace older"), "1");

    // The user's clock differs from the cluster's. A date that the user has noted must be converted
    // to the cluster's time, and the command must say that it has done so.
    let before = note_date();
    ok(cluster, "txn put z 1");
    for command in ["txn get z --at", "undo --dry-run --to"] {
        let done = attempt(cluster, &format!("{command} {before}")).expect(0);
        assert!(
            done.stderr.contains("is read as the cluster's time"),
            "{done:?}"
        );
    }
    assert_eq!(ok(cluster, &format!("txn get z --at {before}")), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_printed_end_of_a_repository_is_exempt_from_the_conversion() {
    let ((cluster, _clocks), dir) = (&node_with_clock(3).await, tempfile::tempdir().unwrap());
    let (client, repo) = (
        transactions(&cluster.client().await, ApiVersion::V1),
        text(dir.path()),
    );
    commit(&client, b"z", "0").await;
    ok(cluster, "keyspace create shop; txn put k 1 --keyspace shop");
    let follower = follow(cluster, repo);
    backed_up(&client, repo).await;
    let inside = note_date();
    tokio::time::sleep(Duration::from_secs(1)).await;
    ok(cluster, "txn put k later --keyspace shop");
    backed_up(&client, repo).await;
    follower.kill();
    let status = json(cluster, &["backup", "status", repo], b"");
    let [first, last] = ["from", "to"].map(|end| status["intervals"][0][end].as_str().unwrap());
    let now_ms = client.timestamp().await.unwrap().physical;
    let last_ms = (0..=now_ms).rfind(|ms| *date(*ms) <= *last).unwrap();
    let near = date(last_ms - 500);
    assert!(*first < *near, "{status}");
    // A date that is still in the future on this machine's clock is not converted, so wait until
    // the interval's end has passed here.
    while *date_in(0) <= *last {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let restore = |name, at| format!("backup restore {repo} --keyspace shop --as {name} --at {at}");
    // This date looks as if it were inside the restorable interval. But on the cluster's clock, it
    // is 2.5 s after the end, so it must be refused.
    assert_ends_with_error(
        &attempt(cluster, &restore("near", &*near)),
        "not restorable",
    );
    for (name, at, value) in [("last", last, "later"), ("inside", &inside, "1")] {
        ok(cluster, &restore(name, at));
        assert_eq!(ok(cluster, &format!("txn get k --keyspace {name}")), value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn present_is_readable_without_a_note_and_the_future_is_not() {
    let (cluster, _) = &node().await;
    ok(cluster, "cluster set http-api on");
    let get = |at: &str| cluster.page(1, &format!("/api/txn/z?at={at}")).unwrap();
    strata_tests::eventually_sync("the HTTP API", || {
        (get("-0s").status == 200).then_some(()).ok_or(())
    })
    .await;
    for _ in 0..50 {
        let micros = UNIX_EPOCH.elapsed().unwrap().as_micros() as i64;
        let at = date(micros / 1000).replace('Z', &format!("{:03}Z", micros % 1000));
        let response = get(&at);
        assert_eq!(
            (response.status, response.body.as_str()),
            (200, "0"),
            "{at}"
        );
    }
    assert_eq!(get(&date_in(3600)).status, 400);
    let done = attempt(cluster, &format!("txn get z --at {}", date_in(0))).expect(0);
    assert_eq!(done.stderr, "");
    assert_fails(
        attempt(cluster, &format!("txn get z --at {}", date_in(3600))),
        "in the future",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn date_of_a_version_is_readable_over_http_while_timestamps_run_ahead() {
    let (cluster, mut clocks) = node_with_clock(3600).await;
    let client = transactions(&cluster.client().await, ApiVersion::V1);
    commit(&client, b"z", "0").await;
    ok(&cluster, "cluster set http-api on");
    let get = |at: &str| cluster.page(1, &format!("/api/txn/z?at={at}")).unwrap();
    strata_tests::eventually_sync("the HTTP API", || {
        (get("-0s").status == 200).then_some(()).ok_or(())
    })
    .await;
    clocks.set_wall_offset(0);
    commit(&client, b"z", "1").await;
    let at = date(client.timestamp().await.unwrap().physical);
    assert!(at > date_in(1800), "{at}");
    let response = get(&at);
    assert_eq!((response.status, response.body.as_str()), (200, "1"));
}
