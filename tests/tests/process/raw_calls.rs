//! Raw calls that are cancelled, or that a follower serves.

use futures::FutureExt as _;
use futures::future::try_join_all;
use strata_client::Options;
use strata_tests::{Cluster, DEADLINE, eventually};

use crate::direct;

#[tokio::test(flavor = "multi_thread")]
async fn follower_of_an_idle_region_does_not_serve_an_expired_value() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    client.put(b"key/kept", "value").await.unwrap();
    client
        .put_with_ttl(b"key/expires", "value", 1)
        .await
        .unwrap();
    // Nothing may read the key meanwhile, because a leader would advance the region clock.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let mut place = direct::place(&cluster, &client, b"key/").await;
    let mut peers = place.info.region.peers.iter();
    let follower = *peers.find(|peer| peer.store_id != place.store_id).unwrap();
    (place.context.peer, place.context.replica_read) = (Some(follower), true);
    let store = direct::store(&cluster, follower.store_id).await;
    let get = async |key: &[u8]| {
        let request = direct::get(&place.context, key);
        store.clone().raw_get(request).await.unwrap().into_inner()
    };
    eventually("the follower to serve", || async {
        let response = get(b"key/kept").await;
        (response.value == "value")
            .then_some(())
            .ok_or(format!("{response:?}"))
    })
    .await;
    let expired = get(b"key/expires").await;
    assert!(expired.value.is_empty(), "{expired:?}");
    assert_eq!(client.get(b"key/expires").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_put_does_not_disturb_the_puts_of_other_callers() {
    let cluster = Cluster::start_stable().await;
    let options = Options {
        // A put that loses its response then fails, instead of running twice.
        repeat_unknown_writes: false,
        attempt_timeout: DEADLINE,
        operation_timeout: DEADLINE,
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    let keys = Vec::from_iter((0..64).map(|number| format!("key/{number}")));
    for round in 0..10 {
        let cancelled = format!("key/cancelled/{round}");
        // Once the stream is open, a put is sent when it is first polled.
        eventually("a cancelled put to be executed", || async {
            let puts = try_join_all(keys.iter().map(|key| client.put(key.as_bytes(), "v")));
            let cancel = async { drop(client.put(cancelled.as_bytes(), "v").now_or_never()) };
            futures::future::join(puts, cancel).await.0.unwrap();
            client
                .get(cancelled.as_bytes())
                .await
                .unwrap()
                .ok_or("not sent")
        })
        .await;
    }
}
