//! The task that sends one caller its events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use strata_client::txn::{PastRead, Time, Version};
use strata_client::{Scan, Timestamp, TxnClient};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use super::WATCHERS_MAX;
use super::batch::{ALWAYS, Batches, Event, version};
use super::feed::Feed;
use super::ring::{Cursor, Step};
use crate::clients::Clients;
use crate::json::{self, Data, Text};
use crate::problem::{Code, Problem, Result};
use crate::{Gateway, guards};

/// How long a watch may take to begin.
const BEGIN_TIME: Duration = Duration::from_secs(15);
/// A watcher that accepts no chunk for this long is closed.
const BLOCKED_TIME: Duration = Duration::from_secs(10);
/// A chunk ends with the line that reaches this size.
const CHUNK_BYTES: usize = 64 << 10;
/// A stream is silent for at most this long, so that callers and proxies can detect a dead one.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// While its feed is idle, a watcher repeats its last `resolved` line after this long.
const REPEAT_TIME: Duration = Duration::from_secs(5);

/// Where a watch begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Now,
    /// Now, after all existing keys.
    Snapshot,
    Since(Version),
}

/// One caller's watch.
pub(crate) struct Watcher {
    gateway: Arc<Gateway>,
    client: TxnClient,
    range: Scan,
    start: Start,
    feed: Arc<Feed>,
    first: Cursor,
    _permit: OwnedSemaphorePermit,
}

impl Watcher {
    pub(crate) async fn join(
        gateway: &Arc<Gateway>,
        clients: &Clients,
        range: &Scan,
        start: Start,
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
        let feed = gateway.watches.feed(clients, range);
        let since = match start {
            Start::Since(version) => Some(version.timestamp().version()),
            Start::Now | Start::Snapshot => None,
        };
        let mut ring = feed.ring.clone();
        let begun = ring.wait_for(|ring| ring.has_begun || ring.failure.is_some());
        let number = match timeout(BEGIN_TIME, begun).await {
            Ok(Ok(ring)) => match &ring.failure {
                Some(failure) => return Err(failure.clone()),
                None => ring.number_after(since.unwrap_or(u64::MAX)),
            },
            _ => {
                return Err(Code::Unavailable.because(
                    "the watch did not begin in time: see `strata status`, and try again",
                ));
            }
        };
        let position = match since {
            Some(since) => since,
            None => clients.txn.timestamp().await?.version(),
        };
        Ok(Self {
            gateway: gateway.clone(),
            client: clients.txn.clone(),
            range: range.clone(),
            start,
            feed,
            first: Cursor { number, position },
            _permit: permit,
        })
    }

    /// Starts the task, and returns its lines. The last one says why it has ended.
    pub(crate) fn into_body(self) -> Body {
        let (output, chunks) = mpsc::channel(1);
        let mut stopping = self.gateway.settings.stopping.clone();
        let task = tokio::spawn(async move {
            tokio::select! {
                Err(problem) = self.run(&output) => problem,
                () = output.closed() => stopped(),
                _ = stopping.wait_for(|is_stopping| *is_stopping) => stopped(),
            }
        });
        let lines = stream::unfold(chunks, |mut chunks| async move {
            let chunk = timeout(SILENCE_MAX, chunks.recv())
                .await
                .unwrap_or_else(|_| {
                    Some(json::line(&Event::Stalled {
                        detail: "the cluster is slow, or this node has many watches".into(),
                    }))
                });
            Some((chunk?, chunks))
        });
        let last = stream::once(task)
            .map(|ended| json::line(&Event::Error(ended.unwrap_or_else(|_| stopped()))));
        Body::from_stream(lines.chain(last).map(Ok::<_, Infallible>))
    }

