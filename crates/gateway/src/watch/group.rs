//! The watchers that share a catch-up, and the delivery of its batches to them.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use strata_client::internal::Environment;
use tokio::sync::mpsc;

use super::batch::Batch;
use crate::problem::Result;

/// A slow watcher must not delay the others that share its catch-up. One that takes a batch this
/// much later than the fastest is dropped, and continues in another catch-up.
const LAG_MAX: Duration = Duration::from_millis(500);

/// The groups of a feed that wait for their turn, by period.
pub(super) type Groups = Mutex<HashMap<i64, Vec<Member>>>;

/// What a catch-up sends to a watcher: a batch of events, and the number of a batch in the feed's
/// ring. After these events, the watcher has all earlier batches of the ring, and may continue from
/// the ring at that number. The number is 0 if the events do not get it that far.
pub(super) type Delivery = (Arc<Batch>, usize);

pub(super) struct Member {
    pub(super) position: u64,
    pub(super) deliveries: mpsc::Sender<Result<Delivery>>,
}

/// Runs `work`, unless all members leave first.
pub(super) async fn while_wanted<T>(
    members: &[Member],
    work: impl Future<Output = T>,
) -> Option<T> {
    let departures = Vec::from_iter(members.iter().map(|member| member.deliveries.closed()));
    tokio::select! {
        biased;
        _ = join_all(departures) => None,
        output = work => Some(output),
    }
}

/// Delivers at the pace of the fastest member, and drops those that lag or have left.
pub(super) async fn deliver(
    environment: &Environment,
    members: &mut Vec<Member>,
    delivery: Result<Delivery>,
) {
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
    members.extend(
        served
            .take_until(environment.sleep(LAG_MAX))
            .collect::<Vec<_>>()
            .await,
    );
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn group_waits_for_its_fastest_member_and_drops_a_lagging_one() {
        let (environment, mut members) = (Environment::default(), Vec::new());
        let [mut fast, slow] = [1, 2].map(|position| {
            let (deliveries, receiver) = mpsc::channel(1);
            members.push(Member {
                position,
                deliveries,
            });
            receiver
        });
        deliver(&environment, &mut members, Ok(Delivery::default())).await;
        {
            let mut second = pin!(deliver(&environment, &mut members, Ok(Delivery::default())));
            assert!(timeout(100 * LAG_MAX, &mut second).await.is_err());
            fast.try_recv().unwrap().unwrap();
            let began = Instant::now();
            second.await;
            assert_eq!(began.elapsed(), LAG_MAX);
        }
        assert_eq!([fast.is_closed(), slow.is_closed()], [false, true]);
    }
}
