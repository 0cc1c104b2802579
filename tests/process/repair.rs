//! A node with a corrupt or missing file rebuilds its data from the other replicas.

use nix::sys::signal::Signal;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use strata_tests::{
    Acknowledged, Cluster, ClusterOptions, DEADLINE, Finished, eventually, eventually_sync,
    is_soak, replicas_equal, strata,
};

/// The ID of the first store that replaces a damaged one.
const NEW_ID: u64 = 101;
const KEYS: u64 = 100;

/// Starts a cluster and writes values, which node `id` then holds in SST files and a blob file.
async fn cluster_with_data(nodes: u64, id: u64) -> (Cluster, Acknowledged) {
    let options = ClusterOptions {
        nodes,
        ..ClusterOptions::default()
    };
    // The cluster removes a store that cannot open its data only after the store has sent no
    // reports for `scheduler.store-down-time`. Shorten that time.
    let options = (options.with("STRATA_SCHEDULER_REPORT_INTERVAL", "1s"))
        .with("STRATA_SCHEDULER_STORE_DOWN_TIME", "5s");
    let mut cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    let (client, mut acknowledged) = (cluster.client().await, Acknowledged::default());
    for number in 0..KEYS {
        // Use values that do not compress, so that their file is the largest.
        let word = |n: u64| (2 * (number << 16 | n) + 3).wrapping_pow(99).to_le_bytes();
        let words = if number % 10 == 0 { 2048 } else { 500 };
        let value = bytes::Bytes::from_iter((0..words).flat_map(word));
        let key = bytes::Bytes::from(format!("key-{number}"));
        eventually("a put", || client.put(&key, value.clone())).await;
        acknowledged.note(key, value);
    }
    if nodes > 1 {
        cluster.assert_replicas_equal().await;
    }

    cluster.stop(id, Signal::SIGTERM).await;
    cluster.start_node(id);
    cluster.wait_ready().await;
    (cluster, acknowledged)
}

fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    let global = ["--endpoints", &cluster.endpoints_flag(), "--timeout", "60"];
    strata(&[&global, args].concat(), b"")
}

fn verify(cluster: &Cluster, id: u64) -> Finished {
    run(cluster, &["store", "verify", &id.to_string()])
}

/// Returns the largest file whose name contains `part`.
fn largest(dir: &Path, part: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().contains(part));
    let sized = named.filter_map(|entry| Some((entry.metadata().ok()?.len(), entry.path())));
    sized.max().map(|(_, path)| path)
}

/// Flips a bit in the middle of a file, not counting preallocated space.
fn flip(path: &Path) -> std::io::Result<()> {
    let bytes = fs::read(path)?;
    let at = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
    let file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all_at(&[bytes.get(at).unwrap_or(&0) ^ 1], at as u64)
}

async fn wait_for_line(cluster: &Cluster, id: u64, text: &str) {
    let has_line = || cluster.output(id).contains(text).then_some(()).ok_or("");
    eventually_sync(text, has_line).await;
}

/// Starts a node, and waits for a condition. If the other nodes respond too slowly, the node may
/// exit. This function then restarts it, as a process supervisor would.
async fn start_until(cluster: &mut Cluster, id: u64, condition: impl Fn(&Cluster) -> bool) {
    cluster.start_node(id);
    eventually_sync("the next step of the repair", || {
        let has_ended = cluster.node(id).ended().is_some();
        if condition(cluster) {
            return Ok(());
        }
        if has_ended {
            cluster.kill(id);
            cluster.start_node(id);
        }
        Err(id)
    })
    .await;
}

