//! Nodes of a copied or abandoned cluster change nothing in the one that runs beside them.

use nix::sys::signal::Signal;
use strata_tests::steps::backup::copy_directory;
use strata_tests::steps::membership::{one_node, run, wait_for, wait_repaired};
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync, strata};

#[tokio::test(flavor = "multi_thread")]
async fn put_through_a_partial_copy_does_not_reach_the_original() {
    let options = || ClusterOptions::default().with("STRATA_SCHEDULER_BALANCE_DELAY", "24h");
    let alone = || ClusterOptions {
        nodes: 1,
        replicas: Some(1),
        ..options()
    };
    let mut original = Cluster::start_with(alone()).await;
    let client = original.client().await;
    eventually("a put", || client.put(b"key", "original")).await;
    // The copy will have the scheduler, but not the only replica of the key.
    original.join().await;
    let region = original.region_of(&client, b"key").await.region.id;
    run(
        &original,
        &format!("region move-peer {region} --from 1 --to 2"),
    )
    .expect(0);
    wait_for(&original, "store show 2", |store| store["regions"] == 1).await;
    original.stop(1, Signal::SIGTERM).await;
    let mut copy = Cluster::prepare(alone());
    copy_directory(&original.spec(1).dir, &copy.spec(1).dir);
    original.start_node(1);
    original.wait_caught_up(1).await;
    copy.start_node(1);
    original.wait_finding(1, "copy-refused").await;

    let stores = eventually_sync("the copy's scheduler", || {
        let page = copy.page(1, "/pd/api/v1/stores")?;
        anyhow::ensure!(page.status == 200, "{page:?}");
        Ok(page.body)
    });
    let stores = stores.await;
    let put = strata(
        &["--endpoints", &copy.address(1), "kv", "put", "key", "copy"],
        b"",
    );
    let value = eventually("a get", || client.get(b"key")).await;
    assert_eq!(value.unwrap(), "original");
    assert_ne!(put.code, 0, "{put:?}");
    assert!(!stores.contains(&original.address(2)), "{stores}");
    wait_for(&copy, "store show 2", |store| {
        store["verdict"]["condition"] == "silent"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_an_abandoned_cluster_is_reported_and_stops_nobody() {
    let mut cluster = Cluster::start_with(one_node()).await;
    let (member, abandoned) = (cluster.join().await, cluster.join().await);
    cluster.kill_all();
    for id in [1, member] {
        cluster.spec_mut(id).dir.set_extension("new");
        cluster.start_node(id);
        cluster.wait_caught_up(id).await;
    }
    wait_repaired(&cluster).await;
    cluster.start_node(abandoned);
    cluster.wait_finding(1, "copy-refused").await;
    cluster.kill(abandoned);
    assert!(!cluster.spec(1).dir.join("SUPERSEDED").exists());
    let client = cluster.client().await;
    eventually("a put", || client.put(b"key", "new")).await;
}
