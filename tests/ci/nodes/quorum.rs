//! A five-node cluster serves with two nodes down, stops serving with three down, and then
//! recovers.

use std::time::Duration;
use strata_client::{Error, Options};
use strata_tests::{Cluster, ClusterOptions, Load, LoadOptions};

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_accept_writes_with_two_down_but_not_with_three() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 5,
        replicas: Some(5),
        ..ClusterOptions::default()
    })
    .await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    load.wait_for(200).await;
    cluster.kill(1);
    cluster.kill(2);
    load.wait_for(500).await;
    cluster.kill(3);
    let options = Options {
        operation_timeout: Duration::from_secs(5),
        ..Options::default()
    };
    let client = cluster.client_with(options).await;
    // By the time this put fails, all of the load's in-flight puts have finished.
    let error = client.put(b"a-minority", "1").await.unwrap_err();
    assert!(
        error.is_retryable() || matches!(error, Error::Unknown { .. }),
        "{error:?}"
    );
    let recorded = load.stop().await;
    let mut puts = tokio::task::JoinSet::new();
    for region in regions() {
        let client = client.clone();
        puts.spawn(async move {
            let key = [region.as_ref(), b"minority"].concat();
            let response = client.put(&key, "1").await;
            assert!(
                response.is_err(),
                "a minority acknowledged a put to {key:02x?}"
            );
        });
    }
    puts.join_all().await;
    cluster.start_all();
    cluster.wait_ready().await;
    recorded.assert_all(&cluster).await;
}

/// Returns keys in several of the bootstrap regions. They are hard-coded, because the scheduler is
/// unavailable without a quorum.
fn regions() -> Vec<bytes::Bytes> {
    [
        &b"a"[..],
        b"r\0\0\0\0\0\0\0\xfb",
        b"t",
        b"\xff\xff\xff\xff\xff",
    ]
    .map(bytes::Bytes::from_static)
    .to_vec()
}
