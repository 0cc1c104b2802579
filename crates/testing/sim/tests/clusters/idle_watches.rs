//! Watches that share limits, as those of the HTTP API do.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::{BoxFuture, join, join_all};
use strata_client::Scan;
use strata_client::internal::{WatchLimits, watch_within};
use strata_client::txn::{TxnResult, WatchEvent, WatchOptions};

use crate::common::SECOND;
use crate::common::feed::{OWN, calm};

/// Counts rounds and shared surveys.
struct Turns(Arc<AtomicU64>);

impl WatchLimits for Turns {
    fn next_round(&mut self) -> BoxFuture<'_, ()> {
        self.0.fetch_add(1, Relaxed);
        Box::pin(async {})
    }

    fn idle_time(&mut self) -> Duration {
        20 * SECOND
    }

    fn resize(&mut self, _: usize) -> TxnResult<()> {
        Ok(())
    }
}

#[test]
fn idle_watches_of_older_stores_poll_like_one_and_all_notice_a_commit() {
    // Each round of garbage collection would change the regions.
    let mut cluster = calm(2, 0, |txn, _| txn.life_time_ms = 3 * 3_600_000);
    (1..=3).for_each(|store| cluster.set_holds_surveys(store, false));
    let (client, backend) = cluster.feed_client();
    let (polls, delay) = cluster.run_client(async move {
        let turns = Arc::new(AtomicU64::new(0));
        let mut watches = Vec::new();
        for _ in 0..20 {
            let limits = Box::new(Turns(turns.clone()));
            let watch = watch_within(
                &client,
                Scan::prefix(OWN),
                WatchOptions::default(),
                Some(limits),
            );
            let mut events = watch.await.unwrap();
            watches.push(async move {
                while !matches!(
                    events.try_next().await.unwrap().unwrap(),
                    WatchEvent::Put { .. }
                ) {}
            });
        }
        let writing = async {
            backend.sleep(SECOND).await;
            turns.store(0, Relaxed);
            backend.sleep(2 * SECOND).await;
            let polls = turns.load(Relaxed);
            let mut txn = client.begin().await.unwrap();
            txn.put(OWN.as_bytes(), "value").await.unwrap();
            txn.commit().await.unwrap();
            (polls, backend.now())
        };
        let (_, (polls, committed)) = join(join_all(watches), writing).await;
        (polls, backend.now() - committed)
    });
    assert!((15..=25).contains(&polls), "{polls}");
    assert!(delay < SECOND / 2, "{delay:?}");
}
