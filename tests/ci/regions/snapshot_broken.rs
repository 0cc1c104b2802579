//! A snapshot transfer resumes after its receiver is killed.

use strata_tests::Cluster;
use strata_tests::steps::snapshot::{MIB, held, received_names};
use strata_tests::steps::snapshot_transfer::{CUT_AT_MIB, assert_resumed, begin, slow};

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_resumes_after_the_receiver_is_killed() {
    let mut cluster = Cluster::start_with(slow()).await;
    let (transfer, stall) = begin(&mut cluster, 3).await;
    let names = received_names(&cluster, 3, transfer.region);
    cluster.kill(3);
    transfer.client.put(b"meanwhile", "1").await.unwrap();
    cluster.start_node(3);
    // The transfer continues with the same snapshot, and skips the part that the receiver had
    // synced.
    let (first, total) = held(&cluster, 3, transfer.region, CUT_AT_MIB / 2).await;
    assert_eq!(total, transfer.total, "a different snapshot is in flight");
    assert_eq!(received_names(&cluster, 3, transfer.region), names);
    println!("it went on with {} MiB", first / MIB);
    drop(stall);
    assert_resumed(&cluster, &transfer).await;
}
