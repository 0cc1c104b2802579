//! A node that is started on an older copy of its data directory loses no acknowledged write.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::steps::revert::{
    copy, path, run, start, swap_and_start, take_copy, wait_reported, wait_status, write,
};
use strata_tests::{Acknowledged, strata};

#[tokio::test(flavor = "multi_thread")]
async fn reverted_node_is_reported_and_its_newest_directory_is_still_admitted() {
    let mut cluster = start().await;
    run(&cluster, &["--timeout=60", "operator", "pause"]).expect(0);
    take_copy(&mut cluster, 2).await;
    let acknowledged = write(&cluster).await;
    cluster.kill(2);
    swap_and_start(&mut cluster, 2);
    wait_reported(&cluster, 2, "scheduling is paused").await;
    cluster.kill(2);
    // A conversion of the Raft engine must preserve the runs.
    let newest = path(&cluster, 2, "older");
    let convert = ["debug", "convert", "--raft-engine", "rocksdb", "--data-dir"];
    let converted = strata(&[&convert[..], &[newest.to_str().unwrap()]].concat(), b"");
    assert_eq!(converted.stdout, "the raft engine is now rocksdb\n");
    swap_and_start(&mut cluster, 2);
    cluster.kill(1);
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_from_different_moments_keep_their_data_for_salvage() {
    let mut cluster = start().await;
    take_copy(&mut cluster, 1).await;
    take_copy(&mut cluster, 2).await;
    cluster.kill(1);
    let acknowledged = write(&cluster).await;
    cluster.kill(2);
    cluster.stop(3, Signal::SIGTERM).await;
    cluster.start_node(3);
    swap_and_start(&mut cluster, 1);
    swap_and_start(&mut cluster, 2);
    for id in [1, 2] {
        wait_reported(&cluster, id, "strata backup salvage").await;
    }
    cluster.kill_all();
    let text = |id, suffix| path(&cluster, id, suffix).display().to_string();
    let (archive, [one, two, three]) = (text(1, "strata"), [1, 2, 3].map(|id| text(id, "")));
    strata(
        &[
            "backup",
            "salvage",
            &archive,
            "--data-dir",
            &one,
            &two,
            &three,
        ],
        b"",
    )
    .expect(0);
    let new = start().await;
    let restore = [
        "--timeout=60",
        "backup",
        "restore",
        &archive,
        "--allow-salvaged",
    ];
    run(&new, &restore).expect(0);
    acknowledged.assert_present(&new.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_on_a_snapshot_of_its_running_self_is_rebuilt() {
    let mut cluster = start().await;
    // Freeze the node, so that the copy is of one moment, like a disk snapshot.
    let pid = Pid::from_raw(cluster.node(3).pid() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    copy(&cluster, 3);
    kill(pid, Signal::SIGCONT).unwrap();
    // The others learn a node's progress within a few seconds.
    let mut acknowledged = Acknowledged::default();
    for _ in 0..4 {
        acknowledged = write(&cluster).await;
        cluster.assert_replicas_equal().await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    cluster.kill(3);
    swap_and_start(&mut cluster, 3);
    wait_status(&cluster, 3, |page| page["store_id"] == 101).await;
    acknowledged.assert_present(&cluster.client().await).await;
}
