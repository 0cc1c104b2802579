//! The task that sends one HTTP caller its events.
//!
//! It sends the snapshot, if the caller asked for one, and then the batches in its feed's ring.
//! Whenever the ring lacks its next batch, it follows a catch-up until it has reached the ring
//! again.
//!
//! The HTTP status has been sent by then, so it cannot report a later failure. A stream therefore
//! ends with an `error` line that says why.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use strata_client::txn::{PastRead, Time, Version};
use strata_client::{Scan, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::batch::{Batch, Event, Source, version};
use super::feed::Feed;
use super::ring::{Cursor, Step};
use super::snapshot::Snapshot;
use super::{WATCHERS_MAX, catch_up};
use crate::budget::Reservation;
use crate::clients::Clients;
use crate::json;
use crate::problem::{Code, Problem, Result};
use crate::{Gateway, document, guards};

/// A stream is silent for at most this long, so that callers and proxies can detect a dead one.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// While its feed is idle, a watcher repeats its last `resolved` line after this long.
const REPEAT_TIME: Duration = Duration::from_secs(5);

/// Where a watch begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Now,
    /// The watch begins at the current time, and sends all existing keys before the changes.
    Snapshot,
    Since(Version),
}

/// One caller's watch.
pub(crate) struct Watcher {
    gateway: Arc<Gateway>,
    start: Start,
    feed: Arc<Feed>,
    first: Cursor,
    _permit: OwnedSemaphorePermit,
    _memory: Reservation,
}

impl Watcher {
    pub(crate) async fn join(
        gateway: &Arc<Gateway>,
        clients: &Clients,
        range: &Scan,
        start: Start,
        caller_bytes: usize,
    ) -> Result<Self> {
        let permit = gateway
            .watches
            .watchers
            .clone()
            .try_acquire_owned()
            .map_err(|_| {
                Code::Unavailable.because(format!(
                    "the node has {WATCHERS_MAX} watchers: use another node"
                ))
            })?;
        let memory = gateway.watches.memory.reserve(caller_bytes)?;
        let feed = gateway.feeds.feed(clients, range)?;
        let since = match start {
            Start::Since(version) => Some(version.timestamp().version()),
            Start::Now | Start::Snapshot => None,
        };
        feed.begun().await?;
        let number = feed.ring.borrow().number_after(since.unwrap_or(u64::MAX));
        let position = match since {
            Some(since) => since,
            None => clients.txn.timestamp().await?.version(),
        };
        Ok(Self {
            gateway: gateway.clone(),
            start,
            feed,
            first: Cursor { number, position },
            _permit: permit,
            _memory: memory,
        })
    }

    /// Starts the task, and returns its lines. The last one says why it has ended.
    pub(crate) fn into_body(self) -> Body {
        let (output, texts) = mpsc::channel(1);
        let mut stopping = self.gateway.settings.stopping.clone();
        let environment = self.gateway.environment.clone();
        let task = environment.start(async move {
            tokio::select! {
                biased;
                () = output.closed() => stopped(),
                _ = stopping.wait_for(|is_stopping| *is_stopping) => stopped(),
                Err(problem) = self.run(&output) => problem,
            }
        });
        let lines = stream::unfold(
            (environment, texts),
            |(environment, mut texts)| async move {
                let text = environment
                    .timeout(SILENCE_MAX, texts.recv())
                    .await
                    .unwrap_or_else(|| {
                        Some(json::line(&Event::Stalled {
                            detail: "the cluster is slow, or this node has many watches".into(),
                        }))
                    });
                Some((text?, (environment, texts)))
            },
        );
        let last = stream::once(task)
            .map(|ended| json::line(&Event::Error(ended.unwrap_or_else(stopped))));
        document::body(lines.chain(last))
    }

