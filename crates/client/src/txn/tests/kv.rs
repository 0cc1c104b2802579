//! Tests which errors of an application's closure are retried, and scans as streams.

use super::*;
use crate::Scan;
use crate::kv::{TryStreamExt, TxnKv};

#[derive(Debug, PartialEq)]
enum AppError {
    InsufficientFunds,
    Store(TxnError),
}

impl From<TxnError> for AppError {
    fn from(error: TxnError) -> Self {
        Self::Store(error)
    }
}

/// Runs a closure that writes a key and then succeeds if `has_funds`. Returns the result, the
/// number of runs, and the requests.
async fn pay(
    mut options: TxnOptions,
    has_funds: bool,
    replies: Vec<Reply>,
) -> (Result<(), AppError>, u64, Vec<String>) {
    options.attempts = 2;
    let (client, script) = scripted(replies);
    let runs = Arc::new(AtomicU64::new(0));
    let counter = runs.clone();
    // Spawning proves that the future is `Send`.
    let task = tokio::spawn(async move {
        let kv = TxnKv::from(client);
        kv.run_with(options, async move |txn| {
            counter.fetch_add(1, Ordering::Relaxed);
            txn.put("a", String::from("1")).await?;
            has_funds.then_some(()).ok_or(AppError::InsufficientFunds)
        })
        .await
    });
    (
        task.await.unwrap(),
        runs.load(Ordering::Relaxed),
        sent(&script),
    )
}

fn released() -> Reply {
    reply!(PessimisticRollback PessimisticRollbackResponse)
}

#[tokio::test(start_paused = true)]
async fn application_error_rolls_back_without_a_retry() {
    let replies = vec![reply!(PessimisticLock PessimisticLockResponse), released()];
    let (result, runs, requests) = pay(TxnOptions::pessimistic(), false, replies).await;
    assert_eq!((result, runs), (Err(AppError::InsufficientFunds), 1));
    assert_eq!(requests[1..], ["release a"]);
}

#[tokio::test(start_paused = true)]
async fn conflict_inside_an_application_error_is_retried_up_to_the_limit() {
    let errors = || vec![key_error!(deadlock: Some(Default::default()))];
    let deadlock = || reply!(PessimisticLock PessimisticLockResponse, errors: errors());
    let replies = vec![deadlock(), released(), deadlock(), released()];
    let (result, runs, requests) = pay(TxnOptions::pessimistic(), true, replies).await;
    assert!(
        matches!(result, Err(AppError::Store(TxnError::Deadlock { .. }))),
        "{result:?} after {requests:?}"
    );
    assert_eq!(runs, 2);
}

#[tokio::test(start_paused = true)]
async fn commit_is_retried_after_a_conflict_but_not_after_an_unknown_outcome() {
    let errors = vec![key_error!(conflict: Some(Default::default()))];
    let replies = vec![reply!(Prewrite PrewriteResponse, errors: errors)];
    let (_, runs, _) = pay(TxnOptions::optimistic(), true, replies).await;
    assert_eq!(runs, 2);
    let (result, runs, _) = pay(TxnOptions::optimistic(), true, vec![lost()]).await;
    assert!(matches!(result, Err(AppError::Store(TxnError::Unknown(_)))));
    assert_eq!(runs, 1);
}

#[tokio::test(start_paused = true)]
async fn stream_includes_buffered_writes_on_every_page() {
    let (client, script) = scripted(vec![reply!(Scan ScanResponse), reply!(Scan ScanResponse)]);
    let mut txn = TxnKv::from(client).begin().await.unwrap();
    for number in 0..100 {
        txn.put([b'a', number], [number]).await.unwrap();
    }
    txn.put("b", "outside").await.unwrap();
    txn.delete([b'a', 99]).await.unwrap();
    let values = txn.scan(Scan::prefix("a")).map_ok(|(_, value)| value[0]);
    assert_eq!(values.try_collect().await, Ok(Vec::from_iter(0..99)));
    assert_eq!(sent(&script).len(), 2);
}

/// These calls would be ambiguous if the keys or the closure's error were generic.
#[tokio::test(start_paused = true)]
async fn wrapped_client_still_infers_key_and_error_types() {
    let (client, _) = scripted(vec![reply!(Get GetResponse, not_found: true)]);
    let key = String::from("a");
    let run = client.run(async |txn| Ok(txn.get(key.as_ref()).await?.is_none()));
    assert!(run.await.unwrap());
}
