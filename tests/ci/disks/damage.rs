//! Flips one bit in an SST file. If there are other replicas, they take over. In a single-node
//! cluster, only the calls that need the damaged data fail.

use strata_client::{TxnClient, TxnError, TxnOptions};
use strata_tests::steps::flipped_bit::{
    KEYS, VICTIM, key, restart_corrupted, restart_corrupted_as_leader, run, wait_until_why_names,
    written,
};
use strata_tests::{Cluster, eventually_sync};

/// Makes the corrupt replica the leader, and runs the command `first`, which reads the flipped bit.
/// Asserts that both `first` and later commands succeed.
async fn assert_survives(api: &str, first: &[&str]) {
    let mut cluster = written(3, api).await;
    let file = restart_corrupted_as_leader(&mut cluster).await;
    run(&cluster, first).expect(0);
    wait_until_why_names(&cluster, &file).await;

    let scan = run(&cluster, &[api, "scan", "--keys-only"]).expect(0);
    assert_eq!(scan.stdout.matches("key/").count() as u64, KEYS);
    run(&cluster, &[api, "put", "other", "value"]).expect(0);
    run(&cluster, &["backup", "create", "/dev/null"]).expect(0);
    assert_eq!(cluster.node(VICTIM).ended(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_reads_succeed_despite_a_flipped_bit_on_the_leader() {
    assert_survives("kv", &["kv", "scan", "--hex"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_reads_succeed_despite_a_flipped_bit_on_the_leader() {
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
