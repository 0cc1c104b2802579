//! Automatic splits by size and by load, and scans across their boundaries.

use std::time::Duration;
use strata_client::Scan;
use strata_tests::steps::regions::assert_no_hole;
use strata_tests::{Cluster, ClusterOptions, DEADLINE, eventually};
use tokio::task::JoinSet;

/// All keys in this test share their first eight bytes, so no memcomparable-encoded boundary can
/// separate them. The regions must therefore split at boundaries that are not encoded.
#[tokio::test(flavor = "multi_thread")]
async fn regions_split_automatically_as_they_grow() {
    let settings = [
        ("STRATA_STORE_REGION_SPLIT_SIZE", "256KiB"),
        // Flush early, because a region's size counts only data in SST files.
        ("STRATA_STORAGE_WRITE_BUFFER_SIZE", "64KiB"),
        ("STRATA_STORAGE_FLUSH_INTERVAL", "100ms"),
    ];
    let cluster = Cluster::start_with(ClusterOptions {
        environment: settings.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        ..ClusterOptions::default()
    });
    let cluster = cluster.await;
    let client = cluster.client().await;
    let before = assert_no_hole(&cluster).await;
    let (mut written, mut regions) = (0, before);
    let until = std::time::Instant::now() + DEADLINE;
    while regions < before + 4 {
        assert!(
            std::time::Instant::now() < until,
            "{written} keys, {regions} regions"
        );
        let pairs = (written..written + 100).map(|n| {
            let value: String = (0..200_u64)
                .map(|at| char::from(b'a' + ((n * 7919 + at * at) % 26) as u8))
                .collect();
            (format!("usertable:user{n:012}").into(), value.into())
        });
        client.batch_put(pairs.collect(), 0).await.unwrap();
        written += 100;
        regions = assert_no_hole(&cluster).await;
    }
    println!("{written} keys, {regions} regions");
    let scan = Scan {
        start: "usertable:".into(),
        end: "usertable;".into(),
        keys_only: true,
        ..Scan::default()
    };
    let found = client.scan(scan).await.unwrap();
    assert_eq!(found.len() as u64, written);
    cluster.assert_replicas_equal().await;
}

