//! Tests which raw calls the client sends on a `BatchCommands` stream.

use super::*;
use futures::FutureExt;
use futures::future::join_all;
use strata_client::Error;

/// Number of concurrent calls. It is high enough to make a client use its stream.
const CALLS: usize = 100;

fn key(number: usize) -> Vec<u8> {
    format!("a{number}").into_bytes()
}

/// Returns the number of calls that have arrived on a stream, and resets the count.
fn take_batched(server: &Scripted) -> usize {
    std::mem::take(&mut server.state.lock().unwrap().batched)
}

/// Reads all keys concurrently.
async fn get_all(client: &RawClient) -> Vec<Option<Bytes>> {
    let gets = (0..CALLS).map(|number| async move { client.get(&key(number)).await.unwrap() });
    join_all(gets).await
}

/// Concurrently writes each key with itself as the value.
async fn put_all(client: &RawClient) -> Vec<Result<(), Error>> {
    let puts = (0..CALLS).map(|number| async move { client.put(&key(number), key(number)).await });
    join_all(puts).await
}

/// Returns a client whose stream is open.
async fn busy_client(server: &Scripted, repeat_unknown_writes: bool) -> RawClient {
    let set = |options: &mut Options| options.repeat_unknown_writes = repeat_unknown_writes;
    let client = server.client(set).await;
    for _ in 0..100 {
        get_all(&client).await;
        if take_batched(server) > 0 {
            return client;
        }
    }
    panic!("the client never used a stream");
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_client_uses_its_stream() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    server.plant((0..CALLS).map(|_| not_leader(Some(21))));
    assert!(put_all(&client).await.iter().all(Result::is_ok));
    assert!(take_batched(&server) > 0);
    let expected = Vec::from_iter((0..CALLS).map(|number| Some(key(number).into())));
    assert_eq!(get_all(&client).await, expected);
    assert!(take_batched(&server) > 0);
    let keys = Vec::from_iter((0..CALLS).map(key));
    let deleted = join_all(keys.iter().map(|key| client.delete(key))).await;
    assert!(deleted.iter().all(Result::is_ok) && take_batched(&server) > 0);
    assert!(server.state.lock().unwrap().pairs.is_empty());
    for number in 0..CALLS {
        client.put(&key(number), "alone").await.unwrap();
    }
    assert_eq!(take_batched(&server), 0);
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_does_not_overwrite_the_next_one() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    // Start the puts, and drop them while they are queued for the stream.
    let puts = (0..CALLS).map(|_| Box::pin(client.put(b"a", "abandoned")));
    let mut puts = Vec::from_iter(puts);
    for put in &mut puts {
        assert!(put.now_or_never().is_none());
    }
    drop(puts);
    client.put(b"a", "next").await.unwrap();
    get_all(&client).await;
    assert_eq!(client.get(b"a").await.unwrap().unwrap(), "next");
}

/// Polls `calls` until the server has used all its faults.
async fn poll_until_received(server: &Scripted, calls: &mut (impl Future + Unpin)) {
    while !server.state.lock().unwrap().faults.is_empty() {
        assert!(futures::poll!(&mut *calls).is_pending());
        tokio::task::yield_now().await;
    }
}

/// Sends a put of the key `b` on the stream, and drops it once it has met `fault`.
async fn abandon_put(server: &Scripted, client: &RawClient, fault: Fault) {
    server.plant(vec![Fault::Hang; CALLS]);
    let mut gets = Box::pin(get_all(client));
    poll_until_received(server, &mut gets).await;
    take_batched(server);
    server.plant([fault]);
    poll_until_received(server, &mut Box::pin(client.put(b"b", "abandoned"))).await;
    assert_eq!(take_batched(server), 1);
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_does_not_repeat_the_writes_of_other_callers() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    server.plant(vec![Fault::RespondLate; CALLS]);
    let mut puts = Box::pin(put_all(&client));
    poll_until_received(&server, &mut puts).await;
    assert!(take_batched(&server) > 0);
    // Another client deletes the keys, so a repeated put would restore one.
    server.state.lock().unwrap().pairs.clear();
    abandon_put(&server, &client, Fault::RespondLate).await;
    let (results, next) = tokio::join!(puts, client.put(b"b", "next"));
    assert!(next.is_ok() && results.iter().all(Result::is_ok));
    assert_eq!(get_all(&client).await.into_iter().flatten().count(), 0);
    assert!(take_batched(&server) > 0);
}

#[tokio::test(start_paused = true)]
async fn abandoned_write_delays_only_writes_that_it_could_overwrite() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    let batch = |key: &'static str| client.batch_put(vec![(key.into(), "next".into())], 0);
    for next in [client.put(b"b", "next").boxed(), batch("b").boxed()] {
        client.delete(b"b").await.unwrap();
        abandon_put(&server, &client, Fault::ExecuteLate).await;
        client.put(b"c", "same region").await.unwrap();
        batch("z").await.unwrap();
        assert_eq!(client.get(b"b").await.unwrap(), None);
        next.await.unwrap();
        tokio::time::sleep(DELAY).await;
        assert_eq!(client.get(b"b").await.unwrap().unwrap(), "next");
    }
}

#[tokio::test(start_paused = true)]
async fn overdue_abandoned_write_is_cancelled_by_a_reset() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    abandon_put(&server, &client, Fault::Hang).await;
    client.put(b"b", "next").await.unwrap();
    get_all(&client).await;
    assert_eq!(take_batched(&server), 0);
}

#[tokio::test(start_paused = true)]
async fn write_that_must_not_be_retried_is_sent_on_a_stream_once() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, false).await;
    // A second attempt would succeed.
    server.plant(vec![Fault::Lose; CALLS]);
    for result in put_all(&client).await {
        assert!(matches!(result, Err(Error::Unknown { .. })), "{result:?}");
    }
    assert!(take_batched(&server) > 0);
    assert!(put_all(&client).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn write_whose_response_is_lost_on_a_stream_has_an_unknown_outcome() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, true).await;
    server.plant(vec![Fault::Lose; CALLS]);
    server.plant((0..100_000).map(|_| not_leader(None)));
    for result in put_all(&client).await {
        assert!(matches!(result, Err(Error::Unknown { .. })), "{result:?}");
    }
    assert!(take_batched(&server) > 0);
    assert_eq!(server.state.lock().unwrap().pairs.len(), CALLS);
}

#[tokio::test(start_paused = true)]
async fn write_that_a_stopping_node_has_not_read_is_sent_again() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let client = busy_client(&server, false).await;
    server.state.lock().unwrap().is_stopping = true;
    assert_eq!(put_all(&client).await, vec![Ok(()); CALLS]);
    assert_eq!(server.state.lock().unwrap().pairs.len(), CALLS);
}
