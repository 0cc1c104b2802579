//! A node with a corrupt or missing file rebuilds its data from the other replicas.

use nix::sys::signal::Signal;
use std::fs;
use strata_tests::steps::repair::{
    NEW_ID, assert_three_good_replicas, cluster_with_data, flip, largest, wait_for_line,
};
use strata_tests::{Cluster, eventually, eventually_sync};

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

/// In some files, a flipped bit is harmless and needs no repair.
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
    for (&(id, engine, part), is_running) in cases {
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
