//! Encodes the events of a watch as JSON lines, in batches.
//!
//! Many watchers send the same events, so a batch is encoded once and shared. But a watcher may
//! begin in the middle of a batch, and must not receive changes that it already has. A batch
//! therefore records the timestamp of each line. If it has changes at 11, 15 and 16, a watcher that
//! resumes from 15 skips the first two lines.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use serde::Serialize;
use strata_client::internal::{WatchLimits, watch_within};
use strata_client::txn::{TxnResult, Version, Watch, WatchEvent, WatchOptions};
use strata_client::{Scan, Timestamp, TxnClient, TxnError};
use tokio::sync::{oneshot, watch};

use super::Watches;
use crate::budget::{MemoryBudget, Reservation, exhausted};
use crate::document::Document;
use crate::json::{Data, Text};
use crate::problem::{Code, Problem, Result};
use crate::wait_memory::{SURVEY_BYTES, SURVEYS_INCLUDED};

/// A batch that has reached this size ends before the next timestamp. The changes of one timestamp
/// stay in one batch, because a watcher can resume only between timestamps.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// Returns the size of the next batch of a catch-up, or page of a snapshot, whose earlier ones have had
/// `sent_bytes`. A caller that stops reading keeps one in memory, so they grow only as it reads.
pub(super) fn batch_bytes(sent_bytes: usize) -> usize {
    (sent_bytes / 4).clamp(BATCH_BYTES / 16, BATCH_BYTES)
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(super) enum Event {
    Put {
        key: Data,
        value: Data,
        version: Text<Version>,
    },
    Delete {
        key: Data,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        expired: bool,
        version: Text<Version>,
    },
    Erased {
        start: Data,
        end: Data,
        version: Text<Version>,
    },
    Resolved {
        version: Text<Version>,
    },
    Stalled {
        detail: String,
    },
    Error(Problem),
}

/// The events after `from_ts` and up to `to_ts`. It ends with a `resolved` or `stalled` line.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) from_ts: u64,
    pub(super) to_ts: u64,
    /// The packed text of a [`Document`].
    pub(super) text: Bytes,
    /// The timestamp of each line or [`ALWAYS`], and its length.
    pub(super) lines: Vec<(u64, usize)>,
}

/// Takes the place of the timestamp for the lines that no watcher skips: stalls and erasures.
///
/// An erasure (a range deletion) can appear in the stream at an earlier timestamp than the moment
/// at which its keys disappear. A watcher that took its snapshot in between has those keys. If it
/// skipped the erasure as old, it would keep them forever.
const ALWAYS: u64 = u64::MAX;

impl Batch {
    pub(super) fn has_erasure(&self) -> bool {
        self.lines.iter().rev().skip(1).any(|(ts, _)| *ts == ALWAYS)
    }

    /// Returns the timestamp of the last put or deletion, or 0.
    pub(super) fn changed_ts(&self) -> u64 {
        let mut changes = self.lines.iter().rev().skip(1).map(|(ts, _)| *ts);
        changes.find(|ts| *ts != ALWAYS).unwrap_or(0)
    }

    pub(super) fn is_stalled(&self) -> bool {
        matches!(self.lines.last(), Some((ALWAYS, _)))
    }

    /// Returns the lines for a watcher that has all events up to `position`.
    pub(super) fn after(&self, position: u64) -> Vec<Bytes> {
        assert!(
            self.from_ts <= position,
            "a batch from {} follows {position}",
            self.from_ts
        );
        // Planted fault: repeats the lines that the watcher already has.
        if position == self.from_ts || strata_planted_faults::planted!(WatcherGetsWholeBatch) {
            return vec![self.text.clone()];
        }
        let mut parts = Vec::new();
        let mut rest = self.text.clone();
        for &(ts, length) in &self.lines {
            if ts != ALWAYS && ts > position {
                parts.push(rest);
                break;
            }
            let line = rest.split_to(length);
            parts.extend((ts == ALWAYS).then_some(line));
        }
        parts
    }
}

/// The keys that a feed follows.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) watches: Arc<Watches>,
    pub(super) client: TxnClient,
    pub(super) range: Scan,
}

