//! Tests unsafe requests that `tikv-client` sends. If the store executed these requests without
//! checks, a transaction would be partially committed or wrongly aborted.

use std::time::Duration;

use super::txn_steps::{LEFTOVERS_MAX, Steps};
use super::{Client, Mode, OPTIMISTIC, assert_fails, key, mutations, spread, txn_cluster};
use strata_proto::kvrpcpb::Action;
use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{Key, TimestampExt, TransactionClient};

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

/// Starts `gc`, checks that it waits and leaves `locks` locks, and then runs `commit`.
async fn commit_during_gc(client: &Client, locks: usize, commit: impl Future<Output = ()>) {
    let mut gc = std::pin::pin!(client.0.gc(client.now().await));
    let early = tokio::time::timeout(Duration::from_millis(500), &mut gc).await;
    assert!(early.is_err(), "GC did not wait: {early:?}");
    assert_eq!(client.locks().await, locks);
    commit.await;
    assert!(gc.await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_does_not_abort_a_live_transaction() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    let keys = [vec![key(0)], spread(1)].concat();
    for mode in Mode::all().filter(|mode| mode.pessimistic) {
        let mut txn = client.begin(mode).await;
        txn.batch_mutate(mutations(&keys, Some(b"live")))
            .await
            .unwrap();
        let commit = async { txn.commit().await.map(drop).unwrap() };
        commit_during_gc(&client, keys.len(), commit).await;
        client.assert_now(&keys, Some(b"live")).await;
    }

    let steps = Steps::begin(&cluster).await;
    steps.prewrite(&KEYS).await;
    commit_during_gc(&client, KEYS.len(), steps.commit_primary(&KEYS)).await;
    client.assert_now(&self::keys(), Some(b"new")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cleanup_locks_waits_for_a_transaction_that_was_just_abandoned() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    client.write(OPTIMISTIC, &keys(), Some(b"old")).await;
    client.assert_now(&keys(), Some(b"old")).await;
    // The TTL exceeds this client's default timeout of 2 s, so the client has to retry.
    let cleaner = TransactionClient::new(cluster.endpoints()).await.unwrap();
    let mut steps = Steps::begin(&cluster).await;
    steps.ttl_ms = 3000;
    steps.prewrite(&KEYS).await;

    let (now, options) = (client.now().await, ResolveLocksOptions::default());
    cleaner.cleanup_locks(.., &now, options).await.unwrap();
    assert_eq!(client.locks().await, 0);
    client.assert_now(&keys(), Some(b"old")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_fails_if_a_transaction_outlasts_its_wait() {
    let cluster = txn_cluster::for_calls().await;
    let [client, _] = Client::both(&cluster).await;
    client.write(OPTIMISTIC, &keys(), Some(b"old")).await;
    client.assert_now(&keys(), Some(b"old")).await;
    let mut steps = Steps::begin(&cluster).await;
    steps.ttl_ms = 600_000;
    steps.prewrite(&KEYS).await;

    assert_fails(
        client.0.gc(client.now().await).await,
        "may still be running",
    );
    steps.commit_primary(&KEYS).await;
    client.assert_now(&keys(), Some(b"new")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_sync_commit_reports_the_rollback_of_an_expired_async_commit() {
    let cluster = txn_cluster::for_calls().await;
    // The cluster may resolve the expired lock first.
    for _ in 0..LEFTOVERS_MAX {
        let steps = Steps::begin(&cluster).await;
        let action = steps.expire_async_commit(KEYS).await;
        assert!(!steps.locks(KEYS[0]).await);
        if action == Action::TtlExpireRollback {
            return;
        }
    }
    panic!("no rollback was reported");
}