/// Reads these keys repeatedly until the returned set is dropped. A pause between reads leaves CPU
/// time for other tests.
fn keep_getting(client: &strata_client::RawClient, keys: Vec<bytes::Bytes>) -> JoinSet<()> {
    let getter = |key: bytes::Bytes| {
        let client = client.clone();
        async move {
            loop {
                // Ignoring errors is safe. If the reads kept failing, the region would never become
                // busy, and the test would fail.
                let _ = client.get(&key).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    };
    keys.into_iter().map(getter).collect()
}

/// A region that is busier than all others is split between its hot keys. If the load is on a
/// single key, no split can help, so the key is reported instead.
#[tokio::test(flavor = "multi_thread")]
async fn busy_region_is_split_and_a_hot_key_is_reported() {
    let options = ClusterOptions::default()
        .stable()
        .with("STRATA_STORE_REGION_SPLIT_LOAD", 1);
    let cluster = Cluster::start_with(options).await;
    let client = cluster.client().await;
    let before = assert_no_hole(&cluster).await;
    let keys: Vec<bytes::Bytes> = (0..1000).map(|n| format!("user{n:03}").into()).collect();
    let pairs = keys.iter().map(|key| (key.clone(), "value".into()));
    client.batch_put(pairs.collect(), 0).await.unwrap();
    let load = keep_getting(&client, keys.iter().step_by(10).cloned().collect());
    eventually("a split", async || {
        (assert_no_hole(&cluster).await > before)
            .then_some(())
            .ok_or(before)
    })
    .await;
    drop(load);
    let first = client.scheduler().region(&keys[0]).await.unwrap();
    let last = client.scheduler().region(&keys[999]).await.unwrap();
    assert_ne!(first.region.id, last.region.id);

    // No split can reduce the load on a single key.
    let _load = keep_getting(&client, vec![keys[500].clone(); 100]);
    let until = std::time::Instant::now() + DEADLINE * 2;
    let is_reported = || {
        let page = cluster.page(1, "/").unwrap().body;
        let kinds = cluster.findings(1).unwrap_or_default();
        let is_found = kinds.iter().any(|kind| kind == "hot-range");
        is_found && page.contains("is for the key user500") && page.contains("data:image/png")
    };
    while !is_reported() {
        assert!(
            std::time::Instant::now() < until,
            "the busy key is not named"
        );
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

/// A scanning client continues at the end key that the scheduler reported for the previous region.
/// The scan must neither skip nor repeat a key, even if that boundary is not memcomparable-encoded.
#[tokio::test(flavor = "multi_thread")]
async fn scans_return_each_key_once_across_unencoded_boundaries() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    let keys: Vec<String> = (0..9).map(|n| format!("usertable:user{n}")).collect();
    for key in &keys {
        client.put(key.as_bytes(), "v").await.unwrap();
    }
    let cuts = [&keys[3], &keys[6]].map(|key| bytes::Bytes::from(key.clone()));
    eventually("a split between plain keys", async || {
        let region = client.scheduler().region(&cuts[0]).await?.region;
        client.admin().split_region(region.id, &cuts).await
    })
    .await;
    // Use a new client for each scan, so that it starts with an empty region cache.
    let all = "a".to_owned().."z".to_owned();
    let config = tikv_client::Config::default().with_timeout(DEADLINE);
    let published = tikv_client::RawClient::new_with_config(cluster.endpoints(), config)
        .await
        .unwrap();
    let found = published.scan_keys(all, 100).await.unwrap();
    let found: Vec<Vec<u8>> = found.into_iter().map(Vec::from).collect();
    assert!(
        found
            .iter()
            .map(Vec::as_slice)
            .eq(keys.iter().map(String::as_bytes)),
        "{found:?}"
    );
    for reverse in [false, true] {
        let scan = Scan {
            start: "a".into(),
            end: "z".into(),
            reverse,
            ..Scan::default()
        };
        let mut found: Vec<_> = cluster.client().await.scan(scan).await.unwrap();
        if reverse {
            found.reverse();
        }
        let found = found.iter().map(|(key, _)| &key[..]);
        assert!(
            found.eq(keys.iter().map(String::as_bytes)),
            "reverse: {reverse}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compressible_region_splits_so_that_its_scan_fits_a_response() {
    const BLOCKS: u32 = 200;
    let options = (ClusterOptions::default().stable())
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "4MiB")
        .with("STRATA_STORE_MAX_ANSWER_SIZE", "4MiB");
    let cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    let published = tikv_client::RawClient::new(cluster.endpoints())
        .await
        .unwrap();
    let put = async |number: u32| {
        let key = format!("block/{number:04}");
        eventually("a put", || client.put(key.as_bytes(), vec![0; 32 << 10])).await;
    };
    for number in 0..BLOCKS {
        put(number).await;
    }
    eventually("a scan of all blocks", || async {
        // A leader that was elected meanwhile scans its region only after further writes.
        put(BLOCKS - 1).await;
        let range = "block/".to_owned().."block0".to_owned();
        let found = published.scan(range, BLOCKS).await?.len();
        anyhow::ensure!(found == BLOCKS as usize, "{found} blocks");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_splits_after_a_flush_without_further_writes() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = (options
        .stable()
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "12MiB"))
    .with("STRATA_STORAGE_FLUSH_INTERVAL", "10s")
    .with("STRATA_STORE_EXPIRY_INTERVAL", "1s");
    let cluster = Cluster::start_with(options).await;
    let (client, before) = (cluster.client().await, assert_no_hole(&cluster).await);
    for number in 0..28 {
        let (key, value) = (
            format!("{number:02}"),
            strata_tests::steps::snapshot::random_bytes(number, 512 << 10),
        );
        eventually("a put", || client.put(key.as_bytes(), value.clone())).await;
    }
    eventually("a split", async || {
        anyhow::ensure!(client.scheduler().all_regions().await?.len() > before);
        Ok(())
    })
    .await;
}
