//! Adds, drains and replaces nodes with the commands that an operator uses.

use nix::sys::signal::Signal;
use strata_tests::steps::membership::{one_node, run, wait_for, wait_repaired};
use strata_tests::{Cluster, Load, LoadOptions, eventually, eventually_sync};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_and_drains_its_original_nodes_under_load() {
    let mut cluster = Cluster::start_with(one_node()).await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let idle = cluster.client().await;
    cluster.grow_and_drain().await;
    // The idle client must still be able to write, although the only address that it knows belongs
    // to the drained node 1.
    idle.put(b"idle", "1").await.unwrap();
    for id in 1..=3 {
        cluster.stop(id, Signal::SIGTERM).await;
    }
    load.wait_for(300).await;
    // Node 4 must be able to restart, even though its `--join` flag lists only nodes that have left
    // the cluster.
    cluster.kill_all();
    (4..=6).for_each(|id| cluster.start_node(id));
    load.wait_for(300).await;
    eventually("three members", || async {
        let members = idle.scheduler().members().await?.members;
        anyhow::ensure!(members.len() == 3, "{members:?}");
        Ok(())
    })
    .await;
    load.stop().await.assert_all(&cluster).await;
    wait_for(&cluster, "status", |status| status["healthy"] == true).await;
}

/// Follows "Replace a lost node" in `docs/operating.md`.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_is_replaced_at_the_same_address() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    wait_repaired(&cluster).await;
    load.wait_for(200).await;
    cluster.kill(3);
    let new = cluster.prepare_join();
    cluster.spec_mut(new).address = cluster.address(3);
    cluster.start_node(new);
    // The scheduler moves the replicas from store 3 to the new node, even before store 3 is
    // drained.
    wait_for(&cluster, "store show 4", |store| store["regions"] == 6).await;
    run(&cluster, "store drain 3").expect(0);

    // Restart node 1 with its original bootstrap flags, which do not name the new node. Node 2
    // stays down for now, so node 1 needs the new node for a majority.
    cluster.kill_all();
    cluster.start_node(1);
    cluster.start_node(new);
    load.wait_for(200).await;
    cluster.spec_mut(2).args = vec!["--join".into(), cluster.address(1)];
    cluster.start_node(2);
    load.stop().await.assert_all(&cluster).await;
    wait_for(&cluster, "status", |status| status["healthy"] == true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_was_down_learns_of_its_removal_from_drained_nodes() {
    let mut cluster = Cluster::start().await;
    wait_repaired(&cluster).await;
    cluster.kill(3);
    for _ in 4..=6 {
        cluster.join().await;
    }
    for id in [3, 1, 2] {
        run(&cluster, &format!("store drain {id}")).expect(0);
    }
    let knows_of_removal = async |cluster: &Cluster, id| {
        eventually_sync("the node to say that it was removed", || {
            let response = cluster.page(id, "/readyz")?;
            anyhow::ensure!(response.body.contains("removed"), "{response:?}");
            Ok(())
        })
        .await
    };
    // Node 3 knows only the addresses of nodes 1 and 2, so it must learn of its removal from them,
    // although they are removed too.
    knows_of_removal(&cluster, 1).await;
    knows_of_removal(&cluster, 2).await;
    cluster.start_node(3);
    knows_of_removal(&cluster, 3).await;
}
