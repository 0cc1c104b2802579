//! Requested splits, also under client load and node failures.

use std::time::Duration;
use strata_tests::steps::regions::assert_no_hole;
use strata_tests::{Cluster, Load, LoadOptions, Splits, eventually, strata};

#[tokio::test(flavor = "multi_thread")]
async fn split_command_splits_a_region_and_rejects_invalid_keys() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    for key in ["apple", "fig", "pear"] {
        client.put(key.as_bytes(), key).await.unwrap();
    }
    let endpoints = cluster.endpoints_flag();
    let region = |args: &[&str]| {
        let args = [&["--endpoints", &endpoints, "region"], args].concat();
        strata(&args, b"")
    };
    let id = cluster
        .region_of(&client, b"fig")
        .await
        .region
        .id
        .to_string();
    // Retry, because splits are enabled only once all nodes have reported that they support them.
    let split = eventually("the region to be split", || async {
        let finished = region(&["split", &id, "--key", "fig", "--key", "kiwi"]);
        (finished.code == 0)
            .then_some(finished.stdout)
            .ok_or(finished.stderr)
    });
    let split = split.await;
    assert!(split.contains("fig") && split.contains("kiwi"), "{split}");
    for key in ["apple", "fig", "pear"] {
        let value = client.get(key.as_bytes()).await.unwrap();
        assert_eq!(value.as_deref(), Some(key.as_bytes()));
        client.put(key.as_bytes(), "new").await.unwrap();
    }
    let found = region(&["find", "fig", "--format", "json"])
        .expect(0)
        .stdout;
    assert!(found.contains(r#""end_key_hex":"6b697769""#), "{found}");
    assert_no_hole(&cluster).await;

    let refused = [
        (["split", &id, "--key", "kiwi"], "on its boundary"),
        (["split", &id, "--key", "apple"], "not inside the region"),
        (["split", "1", "--key", "kiwi"], "no keys to split"),
        (["split", "999", "--key", "kiwi"], "region list"),
    ];
    for (args, reason) in refused {
        let finished = region(&args);
        assert!(
            finished.code != 0 && finished.stderr.contains(reason),
            "{args:?}: {}",
            finished.stderr
        );
        assert_eq!(finished.stderr.lines().count(), 1, "{}", finished.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_under_load_and_kills_lose_no_writes() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let splits = Splits::start(cluster.endpoints(), Duration::from_millis(100), 7).await;
    load.wait_for(3_000).await;
    for victim in [1, 2] {
        cluster.kill(victim);
        load.wait_for(1_000).await;
        splits.wait_for(2).await;
        cluster.start_node(victim);
        cluster.wait_ready().await;
    }
    load.wait_for(1_000).await;
    cluster.kill_all();
    cluster.start_all();
    load.wait_for(1_000).await;
    let count = splits.stop().await;
    let recorded = load.stop().await;
    let regions = assert_no_hole(&cluster).await;
    println!("{count} splits, {regions} regions");
    assert!(count > 3, "only {count} splits");
    recorded.assert_all(&cluster).await;
}