/// Waits until each of the three nodes has an intact replica of every region, with all values.
/// Returns the ID of the store on node `id`.
async fn assert_three_good_replicas(
    cluster: &Cluster,
    id: u64,
    acknowledged: &Acknowledged,
) -> u64 {
    let client = cluster.client().await;
    let store_id = eventually("three intact replicas", || async {
        let status: serde_json::Value = serde_json::from_str(&cluster.page(id, "/status")?.body)?;
        let store_id = status["store_id"].as_u64().expect("a store ID");
        let verified = verify(cluster, store_id);
        anyhow::ensure!(verified.code == 0, "{verified:?}");
        for info in client.scheduler().all_regions().await? {
            let peers = &info.region.peers;
            let is_here = peers.iter().any(|peer| peer.store_id == store_id);
            anyhow::ensure!(peers.len() == 3 && is_here, "{info:?}");
        }
        let copy = cluster.spec(id).dir.join(format!("damaged-{id}"));
        anyhow::ensure!(!copy.exists(), "the damaged copy is still there");
        Ok(store_id)
    })
    .await;
    let store = |node| {
        (
            if node == id { store_id } else { node },
            cluster.address(node),
        )
    };
    let stores = Vec::from_iter(cluster.ids().into_iter().map(store));
    assert_eq!(replicas_equal(&stores, DEADLINE).await, Ok(KEYS));
    acknowledged.assert_present(&client).await;
    store_id
}

