//! Continuous backups to a directory.

use nix::sys::signal::Signal;
use strata_tests::{NodeClocks, eventually_sync};

use super::*;

fn state(cluster: &Cluster) -> String {
    ok(
        cluster,
        "txn scan; kv scan; txn scan --keyspace shop; kv scan --keyspace shop",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_follower_resumes_and_a_new_cluster_gets_any_time() {
    let ((cluster, client), target) = tokio::join!(node(), one_node());
    let dir = tempfile::tempdir().unwrap();
    let repo = &format!("{}/new", text(dir.path()));
    ok(&cluster, "txn put a 0; kv put r 0; kv put s 0");
    let follower = follow(&cluster, repo);
    backed_up(&client, repo).await;
    ok(
        &cluster,
        "keyspace create shop; user add app; user grant app --keyspace shop",
    );
    follower.kill();
    ok(
        &cluster,
        "txn del a; kv del r; txn put --keyspace shop t 1; kv put --keyspace shop u 1",
    );
    let follower = follow(&cluster, repo);
    let time = backed_up(&client, repo).await;
    ok(&cluster, "txn put z 2; kv put s 2; user add late");
    // The older follower loses, unless it publishes during the start of the new one.
    eventually_sync("a takeover", || {
        let done = attempt(&cluster, &format!("backup follow {repo} --once"));
        (done.code == 0).then_some(()).ok_or(done)
    })
    .await;
    assert_ends_with_error(&follower.wait(), "another follower");
    assert_fails(
        attempt(&cluster, &format!("backup follow {repo} --prefix a")),
        "another --keyspace or --prefix",
    );
    drop(cluster);
    for command in ["follow", "release"] {
        assert_fails(
            attempt(&target, &format!("backup {command} {repo}")),
            "belongs to cluster",
        );
    }

    let restore = format!("backup restore {repo}");
    let part = Path::new(repo)
        .join("base")
        .read_dir()
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    let (intact, name) = (std::fs::read(part.path()).unwrap(), part.file_name());
    std::fs::write(part.path(), &intact[..intact.len() - 1]).unwrap();
    assert_fails(
        strata(&["backup", "verify", repo], b""),
        name.to_str().unwrap(),
    );
    assert_fails(attempt(&target, &restore), name.to_str().unwrap());
    std::fs::write(part.path(), intact).unwrap();
    strata(&["backup", "verify", repo], b"").expect(0);
    assert_fails(
        attempt(&target, &format!("{restore} --at -1h")),
        "choose a time from",
    );

    let done = json(
        &target,
        &words(&format!("{restore} --at {time} --users")),
        b"",
    );
    assert_eq!([&done["added_users"], &done["added_grants"]], [1, 1]);
    assert_eq!(state(&target), "z 0 s 0 t 1 u 1");
    // The refusal precedes the extraction, which would fail without its scratch directory.
    for scope in ["", " --keyspace shop", " --prefix s"] {
        let command = format!("{restore}{scope} --users --scratch-dir {repo}/absent");
        assert_fails(attempt(&target, &command), "or use --users-only");
    }
    ok(
        &target,
        &format!("{restore} --prefix unused; {restore} --at {time} --users-only"),
    );
    ok(
        &target,
        &format!("{restore} --overwrite --allow-other-cluster"),
    );
    assert_eq!(state(&target), "z 2 s 2 t 1 u 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrite_undoes_an_erasure_and_a_keyspace_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::prepare(options.stable());
    let mut clocks = NodeClocks::create(&dir.path().join("clocks"));
    cluster.spec_mut(1).environment.extend(clocks.environment());
    cluster.start_all();
    cluster.wait_ready().await;
    let cluster = &cluster;
    let client = transactions(&cluster.client().await, ApiVersion::V1);
    commit(&client, b"z", "0").await;
    let repo = format!("{}/repository", text(dir.path()));
    ok(
        cluster,
        "keyspace create shop; txn put --keyspace shop t 0; kv put --keyspace shop u 0",
    );
    let once = format!("backup follow {repo} --once");
    ok(cluster, &format!("txn put a1 0; kv put a2 0; {once}"));
    let uncertain = now(&client).await;
    ok(cluster, "txn delete-range a b");
    ok(cluster, "keyspace disable shop; keyspace delete shop");
    ok(
        cluster,
        &format!(
            "txn put a3 1; txn put z 1; kv del a2; keyspace create late; txn put --keyspace late k 1; {once}"
        ),
    );
    let restore = format!("backup restore {repo} --overwrite");
    assert!(ok(cluster, &format!("{restore} --dry-run")).contains("dry run: 0 keys"));
    assert!(ok(cluster, &format!("backup status {repo}")).contains("erased: "));

    let refused = attempt(cluster, &format!("{restore} --prefix a --at {uncertain}"))
        .expect(3)
        .stderr;
    let exact = refused.split(['(', ')']).nth(1).unwrap();
    ok(
        cluster,
        &format!("{restore} --prefix z --at {uncertain} --dry-run"),
    );
    let printed = ok(
        cluster,
        &format!("{restore} --prefix a --at {uncertain} --allow-erased"),
    );
    assert!(!printed.contains("matches the archive"), "{printed}");
    assert_eq!(ok(cluster, "txn scan; kv scan"), "a3 1 z 1 a2 0");
    ok(
        cluster,
        &format!("{restore} --prefix a {exact}; {restore} --keyspace shop {exact}"),
    );
    assert_eq!(state(cluster), "a1 0 z 1 a2 0 t 0 u 0");
    ok(
        cluster,
        &format!("{restore} --at {uncertain} --allow-erased"),
    );
    assert_eq!(ok(cluster, "txn get z; txn get --keyspace late k"), "0 1");

    // Raw keys are spared if the last round before the time is over a minute older.
    clocks.set_wall_offset(120);
    let late = now(&client).await;
    ok(cluster, &format!("txn put z 2; kv put a2 2; {once}"));
    let spared = attempt(cluster, &format!("{restore} --at {late}")).expect(1);
    assert!(
        spared.stderr.contains("raw keys stay unchanged"),
        "{spared:?}"
    );
    assert!(spared.stdout.contains("1 key overwritten"), "{spared:?}");
    assert!(!spared.stdout.contains("matches the archive"), "{spared:?}");
    assert_eq!(ok(cluster, "txn get z; kv get a2"), "0 2");
    ok(cluster, &format!("{restore} --at {late} --allow-erased"));
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_follower_is_a_finding_until_it_is_released() {
    let ((mut cluster, client), dir) = (node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(&cluster, "keyspace create shop");
    let follower = follow(&cluster, &format!("{repo} --keyspace shop --max-lag 1s"));
    backed_up(&client, repo).await;
    follower.signal(Signal::SIGTERM);
    follower.wait().expect(0);
    cluster.kill_all();
    strata(&["backup", "status", repo, "--max-lag", "1ms"], b"").expect(1);
    cluster.start_all();
    let await_finding = async |is_expected: bool| {
        eventually_sync("the finding", || {
            let done = attempt(&cluster, "why --format json");
            (done.code < 2 && done.stdout.contains("backup-behind") == is_expected)
                .then_some(())
                .ok_or(done)
        })
        .await;
    };
    await_finding(true).await;
    eventually_sync("the metric", || {
        let page = cluster.page(1, "/metrics")?.body;
        anyhow::ensure!(page.contains("\nstrata_backup_lag_seconds{"));
        Ok(())
    })
    .await;
    std::fs::remove_dir_all(repo).unwrap();
    ok(&cluster, &format!("backup release {repo}/"));
    await_finding(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_lists_backups_and_release_removes_all_of_a_location() {
    let ((cluster, _), dir) = (node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    assert!(ok(&cluster, "status").contains("no continuous backup runs"));
    for _ in 0..3 {
        std::fs::remove_dir_all(repo).unwrap();
        ok(&cluster, &format!("backup follow {repo} --once"));
    }
    let listed = || {
        ok(&cluster, "status")
            .matches("is restorable up to")
            .count()
    };
    assert_eq!(listed(), 3);
    let id = json(&cluster, &["status"], b"")["backups"][0]["repository_id"].clone();
    ok(
        &cluster,
        &format!("backup release {}", id.as_str().unwrap()),
    );
    assert_eq!(listed(), 2);
    ok(&cluster, &format!("backup release {repo}"));
    assert_eq!(listed(), 0);
}
