//! Brings the watchers that are behind a ring back to it.
//!
//! A watcher that resumes from an old version, or reads slowly, needs events that its feed's ring
//! does not have. A *catch-up* reads them with another watch of the client, whose first round scans
//! the range.
//!
//! Scans are expensive, and after a node restarts, thousands of watchers may resume at once. Only a
//! few catch-ups therefore scan at a time. Watchers with similar positions gather in a *group*
//! while its catch-up waits for its turn, and so share one scan.
//!
//! The ring moves on during the scan. If the catch-up ended there, its members could be behind
//! again, and scan forever. It therefore continues with cheap rounds, which read the stores'
//! journals of recent changes, until each member has reached the ring.

use std::pin::pin;
use std::sync::Arc;

use strata_client::Timestamp;
use tokio::sync::{SemaphorePermit, mpsc};

use super::batch::{Batches, Role, batch_bytes};
use super::feed::Feed;
use super::group::{Delivery, Member, deliver, while_wanted};
use super::ring::Cursor;
use crate::problem::Result;
use crate::wait_memory::feed_bytes;

/// Watchers that are behind share a catch-up, as a *group*, which reads from the oldest of their
/// positions. A watcher that is a second behind should not share one with a watcher that is an hour
/// behind. Positions are therefore divided into periods of this length, each with its own group.
const GROUP_PERIOD_MS: i64 = 60_000;

/// Adds a watcher to a group, and returns a channel with the batches after `position`. The channel
/// closes if the watcher is dropped from the group or the catch-up ends, and the watcher may then
/// join again.
pub(super) fn join(feed: &Arc<Feed>, position: u64) -> mpsc::Receiver<Result<Delivery>> {
    let (deliveries, receiver) = mpsc::channel(1);
    let period = Timestamp::from_version(position).physical / GROUP_PERIOD_MS;
    let mut groups = feed.groups.lock();
    let members = groups.entry(period).or_insert_with(|| {
        drop(feed.environment().start(serve(feed.clone(), period)));
        Vec::new()
    });
    members.retain(|member| !member.deliveries.is_closed());
    members.push(Member {
        position,
        deliveries,
    });
    receiver
}

async fn serve(feed: Arc<Feed>, period: i64) {
    let mut turn = feed.share.scans.acquire().await.ok();
    let mut members = feed.groups.lock().remove(&period).unwrap_or_default();
    members.retain(|member| !member.deliveries.is_closed());
    let Some(since) = members.iter().map(|member| member.position).min() else {
        return;
    };
    let mut retries = feed.share.retries();
    // Thousands of groups may wait for their turn, and would each keep the memory of this future.
    while let Err(problem) = Box::pin(follow(
        &feed,
        since,
        retries.buffer_bytes(),
        &mut members,
        turn.take(),
    ))
    .await
    {
        if let Some(Err(problem)) = while_wanted(&members, retries.wait(problem)).await {
            // The catch-up has failed at the oldest member's position, perhaps because that is too
            // old. Members with later positions may still succeed, so they are dropped without the
            // error, and join again.
            members.retain(|member| member.position == since);
            return deliver(feed.environment(), &mut members, Err(problem)).await;
        }
    }
}

/// Runs a catch-up from `since`, and delivers its batches until all members have left.
///
/// If it fails after some progress, the members have new positions, to which the error may not
/// apply. The error is therefore not reported. They join again, and get it then if it persists.
async fn follow(
    feed: &Feed,
    since: u64,
    buffer_bytes: usize,
    members: &mut Vec<Member>,
    turn: Option<SemaphorePermit<'_>>,
) -> Result<()> {
    let mut memory = feed.share.budget.reservation();
    memory.resize(feed_bytes(&feed.source.range))?;
    let Some(begun) = while_wanted(members, CatchUp::begin(feed, since, buffer_bytes, turn)).await
    else {
        return Ok(());
    };
    let (mut catch_up, mut delivery) = begun?;
    loop {
        let has_advanced = delivery.0.to_ts > since;
        deliver(feed.environment(), members, Ok(delivery)).await;
        delivery = match while_wanted(members, catch_up.next()).await {
            Some(Ok(next)) => next,
            Some(Err(problem)) if !has_advanced => return Err(problem),
            _ => return Ok(()),
        };
    }
}

struct CatchUp<'a> {
    feed: &'a Feed,
    batches: Batches,
    sent_bytes: usize,
    /// The number of the ring's next batch, and a timestamp that was taken after reading that
    /// number. Once the catch-up has reached the timestamp, it has covered all earlier batches of
    /// the ring. Their own last timestamp would not prove that, because an erasure has no exact
    /// one.
    target: Option<Cursor>,
}

impl<'a> CatchUp<'a> {
    /// Starts a catch-up, and reads its first batch.
    ///
    /// The scan takes one of the user's turns and one of the node's. A transaction's lock can delay
    /// the first batch long after the scan, and other catch-ups should not wait for that. Both
    /// turns are therefore released as soon as the first round ends.
    async fn begin(
        feed: &'a Feed,
        since: u64,
        buffer_bytes: usize,
        turn: Option<SemaphorePermit<'_>>,
    ) -> Result<(Self, Delivery)> {
        let role = Role::CatchUp(feed.share.budget.clone(), buffer_bytes);
        let (batches, first_round) = Batches::open(&feed.source, since, role).await?;
        let mut catch_up = Self {
            feed,
            batches,
            sent_bytes: 0,
            target: None,
        };
        let delivery = {
            let mut reading = pin!(catch_up.next());
            let scanning = async {
                tokio::select! {
                    biased;
                    delivery = &mut reading => Some(delivery),
                    _ = first_round => None,
                }
            };
            let scanned = feed.source.watches.scans.run(scanning).await?;
            drop(turn);
            match scanned {
                Some(delivery) => delivery?,
                None => reading.await?,
            }
        };
        Ok((catch_up, delivery))
    }

    async fn next(&mut self) -> Result<Delivery> {
        if self.target.is_none() {
            let number = self.feed.ring.borrow().number_after(u64::MAX);
            let position = self.feed.source.client.timestamp().await?.version();
            self.target = Some(Cursor { number, position });
        }
        let batch = self.batches.next(batch_bytes(self.sent_bytes)).await?;
        self.sent_bytes += batch.text.len();
        let reached = self.target.take_if(|target| target.position <= batch.to_ts);
        Ok((Arc::new(batch), reached.map_or(0, |target| target.number)))
    }
}
