//! Runs all raw calls of the published, unmodified `tikv-client` crate against `strata up`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strata_tests::Up;
use strata_tests::{Cluster, ClusterOptions, DEADLINE, Splits};
use tikv_client::{Config, Key, KvPair, RawClient};

fn text(strings: &[&str]) -> Vec<Vec<u8>> {
    strings
        .iter()
        .map(|word| word.as_bytes().to_vec())
        .collect()
}

fn keys(pairs: &[KvPair]) -> Vec<Vec<u8>> {
    pairs
        .iter()
        .map(|pair| Vec::from(pair.key().clone()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn tikv_client_raw_calls_work_against_strata_up() {
    let dir = tempfile::tempdir().unwrap();
    let up = Up::start_in(dir.path(), 8, &[]);
    // Run the calls twice: with API v1, and with API v2 in the keyspace `DEFAULT`. The two clients
    // must not see each other's keys.
    for config in [Config::default(), Config::default().with_default_keyspace()] {
        let client =
            RawClient::new_with_config(up.endpoints.clone(), config.with_timeout(DEADLINE)).await;
        every_call(client.unwrap()).await;
    }
    let value = example(up.endpoints.clone()).await.unwrap();
    assert_eq!(value, Some(b"hello".to_vec()));
    let nodes: Vec<_> = (1..).zip(up.endpoints.clone()).collect();
    let pairs = strata_tests::replicas_equal(&nodes, DEADLINE)
        .await
        .unwrap();
    assert!(pairs > 0, "nothing was compared");
    up.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn tikv_client_raw_calls_work_while_regions_split_and_merge() {
    // Let requests wait on the server for up to 10 s while a new region elects its leader.
    // Otherwise `tikv-client` would use up its retries during the election.
    let options = ClusterOptions::default().stable();
    let cluster = Cluster::start_with(options.with("STRATA_SERVER_PARK_TIME", "10s")).await;
    let splits = Splits::with_merges(cluster.endpoints(), Duration::from_millis(200), 1).await;
    let config = Config::default().with_default_keyspace();
    let client = RawClient::new_with_config(cluster.endpoints(), config.with_timeout(DEADLINE));
    let client = client.await.unwrap();
    let all_keys = Vec::from_iter((0..=255u8).map(|first| Key::from(vec![first])));
    let is_done = AtomicBool::new(false);
    let calls = async {
        for round in 0u64.. {
            // Read `is_done` before the round starts, so that the whole last round runs after the
            // merges. The last round therefore uses cached routes that are stale.
            let is_last = is_done.load(Ordering::Relaxed);
            let value = round.to_be_bytes().to_vec();
            let pairs = all_keys.iter().map(|key| (key.clone(), value.clone()));
            client.batch_put(pairs).await.unwrap();
            let found = client.batch_get(all_keys.clone()).await.unwrap();
            assert_eq!(found.len(), all_keys.len());
            assert!(found.iter().all(|pair| *pair.value() == value));
            let key = all_keys[round as usize % all_keys.len()].clone();
            client.delete(key.clone()).await.unwrap();
            assert_eq!(client.get(key).await.unwrap(), None);
            if is_last {
                break;
            }
        }
    };
    tokio::join!(calls, async {
        splits.wait_for(5).await;
        is_done.store(true, Ordering::Relaxed);
    });
}

/// Runs a minimal example against a test cluster.
async fn example(endpoints: Vec<String>) -> anyhow::Result<Option<Vec<u8>>> {
    let client = RawClient::new(endpoints).await?;
    client.put("greeting".to_owned(), "hello").await?;
    let value = client.get("greeting".to_owned()).await?;
    Ok(value)
}

/// Makes every raw call and checks the responses. The client's key space must be empty.
async fn every_call(client: RawClient) {
    // Single-key operations.
    assert_eq!(client.get("absent".to_owned()).await.unwrap(), None);
    client.put("one".to_owned(), "1").await.unwrap();
    assert_eq!(
        client.get("one".to_owned()).await.unwrap(),
        Some(b"1".to_vec())
    );
    client.put("empty".to_owned(), "").await.unwrap();
    assert_eq!(
        client.get("empty".to_owned()).await.unwrap(),
        Some(Vec::new())
    );
    client.delete("empty".to_owned()).await.unwrap();
    assert_eq!(client.get("empty".to_owned()).await.unwrap(), None);

    // Batches that span all regions, so that each needs several requests.
    let pairs: Vec<(Key, Vec<u8>)> = (0..=255u8)
        .flat_map(|first| {
            (0..8u8).map(move |second| (vec![first, second].into(), vec![second; 64]))
        })
        .collect();
    client.batch_put(pairs.clone()).await.unwrap();
    let all_keys: Vec<Key> = pairs.iter().map(|(key, _)| key.clone()).collect();
    let found = client.batch_get(all_keys.clone()).await.unwrap();
    assert_eq!(found.len(), pairs.len());
    for (key, value) in &pairs {
        let pair = found.iter().find(|pair| pair.key() == key).unwrap();
        assert_eq!(pair.value(), value);
    }

    // Scans: across region boundaries, with limits, keys only, and in reverse within one region.
    client.batch_delete(all_keys).await.unwrap();
    let names = ["b", "k", "q1", "q2", "t", "w", "z"];
    for name in names {
        client.put(name.to_owned(), name).await.unwrap();
    }
    client.delete("one".to_owned()).await.unwrap();
    let all = client
        .scan("a".to_owned().."zz".to_owned(), 100)
        .await
        .unwrap();
    assert_eq!(keys(&all), text(&names));
    let three = client
        .scan("a".to_owned().."zz".to_owned(), 3)
        .await
        .unwrap();
    assert_eq!(keys(&three), text(&names[..3]));
    let some = client
        .scan_keys("k".to_owned()..="t".to_owned(), 100)
        .await
        .unwrap();
    let some: Vec<Vec<u8>> = some.into_iter().map(Vec::from).collect();
    assert_eq!(some, text(&names[1..5]));
    let back = client
        .scan_reverse("q".to_owned().."q9".to_owned(), 10)
        .await
        .unwrap();
    assert_eq!(keys(&back), text(&["q2", "q1"]));
    let none = client
        .scan("m".to_owned().."n".to_owned(), 10)
        .await
        .unwrap();
    assert!(none.is_empty());

    // Range deletion.
    client
        .delete_range("k".to_owned().."t".to_owned())
        .await
        .unwrap();
    let left = client
        .scan("a".to_owned().."zz".to_owned(), 100)
        .await
        .unwrap();
    assert_eq!(keys(&left), text(&["b", "t", "w", "z"]));

    // Compare-and-swap.
    let atomic = client.with_atomic_for_cas();
    let key = || "cas".to_owned();
    let (before, swapped) = atomic
        .compare_and_swap(key(), None::<Vec<u8>>, b"1".to_vec())
        .await
        .unwrap();
    assert_eq!((before, swapped), (None, true));
    let (before, swapped) = atomic
        .compare_and_swap(key(), None::<Vec<u8>>, b"2".to_vec())
        .await
        .unwrap();
    assert_eq!((before, swapped), (Some(b"1".to_vec()), false));
    let (before, swapped) = atomic
        .compare_and_swap(key(), Some(b"1".to_vec()), b"2".to_vec())
        .await
        .unwrap();
    assert_eq!((before, swapped), (Some(b"1".to_vec()), true));
    assert_eq!(atomic.get(key()).await.unwrap(), Some(b"2".to_vec()));

    // Keys with and without a TTL.
    client.put("forever".to_owned(), "v").await.unwrap();
    assert_eq!(
        client.get_key_ttl_secs("forever".to_owned()).await.unwrap(),
        Some(0)
    );
    client
        .put_with_ttl("long".to_owned(), "v", 1000)
        .await
        .unwrap();
    let left = client
        .get_key_ttl_secs("long".to_owned())
        .await
        .unwrap()
        .unwrap();
    assert!((1..=1000).contains(&left), "{left} seconds of 1000");
    assert_eq!(
        client.get_key_ttl_secs("absent".to_owned()).await.unwrap(),
        None
    );
    client
        .put_with_ttl("short".to_owned(), "v", 1)
        .await
        .unwrap();
    strata_tests::eventually("the key to expire", || async {
        match client.get("short".to_owned()).await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert_eq!(
        client.get("long".to_owned()).await.unwrap(),
        Some(b"v".to_vec())
    );
}
