//! Tests the raw interface for applications.

use super::*;
use strata_client::Scan;
use strata_client::kv::{RawKv, TryStreamExt};

/// Returns a client of a server with 320 keys, or two full pages, in each region.
async fn filled(server: &Scripted) -> RawKv {
    let kv = RawKv::from(server.client(|_| {}).await);
    for prefix in ["a", "i", "q"] {
        let pairs = (0..320).map(|number| (format!("{prefix}{number:03}"), prefix));
        kv.batch_put(pairs, None).await.unwrap();
    }
    kv
}

#[tokio::test(start_paused = true)]
async fn text_and_byte_keys_name_the_same_pair() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let kv = RawKv::connect(&[&server.address]).await.unwrap();
    kv.put("k", b"v").await.unwrap();
    assert_eq!(kv.get(b"k").await.unwrap().unwrap(), "v");
    assert_eq!(kv.batch_get(["k", "x"]).await.unwrap().len(), 1);
    kv.delete(String::from("k")).await.unwrap();
    let swapped = kv.compare_and_swap(vec![b'k'], None, "w").await;
    assert!(swapped.unwrap().succeeded);
}

#[tokio::test(start_paused = true)]
async fn stream_returns_the_same_pairs_as_a_scan() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let kv = filled(&server).await;
    for (prefix, count) in [("", 960), ("i", 320), ("i1", 100), ("x", 0)] {
        for limit in [None, Some(0), Some(64), Some(65), Some(500)] {
            for reverse in [false, true] {
                let scan = Scan {
                    limit,
                    reverse,
                    ..Scan::prefix(prefix)
                };
                let pairs: Vec<_> = kv.scan(scan.clone()).try_collect().await.unwrap();
                assert_eq!(pairs.len(), limit.unwrap_or(count).min(count), "{scan:?}");
                assert_eq!(pairs, kv.client().scan(scan).await.unwrap());
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_reads_on_demand_and_ends_after_an_error() {
    crate::clock::drive();
    let server = Scripted::start().await;
    let kv = filled(&server).await;
    let before = server.requests();
    kv.scan(Scan::default()).try_next().await.unwrap();
    assert_eq!(server.requests(), before + 1);
    let mut invalid = kv.scan(Scan::range("b", "a"));
    assert!(invalid.try_next().await.is_err());
    assert_eq!(invalid.try_next().await, Ok(None));
}
