//! Starts a cluster from copied data directories, at different addresses.

use std::os::unix::fs::PermissionsExt;

use nix::sys::signal::Signal;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn copied_cluster_advertises_only_its_own_addresses() {
    let mut original = Cluster::start().await;
    let client = original.client().await;
    // Write with a bulk load, which succeeds only once the cluster level (like etcd's cluster
    // version) has reached its maximum. By then, all stores have persisted their addresses, so the
    // copied directories will contain the original cluster's addresses.
    load(&client, RawSpace::RawV1, b"key", "original", 0).await;
    let mut copy = Cluster::prepare(ClusterOptions::default());
    for id in original.ids() {
        original.stop(id, Signal::SIGTERM).await;
        let directory = &original.spec(id).dir;
        assert_eq!(
            directory.metadata().unwrap().permissions().mode() & 0o777,
            0o700
        );
        copy_directory(directory, &copy.spec(id).dir);
    }
    original.start_all();
    original.wait_ready().await;
    copy.start_node(1);
    copy.start_node(2);

    let stores = eventually("the stores", async || {
        let page = copy.page(1, "/pd/api/v1/stores")?;
        anyhow::ensure!(page.status == 200, "{page:?}");
        Ok(page.body)
    });
    let stores = stores.await;
    for id in copy.ids() {
        let names = |cluster: &Cluster| stores.contains(&format!("\"{}\"", cluster.address(id)));
        assert!(names(&copy) && !names(&original), "store {id} in {stores}");
    }
    copy.wait_ready().await;
    let of_copy = copy.client().await;
    eventually("a put", || of_copy.put(b"key", "copy")).await;
    assert_eq!(
        eventually("a get", || client.get(b"key")).await.unwrap(),
        "original"
    );
}
