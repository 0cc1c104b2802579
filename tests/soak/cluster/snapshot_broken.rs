//! Snapshot transfers that are interrupted by a broken connection or a killed sender.

use strata_tests::steps::snapshot::{KEY, assert_written, leader, number, reached, received_names};
use strata_tests::steps::snapshot_transfer::{WRITTEN_MIB, assert_resumed, begin, slow};
use strata_tests::{Cluster, Proxy, eventually_sync};

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_resumes_after_a_broken_connection() {
    let mut cluster = Cluster::prepare(slow());
    // The other nodes reach node 3 only through the proxy.
    let real = cluster.address(3);
    let proxy = Proxy::start(real.clone()).await;
    for id in cluster.ids() {
        let spec = cluster.spec_mut(id);
        for word in &mut spec.args {
            *word = word.replace(&real, proxy.address());
        }
        if id == 3 {
            let advertised = ["--advertise-addr".into(), proxy.address().into()];
            spec.args.extend(advertised);
        }
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let (transfer, stall) = begin(&mut cluster, 3).await;
    proxy.cut();
    drop(stall);
    eventually_sync("the sender to see the end of its stream", || {
        let output = cluster.output(transfer.sender);
        let line = "snapshot stream interrupted, retrying";
        output.contains(line).then_some(()).ok_or("no line yet")
    })
    .await;
    assert_resumed(&cluster, &transfer).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_leader_sends_a_new_snapshot_after_the_sender_is_killed() {
    let mut cluster = Cluster::start_with(slow()).await;
    let client = cluster.client().await;
    client.put(KEY, "0").await.unwrap();
    let (first, _) = leader(&cluster, &client).await;
    let receiver = cluster.ids().into_iter().find(|id| *id != first).unwrap();
    let (transfer, stall) = begin(&mut cluster, receiver).await;
    let old = received_names(&cluster, receiver, transfer.region);
    assert_eq!(old.len(), 1, "{old:?}");
    cluster.kill(transfer.sender);
    drop(stall);
    let next = cluster.ids().into_iter();
    let next = next
        .filter(|id| ![receiver, transfer.sender].contains(id))
        .min()
        .unwrap();
    // The next leader sends another snapshot, which replaces the first.
    eventually_sync("the next leader's snapshot", || {
        let names = received_names(&cluster, receiver, transfer.region);
        let is_received = number(&cluster, receiver, transfer.region, "snapshots_received") > 0;
        (names.is_disjoint(&old) && (names.len() == 1 || is_received))
            .then_some(())
            .ok_or(names)
    })
    .await;
    reached(&cluster, receiver, transfer.region, "snapshots_received", 1).await;
    reached(&cluster, next, transfer.region, "snapshots_sent", 1).await;
    let sent = number(&cluster, next, transfer.region, "snapshot_chunks_sent");
    assert!(
        sent >= transfer.chunks(),
        "{sent} chunks of {}",
        transfer.chunks()
    );
    assert!(received_names(&cluster, receiver, transfer.region).is_disjoint(&old));
    cluster.start_node(transfer.sender);
    cluster.wait_ready().await;
    cluster.assert_replicas_equal().await;
    assert_written(&transfer.client, WRITTEN_MIB).await;
    eventually_sync(
        "partial snapshot files to be deleted",
        || match received_names(&cluster, receiver, transfer.region) {
            names if names.is_empty() => Ok(()),
            names => Err(names),
        },
    )
    .await;
}
