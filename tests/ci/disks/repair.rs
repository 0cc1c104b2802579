//! A node with a corrupt file rebuilds its data from the other replicas.

use nix::sys::signal::Signal;
use strata_tests::eventually_sync;
use strata_tests::steps::repair::{
    NEW_ID, assert_three_good_replicas, cluster_with_data, flip, largest, run, verify,
    wait_for_line,
};

#[tokio::test(flavor = "multi_thread")]
async fn node_detects_a_flipped_bit_and_rebuilds_its_data_without_needing_new_flags() {
    let (mut cluster, acknowledged) = cluster_with_data(3, 3).await;
    let intact = verify(&cluster, 3).expect(0);
    assert!(intact.stdout.contains("store 3 is intact"), "{intact:?}");
    verify(&cluster, 9).expect(3);
    run(&cluster, &["operator", "pause"]).expect(0);
    let kv = cluster.spec(3).dir.join("kv");
    // Retry, because a compaction may replace the corrupted file before it is verified.
    let (file, found) = eventually_sync("damage", || {
        let file = largest(&kv, ".sst").expect("an SST file");
        flip(&file)?;
        let found = run(&cluster, &["store", "verify", "3", "--format", "json"]);
        anyhow::ensure!(found.code == 1, "{found:?}");
        Ok((file, found.stdout))
    })
    .await;
    let found: serde_json::Value = serde_json::from_str(&found).unwrap();
    let damage = found["damage"].as_str().unwrap();
    assert!(damage.contains(file.to_str().unwrap()), "{damage}");
    wait_for_line(&cluster, 3, "scheduling is paused").await;
    assert!(file.exists());

    run(&cluster, &["operator", "resume"]).expect(0);
    let store_id = assert_three_good_replicas(&cluster, 3, &acknowledged).await;
    assert_eq!(store_id, NEW_ID);
    cluster.stop(3, Signal::SIGTERM).await;
    for name in ["REBUILD", "FORMAT"] {
        flip(&cluster.spec(3).dir.join(name)).unwrap();
    }
    cluster.start_node(3);
    // With node 1 down, every majority must include the new store.
    cluster.kill(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&cluster.client().await).await;
}
