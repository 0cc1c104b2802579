//! Nodes whose level 0 is full, because their compactions are slow or fail.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use strata_tests::steps::flipped_bit::{VICTIM, key, restart_corrupted, value, written};
use strata_tests::steps::level0::{fill_level0, set, start, succeed, tables, wait_for_lines};
use strata_tests::{ReadShim, eventually, eventually_sync, strata_binary};

#[tokio::test(flavor = "multi_thread")]
async fn merges_during_a_long_compaction_wait_and_stop_no_other_region() {
    let (mut cluster, shim) = (start().await, ReadShim::build());
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    (cluster.spec_mut(VICTIM).environment).extend(shim.compaction_environment());
    shim.stall();
    cluster.start_node(VICTIM);
    let client = cluster.client().await;
    let region = async |key: &[u8]| cluster.region_of(&client, key).await.region.id;
    let lead = format!("region transfer-leader {} --to 1", region(&key(0)).await);
    succeed(&cluster, &lead).await;
    fill_level0(&cluster, 12).await;
    // Each merge flushes, so level 0 fills up and one of them has to wait.
    for _ in 0..48 {
        succeed(
            &cluster,
            &format!("region split {} --key zz", region(b"zz").await),
        )
        .await;
        let source = eventually("the scheduler to know the split", || async {
            let left = region(b"z").await;
            (left != region(b"zz").await)
                .then(|| left.to_string())
                .ok_or(left)
        })
        .await;
        let mut merge = Command::new(strata_binary())
            .args([
                "--endpoints",
                &cluster.endpoints_flag(),
                "--timeout=2m",
                "region",
                "merge",
                &source,
            ])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut progress = BufReader::new(merge.stderr.as_mut().unwrap()).lines();
        let mut last = String::new();
        let waits = progress.any(|line| {
            last = line.unwrap();
            last.contains("catch up with its compactions")
        });
        if waits {
            succeed(&cluster, &lead).await;
            succeed(&cluster, "kv put key/new value").await;
            shim.release();
        }
        assert!(merge.wait().unwrap().success(), "{last}");
        if waits {
            return;
        }
    }
    panic!("no merge had to wait");
}

#[tokio::test(flavor = "multi_thread")]
async fn management_commands_and_a_repair_finish_during_a_long_compaction() {
    let (mut cluster, shim) = (written(3, "kv").await, ReadShim::build());
    let spare = cluster.join().await;
    cluster.stop(spare, Signal::SIGTERM).await;
    (cluster.spec_mut(spare).environment).extend(shim.compaction_environment());
    shim.stall();
    cluster.start_node(spare);
    cluster.wait_ready().await;
    // Every node flushes after each of these commands. RocksDB stops writes at 48 tables.
    for number in 0..60 {
        succeed(&cluster, &format!("user add user{number}")).await;
    }
    let files = std::fs::read_dir(cluster.spec(spare).dir.join("kv")).unwrap();
    let is_table = |file: &std::fs::DirEntry| file.path().extension() == Some("sst".as_ref());
    let count = files.flatten().filter(is_table).count();
    assert!(count >= 28, "only {count} tables");

    let client = cluster.client().await;
    let region = cluster.region_of(&client, &key(0)).await.region.id;
    cluster.kill(3);
    succeed(&cluster, "store forget 3").await;
    succeed(&cluster, "operator resume").await;
    eventually("the repair", || async {
        let peers = cluster.region_of(&client, &key(0)).await.region.peers;
        let is_repaired = peers.len() == 3
            && peers
                .iter()
                .all(|peer| peer.store_id != 3 && peer.role == 0);
        is_repaired.then_some(()).ok_or(peers)
    })
    .await;
    assert!(cluster.region_state(spare, region).is_ok());
    shim.release();
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_node_with_a_full_level0_starts_with_join_and_merges_its_tables() {
    let mut cluster = start().await;
    restart_corrupted(&mut cluster).await;
    wait_for_lines(&cluster, "loaded regions", 2).await;
    fill_level0(&cluster, 36).await;
    wait_for_lines(&cluster, "scheduling is paused", 1).await;
    cluster.kill(VICTIM);
    let before = cluster
        .output(VICTIM)
        .matches("scheduling is paused")
        .count();

    cluster.spec_mut(VICTIM).args = vec!["--join".into(), cluster.endpoints_flag()];
    set(&mut cluster, "STRATA_STORE_EXPIRY_INTERVAL", "1s");
    cluster.start_node(VICTIM);
    wait_for_lines(&cluster, "scheduling is paused", before + 1).await;
    eventually_sync("level 0 to shrink", || {
        let count = tables(&cluster);
        (count < 12).then_some(()).ok_or(count)
    })
    .await;
    cluster.stop(VICTIM, Signal::SIGTERM).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_obeys_sigterm_while_its_disk_hangs_during_startup() {
    let (mut cluster, shim) = (written(1, "kv").await, ReadShim::build());
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    (cluster.spec_mut(VICTIM).environment).extend(shim.environment());
    shim.stall();
    cluster.start_node(VICTIM);
    shim.wait_for_reads("", 1).await;
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    wait_for_lines(&cluster, "opening the data directory", 1).await;
    shim.release();
    cluster.start_node(VICTIM);
    let client = cluster.client().await;
    let first = key(0);
    assert_eq!(
        eventually("a get", || client.get(&first)).await,
        Some(value(0))
    );
}
