//! Locks with a long TTL whose client is gone.

use strata_tests::eventually_sync;

use super::copies::{put_back, take_cold_copy, wait_printed};
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_lock_is_reported_until_it_is_aborted() {
    // The short life time makes locks old sooner. The hold keeps garbage collection from them.
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable().with("STRATA_GC_LIFE_TIME", "2s")).await;
    let raw = cluster.client().await;
    let client = transactions(&raw, ApiVersion::V1);
    eventually("a hold", async || {
        anyhow::ensure!(raw.admin().erasures(0).await?.recorded_since > 0);
        let now = client.timestamp().await?;
        anyhow::ensure!(raw.scheduler().hold_timestamp("test", now, HOUR).await?);
        Ok(())
    })
    .await;
    commit(&client, b"site/before", "v").await;
    let holder = abandon(&cluster, "shop/", 2, Reached::Prewrite).await;

    cluster.wait_finding(1, "lock-old").await;
    let why = run(&cluster, &["why"], b"").stdout;
    assert!(why.contains(&holder) && why.contains("shop/0"), "{why}");
    run(&cluster, &["txn", "abort", &holder], b"").expect(0);
    cluster.wait_no_finding(1, "lock-old").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_rolls_back_only_a_transaction_that_has_not_committed() {
    let cluster = one_node().await;
    let client = transactions(&cluster.client().await, ApiVersion::V1);
    commit(&client, b"first", "v").await;
    let bystander = abandon(&cluster, "bystander/", 1, Reached::Prewrite).await;
    for (prefix, count, reached, outcome) in [
        ("a/", 1500, Reached::Prewrite, "rolled-back"),
        ("b/", 2, Reached::SecondariesOnly, "rolled-back"),
        ("c/", 2, Reached::PrimaryCommit, "committed"),
        ("d/", 2, Reached::AsyncPrewrite, "committed"),
        ("e/", 2, Reached::AsyncPrimaryOnly, "rolled-back"),
        ("x\0\0\x07", 2, Reached::Prewrite, "rolled-back"),
    ] {
        let holder = abandon(&cluster, prefix, count, reached).await;
        let abort = ["txn", "abort", &holder];
        assert_eq!(json(&cluster, &abort, b"")["outcome"], outcome, "{prefix}");
        run(&cluster, &abort, b"").expect(1);
    }
    run(&cluster, &["txn", "abort", &bystander, "--api=v2"], b"").expect(1);
    run(&cluster, &["txn", "abort", &bystander], b"").expect(0);
    let keys = Vec::from_iter(snapshot(&client).await.into_iter().map(|(key, _)| key));
    assert_eq!(keys, ["c/0", "c/1", "d/0", "d/1", "first"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_lock_delays_only_the_restores_of_its_own_keys() {
    let ((mut cluster, client), dir) = (node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(&cluster, "txn put shop/1 v");
    take_cold_copy(&mut cluster).await;
    let follower = follow(&cluster, repo);
    backed_up(&client, repo).await;
    let holder = abandon(&cluster, "test/", 2, Reached::Prewrite).await;
    ok(&cluster, "txn put shop/2 v");
    let later = now(&client).await;
    eventually_sync("a backup of the later commit", || {
        let done = attempt(
            &cluster,
            &format!("backup restore {repo} --prefix shop/ --overwrite --dry-run"),
        );
        done.stdout
            .contains("dry run: 0 keys")
            .then_some(())
            .ok_or(done)
    })
    .await;
    let target = one_node().await;
    let whole = attempt(&target, &format!("backup restore {repo}")).expect(0);
    assert!(whole.stderr.contains("an old lock"), "{whole:?}");
    assert_eq!(ok(&target, "txn scan"), "shop/1 v z 0");

    // That time stays restorable after the cluster has lost it.
    let restore = format!("backup restore {repo} --prefix shop/ --overwrite --at {later}");
    wait_printed(&cluster, &format!("{restore} --dry-run"), "dry run: 0 keys").await;
    follower.kill();
    ok(&cluster, &format!("txn abort {holder}"));
    put_back(&mut cluster, &[1]).await;
    let _follower = follow(&cluster, repo);
    backed_up(&client, repo).await;
    ok(&cluster, &restore);
    assert_eq!(ok(&cluster, "txn get shop/2"), "v");
}
