//! Tells a waiting request whether a range has changed since a version.
//!
//! An HTTP read can wait until its range differs from a version that the caller already has.
//! Polling the range for each such request would be expensive, so the request follows the range's
//! feed, whose ring records the timestamp of the latest change.
//!
//! But a feed knows nothing of the time before it began. If the caller has version 90 and the feed
//! began at 100, a change at 95 would go unnoticed. A catch-up therefore reads the time in between.
//! If it finds no change, the feed remembers that, and the next request needs no catch-up.
//!
//! A feed can also lag. An unfinished commit on one key holds back the later commits on all others, and
//! so does a frozen leader. A request therefore learns that nothing has changed only from a feed that is
//! at rest. Otherwise it reads the range.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use strata_client::Scan;
use strata_client::txn::Version;
use tokio::time::Instant;

use super::feed::Feed;
use super::{Feeds, catch_up};
use crate::clients::Clients;
use crate::problem::{Code, Result};

/// Callers usually wait in a loop, and starting a feed for each of their requests would be
/// expensive. A feed therefore keeps running for at least this long after its last waiting request,
/// unless its memory is needed.
const LINGER_TIME: Duration = Duration::from_secs(10);
/// A feed normally keeps running for a while after its last waiting request. If a node has more
/// feeds than this, a new one ends at once instead, so that unused feeds cannot pile up.
const LINGERING_MAX: usize = 4096;
/// How long after its deadline a request waits for its feed to come to rest. A routine round takes less,
/// even if it waits for a frozen follower.
const REST_TIME: Duration = Duration::from_secs(2);
/// How long the stores get to report what was committed while a feed could not listen.
const REPORT_TIME: Duration = Duration::from_millis(100);

impl Feeds {
    /// Returns the feed of a range, once it has begun.
    pub(crate) async fn follow(&self, clients: &Clients, range: &Scan) -> Result<Arc<Feed>> {
        let feed = self.feed(clients, range)?;
        feed.begun().await?;
        feed.linger();
        Ok(feed)
    }
}

impl Feed {
    /// Returns whether the range may have changed after a version. False means that it has not
    /// changed until the deadline.
    pub(crate) async fn changed(
        self: &Arc<Self>,
        after: Version,
        deadline: Instant,
    ) -> Result<bool> {
        let history = Box::pin(self.source.client.history(after.timestamp())).await?;
        if !history.contains(after) {
            return Ok(true);
        }
        let (position, mut ring) = (after.timestamp().version(), self.ring.clone());
        let later = ring.wait_for(|ring| ring.changed_ts > position || ring.failure.is_some());
        let result = tokio::select! {
            biased;
            failure = async { later.await.ok()?.failure.clone() } => failure
                .filter(|failure| failure.code != Code::Gone)
                .map_or(Ok(true), Err),
            true = self.changed_earlier(position) => Ok(true),
            is_at_rest = self.rests_after(deadline) => Ok(!is_at_rest
                || position < self.known_ts.load(Relaxed)
                || position < self.ring.borrow().changed_ts),
        };
        self.linger();
        result
    }

    /// Waits until the deadline, and returns whether the feed is at rest then, or soon afterwards.
    async fn rests_after(&self, deadline: Instant) -> bool {
        let environment = self.environment();
        environment.sleep_until(deadline).await;
        if !self.comes_to_rest().await {
            return false;
        }
        if environment.now() <= deadline + REPORT_TIME {
            return true;
        }
        // A round was slow, or this node was frozen. The feed rests now, but the reports of the
        // commits of that time are still on their way.
        environment.sleep(REPORT_TIME).await;
        self.comes_to_rest().await
    }

    /// Returns whether the feed is at rest within [`REST_TIME`].
    async fn comes_to_rest(&self) -> bool {
        let mut flag = self.is_at_rest.clone();
        let rests = self
            .environment()
            .timeout(REST_TIME, flag.wait_for(|is_at_rest| *is_at_rest));
        // No report reaches a node that is cut off.
        !(self.source.watches.is_cut_off)() && matches!(rests.await, Some(Ok(_)))
    }

    /// Returns whether the range may have changed between `position` and the beginning of the feed.
    async fn changed_earlier(self: &Arc<Self>, position: u64) -> bool {
        let known_ts = self.known_ts.load(Relaxed);
        if position >= known_ts {
            return false;
        }
        let mut deliveries = catch_up::join(self, position);
        while let Some(Ok((batch, _))) = deliveries.recv().await
            && !batch.has_erasure()
            && batch.changed_ts() <= position
        {
            if batch.to_ts >= known_ts {
                self.known_ts.fetch_min(position, Relaxed);
                return false;
            }
        }
        true
    }

    /// Keeps this feed running until no request has used it for [`LINGER_TIME`]. The first call
    /// lists it as lingering, and starts the task that removes it from that list.
    fn linger(self: &Arc<Self>) {
        if self.waits.fetch_add(1, Relaxed) > 0 || self.source.watches.feed_count() > LINGERING_MAX
        {
            return;
        }
        let (watches, feed) = (self.source.watches.clone(), Arc::downgrade(self));
        watches.memory.lingering.lock().push(self.clone());
        drop(self.environment().start(async move {
            let mut seen = 0;
            let mut is_used = |feed: Arc<Feed>| {
                // One reference is this one, and another is in the list.
                std::mem::replace(&mut seen, feed.waits.load(Relaxed)) != seen
                    || Arc::strong_count(&feed) > 2
            };
            while feed.upgrade().is_some_and(&mut is_used) {
                watches.environment.sleep(LINGER_TIME).await;
            }
            let mut lingering = watches.memory.lingering.lock();
            lingering.retain(|other| !std::ptr::addr_eq(Arc::as_ptr(other), feed.as_ptr()));
        }));
    }
}
