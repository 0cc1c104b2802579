//! Brings the watchers that are behind a ring back to it.
//!
//! A *catch-up* is another watch of the client, whose first round scans the range. Watchers with
//! similar positions gather in a *group* while it waits for its turn, and so share that scan. It
//! then follows the journals until each member has reached the ring, however long the scan took.

use std::collections::HashMap;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use strata_client::Timestamp;
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::sleep;

use super::batch::{Batch, Batches, Role};
use super::feed::Feed;
use super::ring::Cursor;
use crate::problem::Result;

/// The positions of a group lie in one such period, so that no member waits for a long backlog of
/// another.
const GROUP_PERIOD_MS: i64 = 60_000;
/// A member that takes a batch this much later than the first one continues in another group.
const LAG_MAX: Duration = Duration::from_millis(500);

/// The groups of a feed that wait for their turn, by period.
pub(super) type Groups = Mutex<HashMap<i64, Vec<Member>>>;

/// A batch, and the number of a batch of the ring. The member needs none of the ring's earlier ones.
pub(super) type Delivery = (Arc<Batch>, usize);

pub(super) struct Member {
    position: u64,
    deliveries: mpsc::Sender<Result<Delivery>>,
}

/// Returns the batches after `position`. If they end, the watcher may join again.
pub(super) fn join(feed: &Arc<Feed>, position: u64) -> mpsc::Receiver<Result<Delivery>> {
    let (deliveries, receiver) = mpsc::channel(1);
    let period = Timestamp::from_version(position).physical / GROUP_PERIOD_MS;
    let mut groups = feed.groups.lock();
    let members = groups.entry(period).or_insert_with(|| {
        tokio::spawn(serve(feed.clone(), period));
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
    while let Err(problem) = follow(
        &feed,
        since,
        retries.buffer_bytes(),
        &mut members,
        turn.take(),
    )
    .await
    {
        if let Some(Err(problem)) = while_wanted(&members, retries.wait(problem)).await {
            // The problem may not concern later positions.
            members.retain(|member| member.position == since);
            return deliver(&mut members, Err(problem)).await;
        }
    }
}

/// Delivers batches while any member stays. A failure after some progress is not reported: the
/// members join again, and meet it at their own positions if it lasts.
async fn follow(
    feed: &Feed,
    since: u64,
    buffer_bytes: usize,
    members: &mut Vec<Member>,
    turn: Option<SemaphorePermit<'_>>,
) -> Result<()> {
    let Some(begun) = while_wanted(members, CatchUp::begin(feed, since, buffer_bytes, turn)).await
    else {
        return Ok(());
    };
    let (mut catch_up, mut delivery) = begun?;
    loop {
        let has_advanced = delivery.0.to_ts > since;
        deliver(members, Ok(delivery)).await;
        delivery = match while_wanted(members, catch_up.next()).await {
            Some(Ok(next)) => next,
            Some(Err(problem)) if !has_advanced => return Err(problem),
            _ => return Ok(()),
        };
    }
}

/// Runs `work`, unless all members leave first.
async fn while_wanted<T>(members: &[Member], work: impl Future<Output = T>) -> Option<T> {
    let departures = Vec::from_iter(members.iter().map(|member| member.deliveries.closed()));
    tokio::select! {
        biased;
        _ = join_all(departures) => None,
        output = work => Some(output),
    }
}

/// Delivers at the pace of the fastest member, and drops those that lag or have left.
async fn deliver(members: &mut Vec<Member>, delivery: Result<Delivery>) {
    let sends = FuturesUnordered::new();
    for member in members.drain(..) {
        let delivery = delivery.clone();
        sends.push(async move {
            member
                .deliveries
                .send(delivery)
                .await
                .ok()
                .and(Some(member))
        });
    }
    let mut served = sends.filter_map(ready);
    members.extend(served.next().await);
    members.extend(served.take_until(sleep(LAG_MAX)).collect::<Vec<_>>().await);
}

struct CatchUp<'a> {
    feed: &'a Feed,
    batches: Batches,
    /// The end of the ring, and a timestamp that was taken afterwards. A round that resolves it has
    /// seen everything in those batches, including erasures, which have no exact timestamp.
    target: Option<Cursor>,
}

impl<'a> CatchUp<'a> {
    /// Reads the first batch. The turns end with the scan, even if a lock holds that batch back.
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
            target: None,
        };
        let delivery = {
            let mut reading = pin!(catch_up.next());
            let scanning = async {
                tokio::select! {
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
        let batch = self.batches.next().await?;
        let reached = self.target.take_if(|target| target.position <= batch.to_ts);
        Ok((Arc::new(batch), reached.map_or(0, |target| target.number)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn group_waits_for_its_fastest_member_and_drops_a_lagging_one() {
        let mut members = Vec::new();
        let [mut fast, slow] = [1, 2].map(|position| {
            let (deliveries, receiver) = mpsc::channel(1);
            members.push(Member {
                position,
                deliveries,
            });
            receiver
        });
        deliver(&mut members, Ok(Delivery::default())).await;
        {
            let mut second = pin!(deliver(&mut members, Ok(Delivery::default())));
            assert!(timeout(100 * LAG_MAX, &mut second).await.is_err());
            fast.try_recv().unwrap().unwrap();
            let began = Instant::now();
            second.await;
            assert_eq!(began.elapsed(), LAG_MAX);
        }
        assert_eq!([fast.is_closed(), slow.is_closed()], [false, true]);
    }
}
