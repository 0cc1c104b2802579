//! Nodes whose level 0 is full, because their compactions are slow or fail.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::flipped_bit::{VICTIM, key, restart_corrupted, run, value, written};
use strata_tests::{Cluster, ReadShim, eventually, eventually_sync, strata_binary};

fn set(cluster: &mut Cluster, name: &str, value: &str) {
    let environment = &mut cluster.spec_mut(VICTIM).environment;
    environment.push((name.into(), value.into()));
}

/// Starts three nodes. After its next restart, the victim has tiny memtables and no reclaim rounds.
async fn start() -> Cluster {
    let mut cluster = written(3, "kv").await;
    set(&mut cluster, "STRATA_STORAGE_WRITE_BUFFER_SIZE", "64KiB");
    set(&mut cluster, "STRATA_STORE_EXPIRY_INTERVAL", "1h");
    cluster
}

/// Returns the number of the victim's tables that hold values.
fn tables(cluster: &Cluster) -> usize {
    let files = std::fs::read_dir(cluster.spec(VICTIM).dir.join("kv")).unwrap();
    (files.flatten())
        .filter(|file| file.path().extension().is_some_and(|end| end == "sst"))
        .filter(|file| file.metadata().is_ok_and(|file| file.len() > 64 << 10))
        .count()
}

/// Overwrites a memtable's worth of keys until the victim has `count` tables.
async fn fill_level0(cluster: &Cluster, count: usize) {
    let client = cluster.client().await;
    let pairs = Vec::from_iter((0..40).map(|number| (key(number), value(number))));
    eventually("level 0 to fill", || async {
        client.batch_put(pairs.clone(), 0).await?;
        let found = tables(cluster);
        anyhow::ensure!(found >= count, "only {found} tables");
        Ok(())
    })
    .await;
}

async fn succeed(cluster: &Cluster, command: &str) {
    eventually_sync(command, || {
        let done = run(cluster, &Vec::from_iter(command.split(' ')));
        (done.code == 0).then_some(()).ok_or(done)
    })
    .await;
}

async fn wait_for_lines(cluster: &Cluster, text: &str, count: usize) {
    eventually_sync(text, || {
        let found = cluster.output(VICTIM).matches(text).count();
        (found >= count).then_some(()).ok_or(found)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_peer_during_a_long_compaction_stops_no_other_region() {
    let (mut cluster, shim) = (start().await, ReadShim::build());
    let client = cluster.client().await;
    let served = cluster.region_of(&client, &key(0)).await.region.id;
    let removed = cluster.region_of(&client, b"z").await.region.id;
    assert_ne!(served, removed);
    let spare = cluster.join().await;
    let status = cluster.page(spare, "/status").unwrap().body;
    let spare = &serde_json::from_str::<serde_json::Value>(&status).unwrap()["store_id"];
    succeed(&cluster, &format!("region add-peer {removed} --to {spare}")).await;
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    (cluster.spec_mut(VICTIM).environment).extend(shim.compaction_environment());
    shim.stall();
    cluster.start_node(VICTIM);
    succeed(&cluster, &format!("region transfer-leader {served} --to 1")).await;
    fill_level0(&cluster, 32).await;

    // The scheduler delays removals from a store that is behind, unless that store is down.
    cluster.kill(VICTIM);
    succeed(&cluster, &format!("region remove-peer {removed} --from 1")).await;
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    eventually_sync("the removal to reach the victim", || {
        let count = cluster.metric(VICTIM, "strata_store_peers_destroyed");
        (count > 0.0).then_some(()).ok_or(count)
    })
    .await;
    succeed(&cluster, &format!("region transfer-leader {served} --to 1")).await;
    succeed(&cluster, "kv put key/new value").await;
    assert!(
        cluster.region_state(VICTIM, removed).is_ok(),
        "the removal did not wait for a flush"
    );

    // Neither the control plane's records nor the shutdown wait for the compaction.
    succeed(&cluster, "keyspace create new").await;
    kill(
        Pid::from_raw(cluster.node(VICTIM).pid() as i32),
        Signal::SIGTERM,
    )
    .unwrap();
    wait_for_lines(&cluster, "the store has stopped", 2).await;
    shim.release();
    assert!(cluster.ended(VICTIM).await.success());
    cluster.start_node(VICTIM);
    cluster.wait_ready().await;
    eventually_sync("the removal to finish", || {
        cluster.region_state(VICTIM, removed).map_or(Ok(()), Err)
    })
    .await;
}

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
