//! A node whose compactions have fallen behind keeps serving.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::steps::flipped_bit::{VICTIM, key};
use strata_tests::steps::level0::{fill_level0, start, succeed, wait_for_lines};
use strata_tests::{ReadShim, eventually_sync};

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_peer_during_a_long_compaction_stops_no_other_region() {
    let (mut cluster, shim) = (start().await, ReadShim::build());
    let client = cluster.client().await;
    let served = cluster.region_of(&client, &key(0)).await.region.id;
    let removed = cluster.region_of(&client, b"z").await.region.id;
    assert_ne!(served, removed);
    let spare = cluster.join().await;
    let status = cluster.page(spare, "/status").unwrap().body;
    let spare = &serde_json::from_str::<serde_json::Value>(&status).unwrap()["store_id"];
    succeed(&cluster, &format!("region add-peer {removed} --to {spare}")).await;
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    (cluster.spec_mut(VICTIM).environment).extend(shim.compaction_environment());
    shim.stall();
    cluster.start_node(VICTIM);
    succeed(&cluster, &format!("region transfer-leader {served} --to 1")).await;
    fill_level0(&cluster, 32).await;

    // The scheduler delays removals from a store that is behind, unless that store is down.
    cluster.kill(VICTIM);
    succeed(&cluster, &format!("region remove-peer {removed} --from 1")).await;
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    eventually_sync("the removal to reach the victim", || {
        let count = cluster.metric(VICTIM, "strata_store_peers_destroyed_total");
        (count > 0.0).then_some(()).ok_or(count)
    })
    .await;
    succeed(&cluster, &format!("region transfer-leader {served} --to 1")).await;
    succeed(&cluster, "kv put key/new value").await;
    assert!(
        cluster.region_state(VICTIM, removed).is_ok(),
        "the removal did not wait for a flush"
    );

    // Neither the control plane's records nor the shutdown wait for the compaction.
    succeed(&cluster, "keyspace create new").await;
    kill(
        Pid::from_raw(cluster.node(VICTIM).pid() as i32),
        Signal::SIGTERM,
    )
    .unwrap();
    wait_for_lines(&cluster, "the store has stopped", 2).await;
    shim.release();
    assert!(cluster.ended(VICTIM).await.success());
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    eventually_sync("the removal to finish", || {
        cluster.region_state(VICTIM, removed).map_or(Ok(()), Err)
    })
    .await;
}
