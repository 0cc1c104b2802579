//! The steps of tests that flip one bit in an SST file. The functions panic if a step fails.

use std::path::PathBuf;

use bytes::Bytes;
use nix::sys::signal::Signal;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::TxnClient;

use crate::{Cluster, ClusterOptions, Finished, eventually, eventually_sync, strata};

/// The node whose file is corrupted.
pub const VICTIM: u64 = 1;
/// The number of keys that [`written`] writes.
pub const KEYS: u64 = 300;

/// Returns a key, which starts with `key/`.
pub fn key(number: u64) -> Bytes {
    format!("key/{number:04}").into()
}

/// Returns the value of a key. The values are incompressible, so the SST file that holds them is
/// the node's largest.
pub fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; 2000];
    ChaCha8Rng::seed_from_u64(number).fill_bytes(&mut bytes);
    bytes.into()
}

/// Runs a command against the cluster.
pub fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    let flags = ["--endpoints", &cluster.endpoints_flag(), "--timeout", "20"];
    strata(&[&flags, args].concat(), b"")
}

/// Starts a cluster and writes the keys. `api` is `kv` for raw keys, or `txn` for transactional
/// keys.
pub async fn written(nodes: u64, api: &str) -> Cluster {
    let options = ClusterOptions {
        nodes,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    // Pause scheduling to delay the repair, so that `strata why` keeps reporting the damage.
    run(&cluster, &["operator", "pause"]).expect(0);
    let raw = cluster.client().await;
    let pairs = Vec::from_iter((0..KEYS).map(|number| (key(number), value(number))));
    if api == "kv" {
        eventually("a batch", || raw.batch_put(pairs.clone(), 0)).await;
    } else {
        let client = TxnClient::new(raw.scheduler().clone());
        eventually("a commit", || {
            client.run(async |txn| {
                for (key, value) in &pairs {
                    txn.put(key, value.clone()).await?;
                }
                Ok(())
            })
        })
        .await;
        client.flush().await;
    }
    if nodes > 1 {
        cluster.assert_replicas_equal().await;
    }
    cluster
}

/// Restarts the victim with a flipped bit in its largest table, and returns that file's name.
pub async fn restart_corrupted(cluster: &mut Cluster) -> String {
    restart_node_corrupted(cluster, VICTIM).await
}

/// Like [`restart_corrupted`], for any node.
pub async fn restart_node_corrupted(cluster: &mut Cluster, id: u64) -> String {
    cluster.stop(id, Signal::SIGTERM).await;
    let files = std::fs::read_dir(cluster.spec(id).dir.join("kv")).unwrap();
    let tables = files.map(|file| file.unwrap().path());
    let tables = tables.filter(|path| path.extension().is_some_and(|end| end == "sst"));
    let size = |path: &PathBuf| path.metadata().unwrap().len();
    let table = tables.max_by_key(size).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    assert!(middle > 100_000, "the values are not in one table");
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    cluster.start_node(id);
    table.file_name().unwrap().to_str().unwrap().to_owned()
}

/// Like [`restart_corrupted`], but also makes the corrupt replica the leader, so that the next scan
/// reads the flipped bit.
pub async fn restart_corrupted_as_leader(cluster: &mut Cluster) -> String {
    let client = cluster.client().await;
    let region = cluster.region_of(&client, &key(0)).await.region.id;
    let file = restart_corrupted(cluster).await;
    let transfer = [
        "region",
        "transfer-leader",
        &region.to_string(),
        "--to",
        "1",
    ];
    eventually_sync(
        "the victim to lead, or to find the damage by itself",
        || match cluster.output(VICTIM).contains(&file) {
            true => Ok(()),
            false => Some(run(cluster, &transfer))
                .filter(|done| done.code != 0)
                .map_or(Ok(()), Err),
        },
    )
    .await;
    file
}

/// Waits until `strata why` names the victim and its corrupt file.
pub async fn wait_until_why_names(cluster: &Cluster, file: &str) {
    eventually_sync("`strata why` to name the file", || {
        let why = run(cluster, &["why"]);
        let is_named = why.stdout.contains(file) && why.stdout.contains("node 1 has a corrupt");
        is_named.then_some(()).ok_or(why)
    })
    .await;
}