/// Whether the gateway runs a watch of the Rust client as a shared feed or as a catch-up. That
/// decides the watch's memory budget, and how often it runs a round.
pub(super) enum Role {
    /// A feed, with the flag that shows whether it is at rest.
    Feed(watch::Sender<bool>),
    /// A catch-up with its memory and the size of its buffer. It never idles, so that it ends soon.
    CatchUp(Arc<MemoryBudget>, usize),
}

/// A watch of the client, which is read batch by batch.
pub(super) struct Batches {
    watches: Arc<Watches>,
    budget: Arc<MemoryBudget>,
    buffer_bytes: usize,
    client: TxnClient,
    events: Watch,
    /// The first event of the next batch.
    next: Option<(u64, Event)>,
    resolved_ts: u64,
}

impl Batches {
    /// Starts a watch of the changes after `since`. Also returns a signal for the end of its first
    /// round. Only that round shows whether the user may read the range, so a caller awaits it
    /// before reporting success.
    pub(super) async fn open(
        source: &Source,
        since: u64,
        role: Role,
    ) -> Result<(Self, oneshot::Receiver<()>)> {
        let Source {
            watches,
            client,
            range,
        } = source;
        let (budget, buffer_bytes, is_at_rest) = match role {
            Role::Feed(flag) => (watches.budget.clone(), watches.buffer_bytes, Some(flag)),
            Role::CatchUp(budget, bytes) => (budget, bytes.min(watches.buffer_bytes), None),
        };
        let mut options = WatchOptions::default();
        options.since = Some(Timestamp::from_version(since));
        options.buffer_bytes = options.buffer_bytes.min(buffer_bytes);
        let (first_round, signal) = oneshot::channel();
        let limits = Box::new(Limits {
            watches: watches.clone(),
            is_at_rest,
            buffer: budget.reservation(),
            surveys: watches.memory.budget.reservation(),
            first_round: Some(first_round),
        });
        let batches = Self {
            events: watch_within(client, range.clone(), options, Some(limits)).await?,
            watches: watches.clone(),
            budget,
            buffer_bytes,
            client: client.clone(),
            resolved_ts: since,
            next: None,
        };
        Ok((batches, signal))
    }

    /// Returns the next batch, which ends before the next timestamp once it has `bytes`.
    pub(super) async fn next(&mut self, bytes: usize) -> Result<Batch> {
        let from_ts = self.resolved_ts;
        let mut output = Document::new(&self.budget);
        let mut lines = Vec::new();
        let mut latest_ts = from_ts;
        loop {
            let (mut ts, mut event) = match self.next.take() {
                Some(next) => next,
                None => self.read_event().await?,
            };
            if ts != ALWAYS && ts > latest_ts && output.packed_len() >= bytes {
                self.next = Some((ts, event));
                ts = latest_ts;
                event = Event::Resolved {
                    version: version(&self.client, Timestamp::from_version(ts)).await?,
                };
            }
            let start = output.packed_len();
            output.push_line(&event).map_err(|problem| {
                // The batch has run out of memory. Waiting for more usually helps, but a batch
                // above this size may never fit beside the watch's buffer. The watcher is then told
                // to take a new snapshot instead.
                let bytes_max = (self.budget.limit - self.buffer_bytes)
                    .min(self.watches.buffer_bytes)
                    - BATCH_BYTES;
                match problem.code == Code::TooLarge || start > bytes_max {
                    true => too_many_changes(),
                    false => problem,
                }
            })?;
            lines.push((ts, output.packed_len() - start));
            if ts != ALWAYS {
                latest_ts = ts;
            }
            if matches!(event, Event::Resolved { .. } | Event::Stalled { .. }) {
                self.resolved_ts = latest_ts;
                return Ok(Batch {
                    from_ts,
                    to_ts: latest_ts,
                    text: output.freeze(),
                    lines,
                });
            }
        }
    }

