//! A feed: the task that watches one range, and fills a ring with its batches.
//!
//! A feed is shared, so it must not depend on any one watcher. It begins at the current timestamp,
//! whatever version its first watcher asked for, and never waits for a watcher to read.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use strata_client::internal::Environment;
use tokio::sync::watch;

use super::batch::{BATCH_BYTES, Batches, Role, Source};
use super::group::Groups;
use super::ring::Ring;
use super::share::Share;
use crate::budget::Reservation;
use crate::problem::{Code, Problem, Result};

/// How long a feed may take to begin.
const BEGIN_TIME: Duration = Duration::from_secs(15);

/// A shared watch. It runs until it fails, or until its last watcher leaves.
pub(crate) struct Feed {
    pub(super) ring: watch::Receiver<Ring>,
    pub(super) source: Source,
    pub(super) share: Arc<Share>,
    pub(super) groups: Groups,
    /// The timestamp since which all changes of the range are accounted for in the ring's
    /// `changed_ts`. At first, this is the beginning of the feed. It moves back when a catch-up
    /// finds no change in the time before.
    pub(super) known_ts: Arc<AtomicU64>,
    /// Whether the ring has every change that the feed knows of. It is false from a store's report until
    /// that change is in the ring, which a lock, a frozen leader or a queue of rounds can delay.
    pub(super) is_at_rest: watch::Receiver<bool>,
    /// Rises whenever a request begins or stops waiting for a change. The feed keeps running while
    /// this keeps rising, so that the next request can reuse it.
    pub(super) waits: AtomicU64,
    _memory: Reservation,
}

impl Feed {
    pub(super) fn start(source: Source, share: Arc<Share>, memory: Reservation) -> Self {
        let (sender, ring) = watch::channel(Ring::default());
        let (known_ts, running) = (Arc::<AtomicU64>::default(), source.watches.running.clone());
        let (flag, is_at_rest) = watch::channel(false);
        let feed = Self {
            ring,
            source: source.clone(),
            share,
            groups: Groups::default(),
            known_ts: known_ts.clone(),
            is_at_rest,
            waits: AtomicU64::new(0),
            _memory: memory,
        };
        let role = Role::Feed(flag);
        drop(feed.environment().start(async move {
            let _running = running;
            tokio::select! {
                biased;
                () = sender.closed() => {}
                Err(problem) = fill(&sender, &source, role, &known_ts) => {
                    sender.send_modify(|ring| ring.failure = Some(problem));
                }
            }
        }));
        feed
    }

    pub(super) fn environment(&self) -> &Environment {
        &self.source.watches.environment
    }

    /// Waits until the feed has completed its first round. Fails if the feed fails, or takes too
    /// long.
    pub(super) async fn begun(&self) -> Result<()> {
        let mut ring = self.ring.clone();
        let begun = ring.wait_for(|ring| ring.has_begun || ring.failure.is_some());
        match self.environment().timeout(BEGIN_TIME, begun).await {
            // The feed chose its own beginning, and the next feed begins later.
            Some(Ok(ring)) => ring
                .failure
                .clone()
                .map_or(Ok(()), |failure| Err(failure.retry_if(true))),
            _ => Err(Code::Unavailable
                .because("the watch did not begin in time: see `strata status`, and try again")),
        }
    }
}

async fn fill(
    ring: &watch::Sender<Ring>,
    source: &Source,
    role: Role,
    known_ts: &AtomicU64,
) -> Result<Infallible> {
    let Source {
        watches, client, ..
    } = source;
    let since = client.timestamp().await?.version();
    // Planted fault: claims to know the changes from before the feed began.
    if !strata_planted_faults::planted!(FeedKnowsEarlierTime) {
        known_ts.store(since, Relaxed);
    }
    ring.send_modify(|ring| ring.resolved_ts = since);
    let (mut batches, first_round) = Box::pin(Batches::open(source, since, role)).await?;
    let beginning = async {
        if first_round.await.is_ok() {
            ring.send_modify(|ring| ring.has_begun = true);
        }
        Ok::<_, Problem>(())
    };
    let filling = async {
        loop {
            let batch = batches.next(BATCH_BYTES).await?;
            let is_scarce = watches.budget.used() > watches.budget.limit / 2;
            // A waiting request must learn of an erasure, but an erasure has no exact timestamp. It
            // is complete by now, so the current timestamp stands in for it.
            let changed_ts = match batch.has_erasure() {
                true => client.timestamp().await?.version(),
                false => batch.changed_ts(),
            };
            ring.send_modify(|ring| {
                ring.changed_ts = ring.changed_ts.max(changed_ts);
                ring.push(batch, is_scarce);
            });
        }
    };
    futures::future::try_join(filling, beginning)
        .await
        .map(|(never, ())| never)
}
