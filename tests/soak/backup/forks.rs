//! Backups and watches whose cluster is reverted or replaced, or whose keyspace is.

use std::io::{BufRead, BufReader};

use strata_backup::archive::{Reader, Writer};

use super::copies::{put_back, take_cold_copy};
use super::*;

/// Starts a watch, and waits for its first line. The result waits for its end.
fn watch(cluster: &Cluster, flags: &str) -> impl AsyncFnOnce() -> Finished + use<> {
    let mut process = start(cluster, &words(&format!("txn watch {flags}")));
    let mut lines = BufReader::new(process.take_stdout()).lines();
    lines.next().expect("a line").unwrap();
    let rest = std::thread::spawn(|| String::from_iter(lines.map_while(Result::ok)));
    async move || {
        strata_tests::eventually_sync("the watch to end", || {
            rest.is_finished().then_some(()).ok_or("it runs")
        })
        .await;
        Finished {
            stdout: rest.join().unwrap(),
            ..process.wait()
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_a_reverted_cluster_restores_only_states_that_existed() {
    let ((mut cluster, client), dir) = (node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(&cluster, "txn put a 100; txn put b 100; txn put c 100");
    let follower = follow(&cluster, repo);
    let first = backed_up(&client, repo).await;
    take_cold_copy(&mut cluster).await;
    ok(&cluster, "txn put a 50; txn put b 150; kv put lost 1");
    let (lost, watcher) = (backed_up(&client, repo).await, watch(&cluster, ""));
    put_back(&mut cluster, &[1]).await;
    ok(&cluster, "txn put a 90; txn put c 110; kv put new 1");
    backed_up(&client, repo).await;
    let target = one_node().await;
    for (at, expected) in [
        (String::new(), "a 90 b 100 c 110 z 0 new 1"),
        (format!("--at {lost}"), "a 50 b 150 c 100 z 0 lost 1"),
    ] {
        ok(
            &target,
            &format!("backup restore {repo} --overwrite --allow-other-cluster {at}"),
        );
        assert_eq!(ok(&target, "txn scan; kv scan"), expected);
    }
    assert_ends_with_error(&watcher().await, "was reverted");

    let watcher = watch(&cluster, &format!("--since {first}"));
    cluster.kill_all();
    std::fs::remove_dir_all(&cluster.spec(1).dir).unwrap();
    cluster.start_all();
    assert_ends_with_error(&watcher().await, "mismatch cluster id");
    let ended = follower.wait();
    assert_ends_with_error(&ended, "replaced by another one");
    assert_eq!(ended.stderr.matches("has forked").count(), 1, "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ends_with_its_keyspace_and_does_not_resume_in_a_successor() {
    let (cluster, client) = node().await;
    let before = now(&client).await;
    ok(
        &cluster,
        "keyspace create shop; txn put --keyspace shop k 1",
    );
    let watcher = watch(&cluster, &format!("--keyspace shop --since {before}"));
    ok(
        &cluster,
        "keyspace disable shop; keyspace delete shop; keyspace create shop",
    );
    let ended = watcher().await;
    assert_ends_with_error(&ended, "keyspace was deleted");
    assert!(ended.stdout.contains("erased"), "{ended:?}");
    let resume = |since| {
        attempt(
            &cluster,
            &format!("txn watch --keyspace shop --since {since} --until -0s"),
        )
    };
    assert_fails(resume(before), "created again");
    resume(now(&client).await).expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_a_key_resumes_from_its_snapshot_only_in_the_same_cluster() {
    let ((cluster, _), (other, _)) = tokio::join!(node(), node());
    let lines = |flags: &str| -> Vec<Value> {
        let printed = ok(&cluster, &format!("txn watch k --until -0s {flags}"));
        printed
            .split(' ')
            .map(|line| line.parse().unwrap())
            .collect()
    };
    ok(&cluster, "txn put k 1; txn put k2 1");
    let snapshot = lines("--snapshot");
    assert_eq!(
        [&snapshot[0]["value"], &snapshot[1]["type"]],
        ["1", "resolved"]
    );
    let since = format!("--since {}", snapshot[1]["version"].as_str().unwrap());
    ok(&cluster, "txn put k 2; txn put k2 2");
    let mut changes = lines(&since);
    changes.retain(|line| line["type"] != "resolved");
    assert_eq!(changes, lines("--snapshot")[..1]);
    // Without --until, the two clusters' times need not agree exactly.
    let foreign = start(&other, &words(&format!("txn watch k {since}")));
    assert_fails(foreign.wait(), "another cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_warns_if_the_cluster_is_behind_the_archive() {
    let cluster = one_node().await;
    let present = archive_of(&cluster, &[]);
    let mut header = Reader::new(&present[..]).unwrap().header().clone();
    header.timestamp += 3_600_000 << 18;
    let mut future = Vec::new();
    Writer::new(&mut future, header).unwrap().finish().unwrap();
    for line in ["backup restore -", "backup restore - --overwrite"] {
        for (archive, warns) in [(&present, false), (&future, true)] {
            let done = run(&cluster, &words(line), archive).expect(0);
            assert_eq!(done.stderr.contains("s behind"), warns, "{done:?}");
        }
    }
}
