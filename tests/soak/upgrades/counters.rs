//! Counters in a cluster that still has a node of 0.7.0.

use nix::sys::signal::Signal;
use strata_client::clerk::Clerk;
use strata_client::{Error, Refusal, TxnError};
use strata_tests::steps::upgrade::{levels, released, wait_for_highest_level};
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync};

#[tokio::test(flavor = "multi_thread")]
async fn add_is_refused_by_old_and_new_leaders_until_the_last_node_is_upgraded() {
    let mut cluster = Cluster::prepare(ClusterOptions::default().stable());
    cluster.spec_mut(1).binary = Some(released("a11eba61"));
    cluster.start_all();
    cluster.wait_ready().await;
    eventually_sync("the level of the release", || {
        anyhow::ensure!(levels(&cluster, 2)?.0 == 15);
        Ok(())
    })
    .await;
    let client = cluster.client().await;
    let (mut clerk, admin) = (Clerk::new(client.clone()), client.admin());
    clerk.put(b"n", "1").await.unwrap();
    let region = cluster.region_of(&client, b"n").await.region.id;
    for leader in [1, 2] {
        eventually("a transfer", || admin.transfer_leader(region, leader)).await;
        let error = clerk.add(b"n", 1, 0).await.unwrap_err();
        let message = "a counter needs cluster level 16: upgrade all nodes".to_owned();
        assert_eq!(error, Error::Refused { message });
        assert_eq!(TxnError::from(error).refusal(), Some(Refusal::OldCluster));
    }

    cluster.stop(1, Signal::SIGTERM).await;
    cluster.spec_mut(1).binary = None;
    cluster.start_node(1);
    wait_for_highest_level(&cluster).await;
    assert_eq!(clerk.add(b"n", 1, 0).await, Ok(2));
}
