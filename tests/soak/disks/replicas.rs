//! Regions keep their intact replicas, and replicas that differ are found.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use strata_tests::steps::flipped_bit::{self, KEYS, VICTIM, key, run, value};
use strata_tests::{Cluster, eventually, eventually_sync};

async fn wait_for_text(cluster: &Cluster, args: &[&str], text: &str) -> i32 {
    eventually_sync(text, || {
        let done = run(cluster, args);
        done.stdout.contains(text).then_some(done.code).ok_or(done)
    })
    .await
}

async fn assert_all_values(cluster: &Cluster) {
    let client = cluster.client().await;
    for number in 0..KEYS {
        let key = key(number);
        let found = eventually("a value", || client.get(&key)).await;
        assert_eq!(found, Some(value(number)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_replica_is_not_the_corrupt_copy_of_the_leader() {
    let mut cluster = flipped_bit::written(3, "kv").await;
    flipped_bit::restart_corrupted_as_leader(&mut cluster).await;
    run(&cluster, &["cluster", "set", "replicas", "1"]).expect(0);
    run(&cluster, &["operator", "resume"]).expect(0);
    let client = cluster.client().await;
    let kept = eventually("one replica", || async {
        let peers = client.scheduler().region(&key(0)).await?.region.peers;
        anyhow::ensure!(peers.len() == 1, "{peers:?}");
        Ok(peers[0].store_id)
    })
    .await;
    assert_ne!(kept, VICTIM);
    assert_all_values(&cluster).await;
    assert_eq!(
        wait_for_text(&cluster, &["status"], "cluster set replicas 3").await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_nodes_repair_themselves_once_a_node_is_added() {
    let mut cluster = flipped_bit::written(3, "kv").await;
    for id in [1, 2] {
        flipped_bit::restart_node_corrupted(&mut cluster, id).await;
        cluster.wait_for_pulses(id).await;
    }
    for id in ["1", "2"] {
        wait_for_text(&cluster, &["store", "verify", id], "is damaged").await;
    }
    run(&cluster, &["operator", "resume"]).expect(0);
    wait_for_text(&cluster, &["why"], "strata node --join").await;
    let id = cluster.prepare_join();
    cluster.start_node(id);
    for id in [1, 2] {
        let is_repaired = || cluster.output(id).contains("the repair is complete");
        eventually_sync("the repair", || is_repaired().then_some(()).ok_or(id)).await;
    }
    assert_all_values(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_verify_names_the_replica_that_lacks_a_key() {
    let mut cluster = flipped_bit::written(3, "kv").await;
    let client = cluster.client().await;
    let id = cluster
        .region_of(&client, &key(0))
        .await
        .region
        .id
        .to_string();
    let all = ["region", "verify", "--all"];
    assert_eq!(wait_for_text(&cluster, &all, "7 equal").await, 0);
    run(&cluster, &["region", "verify"]).expect(2);
    run(
        &cluster,
        &["region", "verify", "--all", "--rate-limit", "0"],
    )
    .expect(2);
    run(&cluster, &["region", "verify", "99"]).expect(3);

    cluster.stop(3, Signal::SIGTERM).await;
    assert_eq!(wait_for_text(&cluster, &all, "7 incomplete").await, 3);
    strata_tests::steps::data_dir::drop_key(&cluster.spec(3).dir, &key(7));
    cluster.start_node(3);
    assert_eq!(
        wait_for_text(&cluster, &all, "store 3 differs from the majority").await,
        1
    );
    let slowly = [
        "region",
        "verify",
        &id,
        "--rate-limit",
        "1MiB",
        "--format",
        "json",
    ];
    eventually_sync("a complete comparison", || {
        let began = Instant::now();
        let found: Value = serde_json::from_str(&run(&cluster, &slowly).stdout)?;
        anyhow::ensure!(found["regions"][0]["odd_stores"] == json!([3]), "{found}");
        assert!(began.elapsed() > Duration::from_millis(500), "{found}");
        Ok(())
    })
    .await;
    let finding = format!("node 3 differs from the majority in region {id}");
    wait_for_text(&cluster, &["why"], &finding).await;
    wait_for_text(&cluster, &["status"], "something is wrong").await;

    let key = key(7);
    eventually("a put", || client.put(&key, value(7))).await;
    wait_for_text(&cluster, &all, "7 equal").await;
    wait_for_text(&cluster, &["status"], ": healthy").await;
}
