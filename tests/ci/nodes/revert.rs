//! A node on an older copy of its data directory cannot outvote acknowledged writes.

use nix::sys::signal::Signal;
use strata_tests::steps::revert::{
    KEYS, start, swap_and_start, take_copy, wait_reported, wait_status, write,
};
use strata_tests::{DEADLINE, eventually_sync, replicas_equal};

#[tokio::test(flavor = "multi_thread")]
async fn reverted_node_does_not_outvote_acknowledged_writes_and_is_rebuilt() {
    let mut cluster = start().await;
    take_copy(&mut cluster, 2).await;
    cluster.stop(3, Signal::SIGTERM).await;
    let acknowledged = write(&cluster).await;
    cluster.kill(1);
    cluster.kill(2);
    swap_and_start(&mut cluster, 2);
    cluster.start_node(3);
    wait_reported(&cluster, 2, "start any stopped nodes").await;
    cluster.start_node(1);
    wait_status(&cluster, 2, |page| page["store_id"] == 101).await;
    let set_aside = cluster.spec(2).dir.join("damaged-2");
    eventually_sync("the repair", || {
        (!set_aside.exists()).then_some(()).ok_or("")
    })
    .await;
    let stores = [(1, 1), (101, 2), (3, 3)].map(|(store, node)| (store, cluster.address(node)));
    assert_eq!(replicas_equal(&stores, DEADLINE).await, Ok(KEYS));
    acknowledged.assert_present(&cluster.client().await).await;
}
