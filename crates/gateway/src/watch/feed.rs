//! The task that fills a ring.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::watch;

use super::batch::{Batches, Role, Source};
use super::catch_up::Groups;
use super::ring::Ring;
use super::share::Share;
use crate::problem::{Problem, Result};

/// A shared watch. It runs until it fails, or until its last watcher leaves.
pub(super) struct Feed {
    pub(super) ring: watch::Receiver<Ring>,
    pub(super) source: Source,
    pub(super) share: Arc<Share>,
    pub(super) groups: Groups,
}

impl Feed {
    pub(super) fn start(source: Source, share: Arc<Share>) -> Self {
        let (sender, ring) = watch::channel(Ring::default());
        let feed = Self {
            ring,
            source: source.clone(),
            share,
            groups: Groups::default(),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                Err(problem) = fill(&sender, &source) => {
                    sender.send_modify(|ring| ring.failure = Some(problem));
                }
            }
        });
        feed
    }
}

async fn fill(ring: &watch::Sender<Ring>, source: &Source) -> Result<Infallible> {
    let Source {
        watches, client, ..
    } = source;
    let since = client.timestamp().await?.version();
    ring.send_modify(|ring| ring.resolved_ts = since);
    let (mut batches, first_round) = Box::pin(Batches::open(source, since, Role::Feed)).await?;
    let beginning = async {
        if first_round.await.is_ok() {
            ring.send_modify(|ring| ring.has_begun = true);
        }
        Ok::<_, Problem>(())
    };
    let filling = async {
        loop {
            let batch = batches.next().await?;
            let is_scarce = watches.budget.used() > watches.budget.limit / 2;
            ring.send_modify(|ring| ring.push(batch, is_scarce));
        }
    };
    futures::future::try_join(filling, beginning)
        .await
        .map(|(never, ())| never)
}