    async fn run(&self, output: &mpsc::Sender<Bytes>) -> Result<Infallible> {
        Box::pin(self.begin(output)).await?;
        let mut ring = self.feed.ring.clone();
        let (mut cursor, mut is_stalled) = (self.first, false);
        loop {
            let step = ring.borrow_and_update().step(cursor);
            match step {
                Step::Send(batch) => {
                    self.send_batch(output, &batch, &mut cursor).await?;
                    is_stalled = batch.is_stalled();
                    cursor.number += 1;
                }
                Step::CatchUp => Box::pin(self.catch_up(output, &mut cursor)).await?,
                Step::Fail(problem) => return Err(problem),
                Step::Wait => match self
                    .gateway
                    .environment
                    .timeout(REPEAT_TIME, ring.changed())
                    .await
                {
                    Some(changed) => changed.map_err(|_| stopped())?,
                    // An idle watcher repeats its `resolved` line. After a `stalled` line, the
                    // caller would take that for a recovery, so nothing is repeated then.
                    None if is_stalled => {}
                    None => Box::pin(self.send_resolved(output, cursor.position)).await?,
                },
            }
        }
    }

    /// Sends the lines up to the first `resolved`.
    async fn begin(&self, output: &mpsc::Sender<Bytes>) -> Result<()> {
        if self.start == Start::Snapshot {
            let Source { client, range, .. } = &self.feed.source;
            let past = PastRead::begin(client, range, Time::At(self.first.position)).await?;
            let mut snapshot = Snapshot::new(&self.feed, &self.gateway.scans, self.first.position);
            while let Some(page) = snapshot.next().await? {
                self.send(output, page).await?;
            }
            past.confirm().await?;
        }
        self.send_resolved(output, self.first.position).await
    }

    async fn send_resolved(&self, output: &mpsc::Sender<Bytes>, position: u64) -> Result<()> {
        let version = version(&self.feed.source.client, Timestamp::from_version(position)).await?;
        self.send(output, json::line(&Event::Resolved { version }))
            .await
    }

    /// Follows a catch-up until the ring can continue, or until the catch-up ends.
    async fn catch_up(&self, output: &mpsc::Sender<Bytes>, cursor: &mut Cursor) -> Result<()> {
        let mut deliveries = catch_up::join(&self.feed, cursor.position);
        let mut has_erasure = false;
        while let Some(delivery) = deliveries.recv().await {
            let (batch, number) = delivery?;
            has_erasure |= batch.has_erasure();
            // A range deletion can be recorded after its timestamp was resolved. The feed reports
            // it late, but a catch-up that starts after that timestamp omits it. If the watcher is
            // about to skip such a batch of the ring, it would keep the deleted keys, so the watch
            // fails instead.
            let erased = self.feed.ring.borrow().erasure_number;
            if !has_erasure
                && erased.is_some_and(|erased| (cursor.number..number).contains(&erased))
            {
                return Err(Code::Gone.because(
                    "a range was deleted while the watch was behind: take a new snapshot",
                ));
            }
            cursor.number = cursor.number.max(number);
            {
                let mut sending = pin!(self.send_batch(output, &batch, cursor));
                tokio::select! {
                    biased;
                    sent = &mut sending => sent?,
                    // A slow caller must not hold up others with the catch-up's buffers. The watcher
                    // leaves, and joins again from its position once the caller has read this batch.
                    () = self.feed.share.wanted_back() => {
                        drop(deliveries);
                        return sending.await;
                    }
                }
            }
            if !matches!(self.feed.ring.borrow().step(*cursor), Step::CatchUp) {
                break;
            }
        }
        Ok(())
    }

    async fn send_batch(
        &self,
        output: &mpsc::Sender<Bytes>,
        batch: &Batch,
        cursor: &mut Cursor,
    ) -> Result<()> {
        for text in batch.after(cursor.position) {
            self.send(output, text).await?;
        }
        cursor.position = cursor.position.max(batch.to_ts);
        Ok(())
    }

    /// Sends whole lines, and waits until they have left, so that a slow caller holds only one text.
    /// This needs no timeout, because the node closes a connection that is not read.
    async fn send(&self, output: &mpsc::Sender<Bytes>, text: Bytes) -> Result<()> {
        guards::check_enabled(&self.gateway.settings)?;
        output.send(text).await.map_err(|_| stopped())?;
        // Wait until the response's body has sent `text`. The channel to the body holds one item,
        // and the body takes the next only when it has finished the previous one. So send an empty
        // item, and wait until that has been taken too.
        output.send(Bytes::new()).await.map_err(|_| stopped())?;
        output.reserve().await.map(drop).map_err(|_| stopped())
    }
}

fn stopped() -> Problem {
    Code::Unavailable.because("the node is stopping: resume the watch on another node with `since`")
}
