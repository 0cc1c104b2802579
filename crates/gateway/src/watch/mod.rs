//! Serves many watchers with few calls to the cluster.
//!
//! Watchers with the same user, keyspace and range share a *feed*: one watch of the client, whose
//! events are encoded once. The events up to each `resolved` line form a *batch*, and the latest
//! batches stay in a *ring*. A watcher that is behind the ring catches up with a watch of its own.
//!
//! All these watches share a rate of rounds and a memory budget.

mod batch;
mod feed;
mod ring;
mod watcher;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::Scan;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use crate::budget::Budget;
use crate::clients::{Clients, Scope};
use feed::Feed;
pub(crate) use watcher::{Start, Watcher};

const WATCHERS_MAX: usize = 4096;
/// Maximum number of watchers that catch up at a time. Each scans its range.
const CATCH_UPS_MAX: usize = 4;
/// Minimum time between two rounds on this node, apart from the first round of each watch.
const ROUND_SPACING: Duration = Duration::from_millis(5);
/// The same for feeds whose regions seem quiet, each of which waits for at most `IDLE_TIME_MAX`.
const IDLE_SPACING: Duration = Duration::from_millis(100);
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

type FeedKey = (Scope, Bytes, Bytes);

/// What the watchers of a node share.
pub(crate) struct Watches {
    budget: Arc<Budget>,
    is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    watchers: Arc<Semaphore>,
    catch_ups: Semaphore,
    /// When the next round may begin. The lock is fair, so watches take turns.
    next_round: tokio::sync::Mutex<Instant>,
    feeds: Mutex<HashMap<FeedKey, Weak<Feed>>>,
}

impl Watches {
    pub(crate) fn new(
        budget: Arc<Budget>,
        is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Arc<Self> {
        Arc::new(Self {
            budget,
            is_cut_off,
            watchers: Arc::new(Semaphore::new(WATCHERS_MAX)),
            catch_ups: Semaphore::new(CATCH_UPS_MAX),
            next_round: Instant::now().into(),
            feeds: Mutex::default(),
        })
    }

    pub(crate) fn count(&self) -> usize {
        WATCHERS_MAX - self.watchers.available_permits()
    }

    /// Returns the running feed of a range, or starts one.
    fn feed(self: &Arc<Self>, clients: &Clients, range: &Scan) -> Arc<Feed> {
        let key = (
            clients.scope.clone(),
            range.start.clone(),
            range.end.clone(),
        );
        let mut feeds = self.feeds.lock();
        if let Some(feed) = feeds.get(&key).and_then(Weak::upgrade)
            && feed.ring.borrow().failure.is_none()
        {
            return feed;
        }
        let feed = Arc::new(Feed::start(
            self.clone(),
            clients.txn.clone(),
            range.clone(),
        ));
        feeds.retain(|_, feed| feed.strong_count() > 0);
        feeds.insert(key, Arc::downgrade(&feed));
        feed
    }

    fn idle_time(&self) -> Duration {
        // The map may still list feeds that have ended.
        let feeds = self.feeds.lock().len().min(self.count());
        IDLE_TIME_MAX.min(IDLE_SPACING * feeds as u32)
    }

    async fn wait_for_round(&self) {
        let mut next = self.next_round.lock().await;
        let begins = Instant::now().max(*next);
        sleep_until(begins).await;
        *next = begins + ROUND_SPACING;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_runs_200_rounds_a_second() {
        let watches = Watches::new(Budget::new(0), Arc::new(|| false));
        let began = Instant::now();
        futures::future::join_all((0..=1000).map(|_| watches.wait_for_round())).await;
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}
