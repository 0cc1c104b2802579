//! Data directories that released binaries wrote, from `tests/fixtures`.

use std::process::Command;

use strata_client::Scan;
use strata_tests::{Cluster, ClusterOptions};

/// Expects what `scripts/make-fixture.sh` writes.
async fn assert_opens(archive: &str) {
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    });
    let directory = &cluster.spec(1).folder;
    std::fs::create_dir(directory).unwrap();
    let tar = Command::new("tar")
        .args(["-xzf", archive, "-C"])
        .arg(directory)
        .status();
    assert!(tar.unwrap().success());
    let mut expected = vec!["expiring=value".to_owned()];
    for prefix in ["flushed", "logged"] {
        expected.extend((20..50).map(|n| format!("{prefix}/{n}=value {n}")));
    }
    // The second start opens what the first one has migrated.
    for start in 0..2 {
        cluster.start_node(1);
        cluster.wait_ready().await;
        let client = cluster.client().await;
        let pairs = client.scan(Scan::default()).await.unwrap().into_iter();
        let found =
            pairs.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert!(client.ttl(b"expiring").await.unwrap() > Some(0));
        client
            .put(format!("new/{start}").as_bytes(), "value")
            .await
            .unwrap();
        expected.push(format!("new/{start}=value"));
        cluster.kill(1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_release_0_1_0_opens_whole() {
    assert_opens("fixtures/3ee33d5.tar.gz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_release_0_2_0_opens_whole() {
    assert_opens("fixtures/a383571.tar.gz").await;
}
