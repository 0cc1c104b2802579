//! Starts a slow snapshot transfer, which a test then interrupts.

use crate::steps::snapshot::{
    KEY, MIB, assert_written, held, leader, leave_behind, number, patient_client, reached,
    short_logs, start_stalled, write_mib,
};
use crate::{Cluster, ClusterOptions};
use nix::sys::signal::Signal;
use strata_client::RawClient;
use tempfile::NamedTempFile;

pub const WRITTEN_MIB: u64 = 48;

/// How many MiB of the snapshot have arrived when the test interrupts the transfer.
pub const CUT_AT_MIB: u64 = 24;

/// Maximum number of 1 MiB chunks that may be sent again after an interruption. The limit allows
/// for 16 chunks that the receiver had not synced, 8 chunks in flight, and a few chunks that were
/// received but not yet acknowledged.
pub const LOST_CHUNKS_MAX: u64 = 28;

pub fn slow() -> ClusterOptions {
    short_logs(&[("STRATA_SNAPSHOT_RATE_LIMIT", "8MiB")]).stable()
}

/// An in-progress snapshot transfer to a follower.
pub struct Transfer {
    pub client: RawClient,
    pub region: u64,
    pub sender: u64,
    pub receiver: u64,
    pub total: u64,
}

impl Transfer {
    /// Returns the number of full chunks in the snapshot. Each file's last chunk may be partial.
    pub fn chunks(&self) -> u64 {
        self.total / MIB
    }
}

/// Makes a follower fall behind the compacted log, and waits for its snapshot transfer to start.
/// The transfer stalls until the returned file is dropped.
pub async fn begin(cluster: &mut Cluster, receiver: u64) -> (Transfer, NamedTempFile) {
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
pub async fn assert_resumed(cluster: &Cluster, transfer: &Transfer) {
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
