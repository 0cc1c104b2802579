//! The task that fills a ring.

use std::convert::Infallible;
use std::sync::Arc;

use strata_client::{Scan, TxnClient};
use tokio::sync::watch;

use super::Watches;
use super::batch::Batches;
use super::ring::Ring;
use crate::problem::{Problem, Result};

/// A shared watch. It runs until it fails, or until its last watcher leaves.
pub(super) struct Feed {
    pub(super) ring: watch::Receiver<Ring>,
}

impl Feed {
    pub(super) fn start(watches: Arc<Watches>, client: TxnClient, range: Scan) -> Self {
        let (sender, ring) = watch::channel(Ring::default());
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                Err(problem) = fill(&sender, &watches, &client, &range) => {
                    sender.send_modify(|ring| ring.failure = Some(problem));
                }
            }
        });
        Self { ring }
    }
}

async fn fill(
    ring: &watch::Sender<Ring>,
    watches: &Arc<Watches>,
    client: &TxnClient,
    range: &Scan,
) -> Result<Infallible> {
    let since = client.timestamp().await?.version();
    ring.send_modify(|ring| ring.resolved_ts = since);
    let (mut batches, first_round) =
        Box::pin(Batches::open(watches, client, range, since, None)).await?;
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
