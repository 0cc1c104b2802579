//! Raw calls that are cancelled, or that a follower serves.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::try_join_all;
use strata_client::Options;
use strata_tests::{Cluster, ClusterOptions, DEADLINE, SyncShim, eventually};

use strata_tests::steps::direct;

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
    tokio::time::sleep(Duration::from_secs(3)).await;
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
    // Slow syncs keep the responses back until the put is cancelled.
    let shim = SyncShim::build();
    let mut options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    options
        .environment
        .extend(shim.slow_environment(Duration::from_millis(50)));
    let cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    let options = Options {
        attempt_timeout: DEADLINE,
        operation_timeout: DEADLINE,
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    let keys = Vec::from_iter((0..64).map(|number| format!("key/{number}")));
    let proposed = || cluster.metric(1, "strata_store_proposed_commands_total");
    let (before, sent) = (proposed(), Cell::new(0.0));
    // Once the stream is open, a put is sent when it is first polled.
    eventually("a cancelled put to be executed", || async {
        let puts = try_join_all(keys.iter().map(|key| client.put(key.as_bytes(), "v")));
        let earlier = proposed();
        let cancel = async {
            // Block, so that the other puts stay in flight although most are proposed.
            let until = Instant::now() + Duration::from_millis(200);
            while proposed() < earlier + 48.0 && Instant::now() < until {}
            drop(client.put(b"key/cancelled", "v").now_or_never());
        };
        sent.set(sent.get() + 65.0);
        futures::future::join(puts, cancel).await.0.unwrap();
        client
            .get(b"key/cancelled")
            .await
            .unwrap()
            .ok_or("not sent")
    })
    .await;
    // The margin is for the commands of region 1. A reset would repeat the 48 streamed puts.
    let extra = proposed() - before - sent.get();
    assert!(extra < 24.0, "{extra} more commands than puts");
}

#[tokio::test(flavor = "multi_thread")]
async fn successive_gets_of_a_large_value_never_wait_for_memory() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = options.with("STRATA_SERVER_MEMORY_LIMIT", "256MiB");
    let cluster = Cluster::start_with(options.stable()).await;
    let (client, value) = (cluster.client().await, vec![7; 3 << 20]);
    eventually("a put", || client.put(b"large", value.clone())).await;
    // Together, these responses are twice as large as the memory budget for responses. Each must
    // release its share, or a later get would have to wait.
    for _ in 0..22 {
        let found = eventually("a get", || client.get(b"large")).await;
        assert!(found.is_some_and(|found| found == value));
    }
    assert_eq!(cluster.metric(1, "strata_response_memory_waits_total"), 0.0);
}
