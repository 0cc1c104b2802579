//! Tests unsafe requests that `tikv-client` sends. If the store executed these requests without
//! checks, a transaction would be partially committed or wrongly aborted.

use super::txn_steps::{LEFTOVERS_MAX, Steps};
use super::{Client, Mode, OPTIMISTIC, assert_fails, key, mutations, spread, txn_cluster};
use tikv_client::{Key, TimestampExt};

/// A primary and a secondary key, in different regions.
const KEYS: [&str; 2] = ["key-0100", "key-1100"];

fn keys() -> [Key; 2] {
    KEYS.map(|key| key.to_owned().into())
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_after_a_lost_commit_response_undoes_nothing() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    client.write(OPTIMISTIC, &keys(), Some(b"old")).await;
    client.assert_now(&keys(), Some(b"old")).await;
    let mut txn = client.begin(OPTIMISTIC).await;
    txn.batch_mutate(mutations(&keys(), Some(b"new")))
        .await
        .unwrap();
    // Simulate a commit in which the primary key is committed, but the client never gets the
    // response.
    let steps = Steps::resume(&cluster, txn.start_timestamp().version()).await;
    steps.commit_primary(&KEYS).await;

    let rolled_back = txn.rollback().await;
    assert!(!steps.locks(KEYS[1]).await);
    client.assert_now(&keys(), Some(b"new")).await;
    assert_fails(rolled_back, "committed");
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_transaction_survives_cleanup_of_its_leftover_lock() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    let steps = Steps::begin(&cluster).await;
    steps.commit_primary(&KEYS).await;
    // When `tikv-client` encounters an expired pessimistic lock, it assumes that the transaction
    // holding the lock was rolled back. The client then asks the store to roll back all locks of
    // that transaction in the region. Here, these include the lock on the secondary key.
    for number in 0..LEFTOVERS_MAX {
        let leftover = format!("{}-{number}", KEYS[1]);
        steps.leave_pessimistic_lock(&leftover).await;
        client
            .write(OPTIMISTIC, &[leftover.into()], Some(b"v"))
            .await;
        if !steps.locks(KEYS[1]).await {
            return client.assert_now(&keys(), Some(b"new")).await;
        }
    }
    panic!("the client never resolved the region");
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_does_not_abort_a_live_transaction() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    let gc = async || client.0.gc(client.now().await).await;
    let keys = [vec![key(0)], spread(1)].concat();
    for mode in Mode::all().filter(|mode| mode.pessimistic) {
        let mut txn = client.begin(mode).await;
        txn.batch_mutate(mutations(&keys, Some(b"live")))
            .await
            .unwrap();
        let collected = gc().await;
        assert_eq!(client.locks().await, keys.len(), "{collected:?}");
        txn.commit().await.unwrap();
        client.assert_now(&keys, Some(b"live")).await;
    }

    let steps = Steps::begin(&cluster).await;
    steps.prewrite(&KEYS).await;
    assert!(gc().await.is_err());
    assert_eq!(client.locks().await, KEYS.len());
    steps.commit_primary(&KEYS).await;
    assert!(gc().await.unwrap());
    client.assert_now(&self::keys(), Some(b"new")).await;
}
