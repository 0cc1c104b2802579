//! Opens data directories and restores archives that earlier versions wrote. They are stored in
//! `tests/fixtures`.

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use strata_client::txn::ApiVersion;
use strata_client::{RawClient, Scan, TxnClient};
use strata_tests::steps::backup::attempt;
use strata_tests::{Cluster, ClusterOptions, NodeClocks, eventually, strata};

fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
}

pub(super) fn shown(pairs: Vec<(Bytes, Bytes)>) -> Vec<String> {
    let show =
        |(key, value): (Bytes, Bytes)| format!("{}={}", key.escape_ascii(), value.escape_ascii());
    pairs.into_iter().map(show).collect()
}

/// Asserts that the cluster has the raw keys that `scripts/make-fixture.sh` writes, followed by
/// `added`.
async fn assert_raw_data(client: &RawClient, added: &[String]) {
    let mut expected = vec!["expiring=value".to_owned()];
    for prefix in ["flushed", "logged"] {
        expected.extend((20..50).map(|n| format!("{prefix}/{n}=value {n}")));
    }
    expected.extend_from_slice(added);
    assert_eq!(shown(client.scan(Scan::default()).await.unwrap()), expected);
    assert!(client.ttl(b"expiring").await.unwrap() > Some(0));
}

/// Asserts that the cluster has the transactional keys that `scripts/make-fixture.sh` writes. Also
/// checks that a commit works, by overwriting one key with its current value.
async fn assert_transactional_data(client: &RawClient) {
    for (api, name) in [(ApiVersion::V1, "v1"), (ApiVersion::V2, "v2")] {
        let client = TxnClient::new(client.scheduler().clone()).with_api_version(api);
        let expected = ["flushed", "logged"].map(|prefix| {
            [
                format!("{prefix}/long={}", "0".repeat(1000)),
                format!("{prefix}/short={name}"),
            ]
        });
        let found = eventually("a scan", async || {
            client.begin().await?.scan(Scan::default()).await
        });
        assert_eq!(shown(found.await), expected.concat());
        eventually("a commit", || {
            client.run(async |txn| txn.put(b"logged/short", name).await)
        })
        .await;
    }
}

pub(super) fn run(cluster: &Cluster, command: &str) -> String {
    let command = format!(
        "--endpoints {} --timeout 60 {command}",
        cluster.endpoints_flag()
    );
    strata(&Vec::from_iter(command.split(' ')), b"")
        .expect(0)
        .stdout
}

/// Asserts that the cluster has the keyspaces and users that `scripts/make-fixture.sh` creates.
fn assert_keyspaces_and_users(cluster: &Cluster) {
    let users = run(cluster, "user list");
    for name in ["flushed", "logged"] {
        for get in ["kv get raw", "txn get transactional"] {
            assert_eq!(
                run(cluster, &format!("{get} --keyspace {name}")).trim(),
                name
            );
        }
        for grant in [format!("keyspace {name}"), format!("prefix \"{name}/\"")] {
            let is_listed = |line: &str| line.starts_with(name) && line.contains(&grant);
            assert!(users.lines().any(is_listed), "{users}");
        }
    }
}

/// Asserts that the keyspaces have the large values that fixtures contain from version 0.5.0 on.
fn assert_large_values(cluster: &Cluster) {
    for name in ["flushed", "logged"] {
        for command in ["kv", "txn"] {
            let value = run(cluster, &format!("{command} get large --keyspace {name}"));
            assert_eq!(value.trim(), format!("{:08192}", 1));
        }
    }
}

/// Returns the names of the files.
pub(super) fn unpack(archive: &str, directory: &Path) -> String {
    let tar = Command::new("tar")
        .args(["-xvzf", archive, "-C"])
        .arg(directory)
        .output()
        .unwrap();
    assert!(tar.status.success(), "{tar:?}");
    String::from_utf8(tar.stdout).unwrap()
}

fn prepare_from(archive: &str) -> Cluster {
    let cluster = Cluster::prepare(one_node());
    let directory = &cluster.spec(1).dir;
    std::fs::create_dir(directory).unwrap();
    unpack(archive, directory);
    cluster
}

