//! Rolling upgrade from the latest release to this version and back, under raw, transactional
//! and bulk load.

use crate::{Cluster, ClusterOptions, Load, LoadOptions, eventually_sync, strata};
use nix::sys::signal::Signal;

use super::bank::Bank;
use super::bulk::Bulk;
use super::{levels, released, wait_for_highest_level, wait_for_lowered_record};

/// Backs up a cluster without keyspaces and users. The archive must have format 1, so that every
/// release with backups can restore it.
async fn assert_backup_works(cluster: &Cluster) {
    let endpoints = cluster.endpoints_flag();
    let summary = eventually_sync("a backup", || {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup.strata");
        let file = file.to_str().unwrap();
        let backup = strata(&["--endpoints", &endpoints, "backup", "create", file], b"");
        let verify = || strata(&["backup", "verify", file, "--format", "json"], b"");
        (backup.code == 0).then(verify).ok_or(backup.stderr)
    })
    .await;
    let summary: serde_json::Value = serde_json::from_str(&summary.expect(0).stdout).unwrap();
    assert_eq!(summary["format"], 1);
}

/// Upgrades a cluster of the release with this commit node by node, with some rollbacks.
pub async fn upgrade_and_roll_back(commit: &str) {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in cluster.ids() {
        cluster.spec_mut(id).binary = Some(released(commit));
    }
    cluster.start_all();
    cluster.wait_ready().await;
    wait_for_highest_level(&cluster).await;
    let (released_level, _) = eventually_sync("a level", || levels(&cluster, 1)).await;
    let client = cluster.client().await;
    let bank = Bank::open(&client).await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let bulk = Bulk::start(cluster.client().await);
    // Each step restarts a node with either this version (`None`) or the release. Nodes 1
    // and 2 use different Raft engines, and each is downgraded once. Node 1 is stopped gracefully,
    // so the older binary has to open SST files that this version wrote. Node 2 is killed, so the
    // older binary has to replay logs that this version wrote.
    let steps = [
        (1, None, Signal::SIGTERM),
        (2, None, Signal::SIGTERM),
        (1, Some(released(commit)), Signal::SIGTERM),
        (3, None, Signal::SIGKILL),
        (2, Some(released(commit)), Signal::SIGKILL),
        (1, None, Signal::SIGTERM),
        (2, None, Signal::SIGTERM),
    ];
    for (id, binary, signal) in steps {
        load.wait_for(200).await;
        bank.wait_for_commits().await;
        assert_backup_works(&cluster).await;
        for id in cluster.ids() {
            let (level, _) = eventually_sync("a level", || levels(&cluster, id)).await;
            assert_eq!(level, released_level, "node {id}");
        }
        bulk.burst();
        match signal {
            Signal::SIGKILL => cluster.kill(id),
            _ => cluster.stop(id, signal).await,
        }
        let is_rollback = binary.is_some();
        cluster.spec_mut(id).binary = binary;
        cluster.start_node(id);
        cluster.wait_ready().await;
        if is_rollback {
            wait_for_lowered_record(&client, id, released_level).await;
        }
    }

    // If upgrading the last node raises the cluster level, the release must refuse to start on the
    // upgraded data directories, and must not damage them. Otherwise, it must still serve them.
    wait_for_highest_level(&cluster).await;
    let (level, _) = eventually_sync("a level", || levels(&cluster, 1)).await;
    for id in [1, 2] {
        bank.wait_for_commits().await;
        bulk.burst();
        cluster.kill(id);
        cluster.spec_mut(id).binary = Some(released(commit));
        cluster.start_node(id);
        if level == released_level {
            cluster.wait_ready().await;
            load.wait_for(200).await;
            cluster.kill(id);
        } else {
            assert_eq!(cluster.ended(id).await.code(), Some(3));
            let output = cluster.output(id);
            let refusal = &format!("supports only up to {released_level};");
            assert!(output.contains(refusal), "{output}");
        }
        cluster.spec_mut(id).binary = None;
        cluster.start_node(id);
        cluster.wait_ready().await;
    }
    load.wait_for(200).await;
    bank.wait_for_commits().await;
    bulk.verify().await;
    bank.close().await;
    load.stop().await.assert_all(&cluster).await;
}
