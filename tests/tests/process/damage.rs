//! Flips one bit in an SST file. If there are other replicas, they take over. On a single node,
//! only the calls that need the damaged data fail.

use std::path::PathBuf;

use bytes::Bytes;
use nix::sys::signal::Signal;
use strata_client::{TxnClient, TxnError, TxnOptions};
use strata_tests::{Cluster, ClusterOptions, Finished, eventually, eventually_sync, strata};

use crate::snapshot::random_bytes;

const VICTIM: u64 = 1;
const KEYS: u64 = 300;

fn key(number: u64) -> Bytes {
    format!("key/{number:04}").into()
}

fn value(number: u64) -> Bytes {
    random_bytes(number, 2000)
}

fn run(cluster: &Cluster, args: &[&str]) -> Finished {
    let flags = ["--endpoints", &cluster.endpoints_flag(), "--timeout", "20"];
    strata(&[&flags, args].concat(), b"")
}

/// Starts a cluster and writes the keys. `api` is `kv` for raw keys, or `txn` for transactional
/// keys.
async fn written(nodes: u64, api: &str) -> Cluster {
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
async fn restart_corrupted(cluster: &mut Cluster) -> String {
    cluster.stop(VICTIM, Signal::SIGTERM).await;
    let files = std::fs::read_dir(cluster.spec(VICTIM).dir.join("kv")).unwrap();
    let tables = files.map(|file| file.unwrap().path());
    let tables = tables.filter(|path| path.extension().is_some_and(|end| end == "sst"));
    let size = |path: &PathBuf| path.metadata().unwrap().len();
    let table = tables.max_by_key(size).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    assert!(middle > 100_000, "the values are not in one table");
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    cluster.start_node(VICTIM);
    table.file_name().unwrap().to_str().unwrap().to_owned()
}

async fn wait_until_why_names(cluster: &Cluster, file: &str) {
    eventually_sync("`strata why` to name the file", || {
        let why = run(cluster, &["why"]);
        let is_named = why.stdout.contains(file) && why.stdout.contains("node 1 has a corrupt");
        is_named.then_some(()).ok_or(why)
    })
    .await;
}

/// Makes the corrupt replica the leader, so that the command `first` reads the flipped bit. Asserts
/// that this command and later ones succeed.
async fn assert_survives(api: &str, first: &[&str]) {
    let mut cluster = written(3, api).await;
    let client = cluster.client().await;
    let region = cluster.region_of(&client, &key(0)).await.region.id;
    let file = restart_corrupted(&mut cluster).await;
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
            false => Some(run(&cluster, &transfer))
                .filter(|done| done.code != 0)
                .map_or(Ok(()), Err),
        },
    )
    .await;
    run(&cluster, first).expect(0);
    wait_until_why_names(&cluster, &file).await;

    let scan = run(&cluster, &[api, "scan", "--keys-only"]).expect(0);
    assert_eq!(scan.stdout.matches("key/").count() as u64, KEYS);
    run(&cluster, &[api, "put", "other", "value"]).expect(0);
    run(&cluster, &["backup", "create", "/dev/null"]).expect(0);
    assert_eq!(cluster.node(VICTIM).ended(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_reads_survive_a_flipped_bit_on_their_leader() {
    assert_survives("kv", &["kv", "scan", "--hex"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_reads_survive_a_flipped_bit_on_their_leader() {
    assert_survives("txn", &["txn", "scan", "--hex"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_survives_a_flipped_bit_on_a_leader() {
    assert_survives("txn", &["backup", "create", "/dev/null"]).await;
}

/// Locks each key with a write command that also reads its value.
async fn lock_all_keys(cluster: &Cluster) -> Result<(), TxnError> {
    let client = TxnClient::new(cluster.client().await.scheduler().clone());
    let mut txn = client.begin_with(TxnOptions::pessimistic()).await?;
    let mut result = Ok(());
    for number in 0..KEYS {
        result = txn.get_for_update(&key(number)).await.map(drop);
        if result.is_err() {
            break;
        }
    }
    txn.rollback().await;
    result
}

async fn assert_single_node_serves(api: &str) {
    let mut cluster = written(1, api).await;
    let file = restart_corrupted(&mut cluster).await;
    cluster.wait_ready().await;
    eventually_sync("a scan to be refused with the file's name", || {
        let scan = run(&cluster, &[api, "scan", "--hex"]).expect(3);
        let is_refused = scan.stderr.contains("refused: ") && scan.stderr.contains(&file);
        is_refused.then_some(()).ok_or(scan.stderr)
    })
    .await;
    if api == "txn" {
        let error = lock_all_keys(&cluster).await.unwrap_err();
        let is_refused = matches!(&error, TxnError::Refused(text) if text.contains(&file));
        assert!(is_refused, "{error}");
    }
    // The damage is recorded durably, so the node reports it after a crash without reading the
    // corrupt data again.
    cluster.kill(VICTIM);
    cluster.start_node(VICTIM);
    wait_until_why_names(&cluster, &file).await;
    let first = run(&cluster, &[api, "scan", "--keys-only", "--limit", "1"]).expect(0);
    assert!(first.stdout.contains("key/0000"), "{first:?}");
    run(&cluster, &[api, "put", "other", "value"]).expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_with_a_flipped_bit_fails_only_the_affected_raw_calls() {
    assert_single_node_serves("kv").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_with_a_flipped_bit_fails_only_the_affected_transactions() {
    assert_single_node_serves("txn").await;
}
