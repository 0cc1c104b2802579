//! Regions that split under client load and node failures.

use std::time::Duration;
use strata_client::{RegionInfo, Scan};
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, Load, LoadOptions, Splits, eventually, strata,
};
use tokio::task::JoinSet;

/// Asserts that each region starts where the previous one ends, and that a lookup of its start key
/// finds it. Returns the number of regions.
async fn assert_no_hole(cluster: &Cluster) -> usize {
    let client = cluster.client().await;
    let regions = eventually("regions", || client.scheduler().all_regions()).await;
    let ends = regions.iter().map(|info| info.region.end_key.clone());
    let starts = regions
        .iter()
        .skip(1)
        .map(|info| info.region.start_key.clone());
    assert!(ends.eq(starts.chain([bytes::Bytes::new()])), "{regions:?}");
    for RegionInfo { region, .. } in &regions {
        // Look the region up by its start key, as a scanning client does when it moves on from the
        // previous region.
        let found = client.scheduler().region(&region.start_key).await.unwrap();
        assert_eq!(found.region.start_key, region.start_key);
    }
    regions.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn split_command_splits_a_region_and_rejects_invalid_keys() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    for key in ["apple", "fig", "pear"] {
        client.put(key.as_bytes(), key).await.unwrap();
    }
    let endpoints = cluster.endpoints_flag();
    let region = |args: &[&str]| {
        let args = [&["--endpoints", &endpoints, "region"], args].concat();
        strata(&args, b"")
    };
    let id = cluster
        .region_of(&client, b"fig")
        .await
        .region
        .id
        .to_string();
    // Retry, because splits are enabled only once all nodes have reported that they support them.
    let split = eventually("the region to be split", || async {
        let finished = region(&["split", &id, "--key", "fig", "--key", "kiwi"]);
        (finished.code == 0)
            .then_some(finished.stdout)
            .ok_or(finished.stderr)
    });
    let split = split.await;
    assert!(split.contains("fig") && split.contains("kiwi"), "{split}");
    for key in ["apple", "fig", "pear"] {
        let value = client.get(key.as_bytes()).await.unwrap();
        assert_eq!(value.as_deref(), Some(key.as_bytes()));
        client.put(key.as_bytes(), "new").await.unwrap();
    }
    let found = region(&["find", "fig", "--format", "json"])
        .expect(0)
        .stdout;
    assert!(found.contains(r#""end_key_hex":"6b697769""#), "{found}");
    assert_no_hole(&cluster).await;

    let refused = [
        (["split", &id, "--key", "kiwi"], "on its boundary"),
        (["split", &id, "--key", "apple"], "not inside the region"),
        (["split", "1", "--key", "kiwi"], "no keys to split"),
        (["split", "999", "--key", "kiwi"], "region list"),
    ];
    for (args, reason) in refused {
        let finished = region(&args);
        assert!(
            finished.code != 0 && finished.stderr.contains(reason),
            "{args:?}: {}",
            finished.stderr
        );
        assert_eq!(finished.stderr.lines().count(), 1, "{}", finished.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_under_load_and_kills_lose_no_writes() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let splits = Splits::start(cluster.endpoints(), Duration::from_millis(100), 7).await;
    load.wait_for(3_000).await;
    for victim in [1, 2] {
        cluster.kill(victim);
        load.wait_for(1_000).await;
        splits.wait_for(2).await;
        cluster.start_node(victim);
        cluster.wait_ready().await;
    }
    load.wait_for(1_000).await;
    cluster.kill_all();
    cluster.start_all();
    load.wait_for(1_000).await;
    let count = splits.stop().await;
    let recorded = load.stop().await;
    let regions = assert_no_hole(&cluster).await;
    println!("{count} splits, {regions} regions");
    assert!(count > 3, "only {count} splits");
    recorded.assert_all(&cluster).await;
}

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
            crate::snapshot::random_bytes(number, 512 << 10),
        );
        eventually("a put", || client.put(key.as_bytes(), value.clone())).await;
    }
    eventually("a split", async || {
        anyhow::ensure!(client.scheduler().all_regions().await?.len() > before);
        Ok(())
    })
    .await;
}