    async fn read_event(&mut self) -> Result<(u64, Event)> {
        loop {
            let event = self.events.try_next().await.map_err(|error| match error {
                TxnError::InvalidArgument(_) if self.buffer_bytes < self.watches.buffer_bytes => {
                    exhausted()
                }
                TxnError::InvalidArgument(_) => too_many_changes(),
                // This comes only from `Limits::resize`.
                TxnError::TooLarge => exhausted(),
                error => error.into(),
            })?;
            let client = &self.client;
            let line = match event.expect("only `until` or an error ends a watch") {
                WatchEvent::Put { ts, key, value } => (
                    ts.version(),
                    Event::Put {
                        key: Data(key),
                        value: Data(value),
                        version: version(client, ts).await?,
                    },
                ),
                WatchEvent::Delete { ts, key, expired } => (
                    ts.version(),
                    Event::Delete {
                        key: Data(key),
                        expired,
                        version: version(client, ts).await?,
                    },
                ),
                WatchEvent::Erased { ts, start, end } => (
                    ALWAYS,
                    Event::Erased {
                        start: Data(start),
                        end: Data(end),
                        version: version(client, ts).await?,
                    },
                ),
                WatchEvent::Resolved(ts) => (
                    ts.version(),
                    Event::Resolved {
                        version: version(client, ts).await?,
                    },
                ),
                // A node that is cut off cannot continue the watch, so the caller should move to
                // another node. But a node also counts as cut off for a moment after it was frozen.
                // The watch therefore ends only if it has stalled too.
                WatchEvent::Stalled(_) if (self.watches.is_cut_off)() => {
                    return Err(Code::Unavailable.because("the node cannot reach a majority: resume the watch on another node with `since`"));
                }
                WatchEvent::Stalled(detail) => (ALWAYS, Event::Stalled { detail }),
                _ => continue,
            };
            return Ok(line);
        }
    }
}

/// Returns the error for changes that exceed a watch's buffer. An HTTP caller cannot enlarge that
/// buffer, so the advice is to take a new snapshot, which skips those changes.
fn too_many_changes() -> Problem {
    Code::Gone.because("the changes exceed the memory of a watch: take a new snapshot")
}

pub(super) async fn version(client: &TxnClient, timestamp: Timestamp) -> Result<Text<Version>> {
    Ok(Text(client.history(timestamp).await?.version(timestamp)))
}

struct Limits {
    watches: Arc<Watches>,
    /// The flag of a feed. A catch-up has none, because it never idles.
    is_at_rest: Option<watch::Sender<bool>>,
    buffer: Reservation,
    /// The memory of the surveys beyond [`SURVEYS_INCLUDED`].
    surveys: Reservation,
    first_round: Option<oneshot::Sender<()>>,
}

impl WatchLimits for Limits {
    fn idle_time(&mut self) -> Duration {
        if let Some(signal) = self.first_round.take() {
            let _ = signal.send(());
        }
        match self.is_at_rest {
            Some(_) => self.watches.idle_time(),
            None => Duration::ZERO,
        }
    }

    fn next_round(&mut self) -> BoxFuture<'_, ()> {
        self.watches.polls.wait(&self.watches.environment).boxed()
    }

    fn next_woken_round(&mut self) -> BoxFuture<'_, ()> {
        self.watches
            .woken_rounds
            .wait(&self.watches.environment)
            .boxed()
    }

    fn set_at_rest(&mut self, is_at_rest: bool) {
        if let Some(flag) = &self.is_at_rest {
            flag.send_replace(is_at_rest);
        }
    }

    fn reserve_surveys(&mut self, stores: usize) -> bool {
        let further = stores.saturating_sub(SURVEYS_INCLUDED);
        self.surveys.resize(further * SURVEY_BYTES).is_ok()
    }

    fn resize(&mut self, bytes: usize) -> TxnResult<()> {
        self.buffer.resize(bytes).map_err(|_| TxnError::TooLarge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_within_a_batch_skips_earlier_lines_but_no_erasure() {
        let batch = Batch {
            from_ts: 10,
            to_ts: 20,
            text: "a\nerased\nb\nc\nresolved\n".into(),
            lines: vec![(11, 2), (ALWAYS, 7), (15, 2), (16, 2), (20, 9)],
        };
        assert_eq!(batch.after(10).concat(), batch.text);
        assert_eq!(batch.after(15).concat(), b"erased\nc\nresolved\n");
        assert_eq!(batch.after(20).concat(), b"erased\n");
    }
}