#[tokio::test(flavor = "multi_thread")]
async fn node_detects_a_flipped_bit_and_rebuilds_its_data_without_needing_new_flags() {
    let (mut cluster, acknowledged) = cluster_with_data(3, 3).await;
    let intact = verify(&cluster, 3).expect(0);
    assert!(intact.stdout.contains("store 3 is intact"), "{intact:?}");
    verify(&cluster, 9).expect(3);
    run(&cluster, &["operator", "pause"]).expect(0);
    let kv = cluster.spec(3).dir.join("kv");
    // Retry, because a compaction may replace the corrupted file before it is verified.
    let (file, found) = eventually_sync("damage", || {
        let file = largest(&kv, ".sst").expect("an SST file");
        flip(&file)?;
        let found = run(&cluster, &["store", "verify", "3", "--format", "json"]);
        anyhow::ensure!(found.code == 1, "{found:?}");
        Ok((file, found.stdout))
    })
    .await;
    let found: serde_json::Value = serde_json::from_str(&found).unwrap();
    let damage = found["damage"].as_str().unwrap();
    assert!(damage.contains(file.to_str().unwrap()), "{damage}");
    wait_for_line(&cluster, 3, "scheduling is paused").await;
    assert!(file.exists());

    run(&cluster, &["operator", "resume"]).expect(0);
    let store_id = assert_three_good_replicas(&cluster, 3, &acknowledged).await;
    assert_eq!(store_id, NEW_ID);
    cluster.stop(3, Signal::SIGTERM).await;
    for name in ["REBUILD", "FORMAT"] {
        flip(&cluster.spec(3).dir.join(name)).unwrap();
    }
    cluster.start_node(3);
    // With node 1 down, every majority must include the new store.
    cluster.kill(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebuild_after_a_missing_file_needs_free_space_and_survives_crashes() {
    let (mut cluster, acknowledged) = cluster_with_data(3, 2).await;
    cluster.stop(2, Signal::SIGTERM).await;
    let dir = cluster.spec(2).dir.clone();
    let file = largest(&dir.join("kv"), ".sst").unwrap();
    fs::remove_file(&file).unwrap();

    let reserve = ("STRATA_STORE_RESERVE_SPACE".into(), "1024GiB".into());
    cluster.spec_mut(2).environment.push(reserve);
    let advice = "strata store drain 2";
    start_until(&mut cluster, 2, |cluster| {
        cluster.output(2).contains(advice)
    })
    .await;
    assert_eq!(cluster.ended(2).await.code(), Some(3));
    let output = cluster.output(2);
    let error = output.lines().rfind(|line| line.starts_with("error: "));
    let error = error.expect("an error");
    assert!(error.contains(&format!("{} is missing", file.display())));
    assert!(error.contains(advice), "{error}");
    assert!(dir.join("kv").exists() && !dir.join("REBUILD").exists());

    cluster.spec_mut(2).environment.pop();
    let copy = dir.join("damaged-2");
    let steps: [&dyn Fn() -> bool; 3] = [
        &|| dir.join("REBUILD").exists(),
        &|| copy.join("kv").exists() || !dir.join("kv/CURRENT").exists(),
        &|| dir.join("IDENT").exists(),
    ];
    for is_reached in steps {
        let is_done = |cluster: &Cluster| cluster.output(2).contains("the repair is complete");
        start_until(&mut cluster, 2, |cluster| is_reached() || is_done(cluster)).await;
        cluster.kill(2);
    }
    cluster.start_node(2);
    let store_id = assert_three_good_replicas(&cluster, 2, &acknowledged).await;
    assert_eq!(store_id, NEW_ID);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_reports_its_missing_file_and_keeps_its_data() {
    let (mut cluster, acknowledged) = cluster_with_data(1, 1).await;
    cluster.stop(1, Signal::SIGTERM).await;
    let file = largest(&cluster.spec(1).dir.join("kv"), ".sst").unwrap();
    let moved = cluster.spec(1).dir.join("moved");
    fs::rename(&file, &moved).unwrap();
    cluster.start_node(1);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    let output = cluster.output(1);
    let expected = format!("{} is missing; restore the file", file.display());
    assert!(output.contains(&expected), "{output}");
    fs::rename(&moved, &file).unwrap();
    cluster.start_node(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_lacks_a_blob_file_is_rebuilt() {
    let (mut cluster, acknowledged) = cluster_with_data(3, 3).await;
    cluster.stop(3, Signal::SIGTERM).await;
    let file = largest(&cluster.spec(3).dir.join("kv"), ".blob").expect("a blob file");
    fs::remove_file(&file).unwrap();
    cluster.start_node(3);
    wait_for_line(&cluster, 3, &format!("{} is missing", file.display())).await;
    assert_eq!(
        assert_three_good_replicas(&cluster, 3, &acknowledged).await,
        NEW_ID
    );
}

/// Only `make soak` runs all cases. Other test runs cover just the first case. In some files, a
/// flipped bit is harmless and needs no repair.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_regains_three_good_replicas_after_a_bit_flip_in_any_kind_of_file() {
    // Node 2 uses the Raft engine `log`.
    const FILES: [(u64, &str, &str); 14] = [
        (3, "raftdb", "MANIFEST-"),
        (3, "raftdb", ".log"),
        (3, "raftdb", ".sst"),
        (3, "raftdb", "synced"),
        (2, "raft", ".log"),
        (2, "raft", "synced"),
        (3, "kv", ".sst"),
        (3, "kv", ".blob"),
        (3, "kv", "MANIFEST-"),
        (3, "kv", "CURRENT"),
        (3, "kv", "OPTIONS-"),
        (3, "kv", "IDENTITY"),
        (3, "", "IDENT"),
        (3, "", "FORMAT"),
    ];
    let cases = FILES.iter().flat_map(|file| [(file, false), (file, true)]);
    let count = if is_soak() { usize::MAX } else { 1 };
    for (&(id, engine, part), is_running) in cases.take(count) {
        let (mut cluster, acknowledged) = cluster_with_data(3, id).await;
        // The restart in `cluster_with_data` emptied the write-ahead log. Write new records, so
        // that the log has something to corrupt.
        let client = cluster.client().await;
        for _ in 0..10 {
            eventually("a deletion", || client.delete(b"absent")).await;
        }
        cluster.assert_replicas_equal().await;
        if !is_running {
            cluster.kill(id);
        }
        let dir = match engine.starts_with("raft") {
            true => cluster.spec(id).raft_dir(),
            false => cluster.spec(id).dir.join(engine),
        };
        let exact = Some(dir.join(part)).filter(|file| file.exists());
        // Skip the case if `STRATA_STORAGE_RAFT_ENGINE` has selected an engine that has no file of
        // this kind.
        let Some(file) = exact.or_else(|| largest(&dir, part)) else {
            assert!(!dir.ends_with(engine), "{dir:?} has no file {part}");
            continue;
        };
        flip(&file).unwrap();
        if is_running {
            // A running node detects damage only in SST files, manifests and `CURRENT`. It detects
            // damage in other files when it restarts.
            assert_three_good_replicas(&cluster, id, &acknowledged).await;
            cluster.kill(id);
        }
        start_until(&mut cluster, id, |cluster| {
            cluster.page(id, "/status").is_ok()
        })
        .await;
        let store_id = assert_three_good_replicas(&cluster, id, &acknowledged).await;
        println!("{engine}/{part}, running: {is_running}: ends as store {store_id}");
    }
}
