//! Snapshot transfers that are interrupted by a killed receiver, a broken connection or a killed
//! sender.

use crate::snapshot::{
    KEY, MIB, assert_written, held, leader, leave_behind, number, patient_client, reached,
    received_names, short_logs, start_stalled, write_mib,
};
use nix::sys::signal::Signal;
use strata_client::RawClient;
use strata_tests::{Cluster, ClusterOptions, Proxy, eventually_sync};
use tempfile::NamedTempFile;

const WRITTEN_MIB: u64 = 48;
/// How many MiB of the snapshot have arrived when the test interrupts the transfer.
const CUT_AT_MIB: u64 = 24;
/// Maximum number of 1 MiB chunks that may be sent again after an interruption. The limit allows
/// for 16 chunks that the receiver had not synced, 8 chunks in flight, and a few chunks that were
/// received but not yet acknowledged.
const LOST_CHUNKS_MAX: u64 = 28;

fn slow() -> ClusterOptions {
    short_logs(&[("STRATA_SNAPSHOT_RATE_LIMIT", "8MiB")]).stable()
}

/// An in-progress snapshot transfer to a follower.
struct Transfer {
    client: RawClient,
    region: u64,
    sender: u64,
    receiver: u64,
    total: u64,
}

impl Transfer {
    /// Returns the number of full chunks in the snapshot. Each file's last chunk may be partial.
    fn chunks(&self) -> u64 {
        self.total / MIB
    }
}

/// Makes a follower fall behind the compacted log, and waits for its snapshot transfer to start.
/// The transfer stalls until the returned file is dropped.
async fn begin(cluster: &mut Cluster, receiver: u64) -> (Transfer, NamedTempFile) {
    let client = patient_client(cluster).await;
    client.put(KEY, "0").await.unwrap();
    let (_, region) = leader(cluster, &client).await;
    cluster.stop(receiver, Signal::SIGTERM).await;
    write_mib(&client, WRITTEN_MIB).await;
    leave_behind(cluster, &client, receiver, KEY).await;
    let (sender, _) = leader(cluster, &client).await;
    let stall = start_stalled(cluster, receiver);
    let (_, total) = held(cluster, receiver, region, CUT_AT_MIB).await;
    let transfer = Transfer {
        client,
        region,
        sender,
        receiver,
        total,
    };
    (transfer, stall)
}

/// Waits until the snapshot transfer completes, and asserts that it resumed instead of starting
/// over: only unsynced chunks were sent again.
async fn assert_resumed(cluster: &Cluster, transfer: &Transfer) {
    let (sender, region) = (transfer.sender, transfer.region);
    reached(cluster, transfer.receiver, region, "snapshots_received", 1).await;
    reached(cluster, sender, region, "snapshots_sent", 1).await;
    let sent = number(cluster, sender, region, "snapshot_chunks_sent");
    let whole = transfer.chunks();
    println!("{sent} chunks were sent for a snapshot of {whole}");
    assert!(
        sent >= whole && sent <= whole + LOST_CHUNKS_MAX,
        "{sent} chunks were sent for a snapshot of {whole}"
    );
    cluster.assert_replicas_equal().await;
    assert_written(&transfer.client, WRITTEN_MIB).await;
}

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
