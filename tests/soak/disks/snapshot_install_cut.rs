//! A node that loses power while it installs a snapshot.

use nix::sys::signal::Signal;
use std::os::unix::process::ExitStatusExt;
use strata_tests::steps::snapshot::{
    KEY, assert_written, last_index_on_disk, leader, leave_behind, number, patient_client,
    short_logs, write_mib,
};
use strata_tests::{Cluster, ClusterOptions, eventually_sync, truncate_to_synced};

/// How many MiB are written while the node is down.
const WRITTEN_MIB: u64 = 24;
const NODE: u64 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_install_survives_a_power_cut_at_every_sync() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        record_syncs: true,
        ..short_logs(&[("STRATA_SYNC_KILL_THREAD", "region-worker")])
    })
    .await;
    let client = patient_client(&cluster).await;
    client.put(KEY, "0").await.unwrap();
    let (_, region) = leader(&cluster, &client).await;
    cluster.kill(NODE);
    write_mib(&client, WRITTEN_MIB).await;
    leave_behind(&cluster, &client, NODE, KEY).await;

    // Cut the power before the installation's first sync, then before its second, and so on, until
    // the installation completes.
    let mut after_snapshot = u64::MAX;
    for cuts in 0.. {
        let kill_at = ("STRATA_SYNC_KILL_AT".into(), (cuts + 1).to_string());
        cluster.spec_mut(NODE).environment.push(kill_at);
        cluster.start_node(NODE);
        cluster.spec_mut(NODE).environment.pop();
        let ended = eventually_sync("a power cut, or an entry after the snapshot", || {
            let applied = number(&cluster, NODE, region, "applied_index");
            let ended = cluster.node(NODE).ended();
            (ended.is_some() || applied >= after_snapshot)
                .then_some(ended)
                .ok_or(applied)
        })
        .await;
        cluster.kill(NODE);
        truncate_to_synced(&cluster.spec(NODE).dir, &cluster.syncs(NODE)).unwrap();
        let Some(status) = ended else {
            assert!(cuts >= 4, "only {cuts} power cuts");
            break;
        };
        assert_eq!(status.signal(), Some(Signal::SIGKILL as i32));
        after_snapshot = last_index_on_disk(&cluster, NODE, region) + 1;
        client.put(KEY, "1").await.unwrap();
    }

    cluster.start_node(NODE);
    cluster.wait_ready().await;
    cluster.assert_replicas_equal().await;
    assert_written(&client, WRITTEN_MIB).await;
}