/// Returns the stopped cluster.
async fn assert_opens(archive: &str, has_transactions: bool) -> Cluster {
    let mut cluster = prepare_from(archive);
    let mut added = Vec::new();
    // The second start opens the data that the first start migrated.
    for start in 0..2 {
        cluster.start_node(1);
        cluster.wait_ready().await;
        let client = cluster.client().await;
        assert_raw_data(&client, &added).await;
        if has_transactions {
            assert_transactional_data(&client).await;
        }
        client
            .put(format!("new/{start}").as_bytes(), "value")
            .await
            .unwrap();
        added.push(format!("new/{start}=value"));
        cluster.kill(1);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_1_0() {
    assert_opens("fixtures/3ee33d5.tar.gz", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_2_0() {
    assert_opens("fixtures/a383571.tar.gz", false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_3_0() {
    assert_opens("fixtures/7b38889e.tar.gz", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_4_0() {
    let mut cluster = assert_opens("fixtures/9f56773b.tar.gz", true).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
    assert_keyspaces_and_users(&cluster);
    let client = cluster.client().await;
    let merged = cluster.region_of(&client, b"flushed").await.region;
    assert_eq!(merged, cluster.region_of(&client, b"n").await.region);
    assert!(
        merged.region_epoch.unwrap().version > 4,
        "two splits and merges: {merged:?}"
    );
}

/// Returns the running cluster.
async fn assert_opens_with_blobs_and_quotas(archive: &str) -> Cluster {
    let files = unpack(archive, tempfile::tempdir().unwrap().path());
    assert!(files.contains(".blob"), "{files}");
    let mut cluster = assert_opens(archive, true).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
    assert_keyspaces_and_users(&cluster);
    assert_large_values(&cluster);
    let quotas = run(&cluster, "quota list");
    for name in ["flushed", "logged"] {
        let is_listed = |line: &str| line.contains(name) && line.contains("1.0 GiB");
        assert!(quotas.lines().any(is_listed), "{quotas}");
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_5_0() {
    assert_opens_with_blobs_and_quotas("fixtures/2438fc5b.tar.gz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_6_0() {
    let cluster = assert_opens_with_blobs_and_quotas("fixtures/51f614c1.tar.gz").await;
    assert_eq!(run(&cluster, "cluster get leader-zone").trim(), "east");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_7_0() {
    let cluster = assert_opens_with_blobs_and_quotas("fixtures/a11eba61.tar.gz").await;
    assert_eq!(run(&cluster, "cluster get leader-zone").trim(), "east");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_opens_a_data_dir_of_version_0_8_0() {
    let cluster = assert_opens_with_blobs_and_quotas("fixtures/0c8ece24.tar.gz").await;
    assert_eq!(run(&cluster, "cluster get leader-zone").trim(), "east");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_of_version_0_6_0_is_held_until_it_expires() {
    assert_locks_last("fixtures/51f614c1.tar.gz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_of_version_0_7_0_is_held_until_it_expires() {
    assert_locks_last("fixtures/a11eba61.tar.gz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_of_version_0_8_0_is_held_until_it_expires() {
    assert_locks_last("fixtures/0c8ece24.tar.gz").await;
}

async fn assert_locks_last(archive: &str) {
    let mut cluster = prepare_from(archive);
    // The locks last an hour, so the node's clock returns to the time of the fixture.
    let directory = &cluster.spec(1).dir;
    let written = directory.metadata().unwrap().modified().unwrap();
    let age = written.elapsed().map_or_else(
        |future| -(future.duration().as_secs() as i64),
        |age| age.as_secs() as i64,
    );
    let mut clocks = NodeClocks::create(&directory.with_extension("clocks"));
    cluster.spec_mut(1).environment.extend(clocks.environment());
    for has_expired in [false, true] {
        clocks.set_wall_offset(if has_expired { 7_200 } else { 600 } - age);
        cluster.start_node(1);
        cluster.wait_ready().await;
        for name in ["flushed", "logged"] {
            let stored = run(&cluster, &format!("txn get job --keyspace {name}"));
            let stored: serde_json::Value = serde_json::from_str(&stored).unwrap();
            let token: u64 = stored["token"].as_str().unwrap().parse().unwrap();
            let lock = format!(
                "lock job --keyspace {name} --ttl 1h --wait 0 -- printenv STRATA_LOCK_TOKEN"
            );
            if has_expired {
                let next: u64 = run(&cluster, &lock).trim().parse().unwrap();
                assert!(next > token, "{next} after {token}");
            } else {
                let refusal = attempt(&cluster, &lock).expect(1).stderr;
                assert!(refusal.contains("held by \"fixture/"), "{refusal}");
            }
        }
        cluster.kill(1);
    }
}

async fn assert_restores(arguments: &str) -> Cluster {
    let cluster = Cluster::start_with(one_node().stable()).await;
    run(&cluster, &format!("backup restore {arguments}"));
    let client = cluster.client().await;
    assert_raw_data(&client, &[]).await;
    assert_transactional_data(&client).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_of_version_0_3_0() {
    assert_restores("fixtures/7b38889e.strata").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_of_version_0_4_0() {
    assert_keyspaces_and_users(&assert_restores("fixtures/9f56773b.strata --users").await);
}

async fn assert_restores_archive_and_repository(commit: &str) {
    let repository = tempfile::tempdir().unwrap();
    unpack(
        &format!("fixtures/{commit}-repository.tar.gz"),
        repository.path(),
    );
    for source in [
        &format!("fixtures/{commit}.strata"),
        repository.path().to_str().unwrap(),
    ] {
        let cluster = assert_restores(&format!("{source} --users")).await;
        assert_keyspaces_and_users(&cluster);
        assert_large_values(&cluster);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_and_a_repository_of_version_0_5_0() {
    assert_restores_archive_and_repository("2438fc5b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_and_a_repository_of_version_0_6_0() {
    assert_restores_archive_and_repository("51f614c1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_and_a_repository_of_version_0_7_0() {
    assert_restores_archive_and_repository("a11eba61").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_reads_an_archive_and_a_repository_of_version_0_8_0() {
    assert_restores_archive_and_repository("0c8ece24").await;
}
