//! Exports and quotas, which both depend on when old versions are collected.

use std::io::{BufRead, BufReader};

use strata_tests::eventually_sync;

use super::copies::wait_printed;
use super::*;

const LIFE_TIME: &str = "STRATA_GC_LIFE_TIME";

async fn collect_early(cluster: &mut Cluster) {
    cluster.kill_all();
    cluster
        .spec_mut(1)
        .environment
        .push((LIFE_TIME.into(), "5s".into()));
    cluster.start_all();
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_names_its_old_versions_and_ends_when_they_are_collected() {
    let (mut cluster, client) = node().await;
    commit(&client, b"s/junk", random_bytes(1, MIB)).await;
    ok(
        &cluster,
        "txn put s/a 0; txn del s/junk; quota set --prefix s/ 500KB",
    );
    for command in ["quota list", "why"] {
        wait_printed(
            &cluster,
            command,
            "old versions take 1.0 MiB, and garbage collection removes them in about 3",
        )
        .await;
    }
    assert_fails(
        attempt(&cluster, "txn put s/a 1"),
        "old versions count for gc.life-time, 180 min",
    );
    collect_early(&mut cluster).await;
    commit(&client, b"s/a", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn export_may_outlast_the_life_time_of_its_snapshot() {
    let (mut cluster, client) = node().await;
    // The first page does not fit into the pipe.
    let pairs = (0..100).map(|n| (format!("k{n:02}").into(), "v".repeat(4_000).into()));
    client.load(pairs).await.unwrap();
    collect_early(&mut cluster).await;
    let mut export = start(&cluster, &words("txn export - --prefix k"));
    let mut rows = BufReader::new(export.take_stdout()).lines();
    rows.next().unwrap().unwrap();
    ok(&cluster, "txn put k99 new");
    eventually_sync("a collection to be overdue", || {
        let done = attempt(&cluster, "txn get k99 --at -10s");
        (done.stdout.trim() == "new")
            .then_some(())
            .ok_or(done.stderr)
    })
    .await;
    assert_eq!(rows.count(), 99);
    export.wait().expect(0);
}