    async fn run(&self, output: &mpsc::Sender<Bytes>) -> Result<Infallible> {
        Box::pin(self.begin(output)).await?;
        let mut ring = self.feed.ring.clone();
        let (mut cursor, mut is_stalled) = (self.first, false);
        loop {
            let step = ring.borrow_and_update().step(cursor);
            match step {
                Step::Send(batch) => {
                    for text in batch.after(cursor.position) {
                        self.send(output, text).await?;
                    }
                    is_stalled = batch.timestamps.last() == Some(&ALWAYS);
                    cursor.number += 1;
                    cursor.position = cursor.position.max(batch.to_ts);
                }
                Step::CatchUp(target) => {
                    Box::pin(self.catch_up(output, cursor.position, target.position)).await?;
                    cursor = target;
                }
                Step::Fail(problem) => return Err(problem),
                Step::Wait => match timeout(REPEAT_TIME, ring.changed()).await {
                    Ok(changed) => changed.map_err(|_| stopped())?,
                    // A repeated line would look like a recovery.
                    Err(_) if is_stalled => {}
                    Err(_) => self.send_resolved(output, cursor.position).await?,
                },
            }
        }
    }

    /// Sends the lines up to the first `resolved`.
    async fn begin(&self, output: &mpsc::Sender<Bytes>) -> Result<()> {
        let watches = &self.gateway.watches;
        let timestamp = Timestamp::from_version(self.first.position);
        let history = self.client.history(timestamp).await?;
        if self.start == Start::Snapshot {
            let past =
                PastRead::begin(&self.client, &self.range, Time::At(self.first.position)).await?;
            let snapshot = self.client.snapshot(timestamp);
            let mut pages = snapshot.pages(self.range.clone())?;
            while let Some(items) = self.gateway.scans.run(pages.next_items()).await?? {
                let mut text = watches.budget.buffer();
                for item in items {
                    text.push_line(&Event::Put {
                        key: Data(item.key),
                        value: Data(item.value),
                        version: Text(history.version(item.committed)),
                    })?;
                }

                self.send(output, text.freeze()).await?;
            }
            past.confirm().await?;
        }
        self.send_resolved(output, self.first.position).await
    }

    async fn send_resolved(&self, output: &mpsc::Sender<Bytes>, position: u64) -> Result<()> {
        let version = version(&self.client, Timestamp::from_version(position)).await?;
        self.send(output, json::line(&Event::Resolved { version }))
            .await
    }

    async fn catch_up(
        &self,
        output: &mpsc::Sender<Bytes>,
        mut position: u64,
        until: u64,
    ) -> Result<()> {
        let opening = Batches::open(
            &self.gateway.watches,
            &self.client,
            &self.range,
            position,
            Some(until),
        );
        let (mut batches, _) = self.in_turn(opening).await?;
        while position < until {
            let batch = self.in_turn(batches.next()).await?;
            position = batch.to_ts;
            self.send(output, batch.text).await?;
        }
        Ok(())
    }

    /// Runs one step of catching up. Sending is not part of the turn, so a slow caller delays no other.
    async fn in_turn<T>(&self, read: impl Future<Output = T>) -> T {
        let _turn = self.gateway.watches.catch_ups.acquire().await;
        read.await
    }

    /// Sends whole lines, so that another one may follow any chunk.
    async fn send(&self, output: &mpsc::Sender<Bytes>, mut text: Bytes) -> Result<()> {
        guards::check_enabled(&self.gateway.settings)?;
        while !text.is_empty() {
            let excess = text
                .iter()
                .skip(CHUNK_BYTES)
                .position(|byte| *byte == b'\n');
            let chunk = text.split_to(excess.map_or(text.len(), |excess| CHUNK_BYTES + excess + 1));
            output
                .send_timeout(chunk, BLOCKED_TIME)
                .await
                .map_err(|_| {
                    Code::Unavailable.because(format!(
                        "the watch was not read for {} s: resume it with `since`",
                        BLOCKED_TIME.as_secs()
                    ))
                })?;
        }
        Ok(())
    }
}

fn stopped() -> Problem {
    Code::Unavailable.because("the node is stopping: resume the watch on another node with `since`")
}
