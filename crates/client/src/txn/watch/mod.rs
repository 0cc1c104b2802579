//! Turns the rounds of a feed into a stream of events in timestamp order.
//!
//! Versions wait in a buffer until their timestamp is resolved. A full buffer drops its newest versions
//! and lowers its *horizon*. Once the watch has reached the horizon, a new feed reads them again.

mod schedule;

use std::collections::BTreeMap;
use std::time::Duration;
use strata_proto::refusal::WATCHED_DELETED;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};

use super::continuity::Continuity;
use super::feed::{
    Blocker, Erasure, Feed, FeedError, FeedOptions, FeedPage, FeedPosition, FeedRange, HeldSurveys,
    Sink, await_erasures, list_erasures,
};
use super::keys::encode;
use super::{TxnClient, TxnError, TxnResult};
use crate::{Scan, Timestamp};

/// How long stores keep their journals after a round.
const JOURNAL_TIME: Duration = Duration::from_secs(60);
/// Minimum interval between `Resolved` events while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A watch reports a stall after each such time without progress.
const STALL_TIME: Duration = Duration::from_secs(10);
/// How far `since` may lie in the future, as commit timestamps can.
const AHEAD_MS_MAX: i64 = 1000;
/// A watch fails after its buffer has overflowed this often without the backlog shrinking.
const FUTILE_PASSES_MAX: u32 = 3;
/// The memory that a buffered version takes, besides its key and value.
const VERSION_BYTES: usize = 160;

/// The events of [`TxnClient::watch`]. The stream reads the cluster only while it is polled. It
/// waits out outages, and ends after an error.
pub type Watch = BoxStream<'static, TxnResult<WatchEvent>>;

/// The settings of a watch.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct WatchOptions {
    /// Report the commits after this timestamp, which must be within `gc.life-time`. By default, the
    /// watch begins now.
    pub since: Option<Timestamp>,
    /// End the stream once this timestamp is resolved.
    pub until: Option<Timestamp>,
    /// How long changes are batched under load, and how often the cluster is polled while it cannot
    /// push them. The default is 100 ms, and the maximum 30 s.
    pub interval: Duration,
    /// The memory for sorting, which must hold the changes of one timestamp. The default is 128 MiB.
    pub buffer_bytes: usize,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            since: None,
            until: None,
            interval: Duration::from_millis(100),
            buffer_bytes: 128 << 20,
        }
    }
}

/// An event of a watch. Events are ordered by timestamp, and puts and deletions then by key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A transaction has written a key.
    Put {
        /// The commit timestamp.
        ts: Timestamp,
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// A transaction has deleted a key, or the key has expired.
    Delete {
        /// The commit timestamp.
        ts: Timestamp,
        /// The key.
        key: Bytes,
        /// Whether the key's TTL was the cause.
        expired: bool,
    },
    /// A range deletion may have removed keys, with events that were not yet reported. Read the
    /// range again.
    Erased {
        /// The event's place in the stream, which may precede the deletion.
        ts: Timestamp,
        /// The first key.
        start: Bytes,
        /// The exclusive end. An empty end is unbounded.
        end: Bytes,
    },
    /// All events up to this timestamp are reported. A watch `since` it misses nothing.
    Resolved(Timestamp),
    /// The watch has made no progress for ten seconds, for this reason. It keeps trying.
    Stalled(String),
}

/// Lets many watches share a rate of rounds and a memory budget.
pub trait WatchLimits: Send + Sync {
    /// Waits until the watch may run another round.
    fn next_round(&mut self) -> BoxFuture<'_, ()>;

    /// Waits until the watch may read a change that a store has reported.
    fn next_woken_round(&mut self) -> BoxFuture<'_, ()> {
        self.next_round()
    }

    /// Returns how long the next round may be postponed while the regions seem unchanged. It is
    /// called after each round, and repeatedly while the watch is idle.
    fn idle_time(&mut self) -> Duration;

    /// Reports whether the watch is *at rest*: it has delivered all that it has read, its last round
    /// was complete and left nothing pending, and it is listening for the stores' reports.
    fn set_at_rest(&mut self, _is_at_rest: bool) {}

    /// Reserves the memory to keep a survey at this many stores. Without it, the watch polls.
    fn reserve_surveys(&mut self, _stores: usize) -> bool {
        true
    }

    /// Reports the size of the buffer. An error ends the watch.
    fn resize(&mut self, bytes: usize) -> TxnResult<()>;
}

impl TxnClient {
    /// Watches the keys that start with `prefix`. This needs only a read grant.
    ///
    /// To keep a copy of the keys, call this first, and then scan them at `since`.
    ///
    /// ```no_run
    /// use strata_client::kv::TryStreamExt;
    /// use strata_client::txn::{TxnClient, TxnResult, WatchEvent, WatchOptions};
    ///
    /// # async fn example(client: TxnClient) -> TxnResult<()> {
    /// let mut events = client.watch(b"jobs/", WatchOptions::default()).await?;
    /// while let Some(event) = events.try_next().await? {
    ///     if let WatchEvent::Put { key, .. } = event {
    ///         println!("new job {key:?}");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] if `since` is
    /// in the future or after `until`. The stream fails with `Refused` if it lacks a grant, falls
    /// more than `gc.life-time` behind, or its keyspace or cluster is deleted, replaced or reverted.
    pub async fn watch(&self, prefix: &[u8], options: WatchOptions) -> TxnResult<Watch> {
        watch_within(self, Scan::prefix(prefix), options, None).await
    }

    /// Watches the keys with start ≤ key < end. An empty `end` means no upper bound.
    ///
    /// # Errors
    /// Same as [`Self::watch`].
    pub async fn watch_range(
        &self,
        start: &[u8],
        end: &[u8],
        options: WatchOptions,
    ) -> TxnResult<Watch> {
        watch_within(self, Scan::range(start, end), options, None).await
    }
}

/// Like [`TxnClient::watch_range`], but within shared limits.
pub async fn watch_within(
    client: &TxnClient,
    scan: Scan,
    options: WatchOptions,
    limits: Option<Box<dyn WatchLimits>>,
) -> TxnResult<Watch> {
    // The record of erasures must begin before the watch does, and the first call begins it.
    list_erasures(client, u64::MAX).await?;
    let now = client.timestamp().await?;
    let since = options.since.unwrap_or(now);
    let until_ts = options.until.map_or(u64::MAX, |until| until.version());
    let invalid = |text: &str| Err(TxnError::InvalidArgument(text.into()));
    if since.physical > now.physical + AHEAD_MS_MAX {
        return invalid("the watch begins in the future: choose an earlier time");
    }
    if since.version() > until_ts {
        return invalid("the watch ends before it begins: choose an earlier beginning");
    }

    let range = client.api.feed_range(&scan)?;
    let watcher = Watcher {
        continuity: Continuity::begin(client, options.since).await?,
        has_ended: false,
        outlook: Outlook::Unknown,
        held: HeldSurveys::default(),
        client: client.clone(),
        range,
        interval: options.interval.min(JOURNAL_TIME / 2),
        backlog: u64::MAX,
        futile_passes: 0,
        until_ts,
        feed: None,
        buffer: Buffer {
            versions: BTreeMap::new(),
            bytes: 0,
            commits: 0,
            bytes_max: options.buffer_bytes,
            horizon: until_ts,
            limits,
        },
        erasures: Vec::new(),
        resolved_ts: since.version(),
        owes_resolved: since.version() == until_ts,
        paced_at: Duration::ZERO,
        round_at: Duration::ZERO,
        resolved_at: Duration::ZERO,
        stalled_at: client.backend().now() + STALL_TIME,
    };
    await_erasures(client, &watcher.range).await?;
    let events = stream::try_unfold(watcher, |mut watcher| async move {
        Ok(watcher.next().await?.map(|event| (event, watcher)))
    });
    Ok(events.boxed())
}

/// The state in which the last round has left the watch. It decides when the next round runs.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Outlook {
    /// The last round was incomplete, or dropped later versions because they were beyond the
    /// buffer's horizon. Its cursors then cannot show whether anything is left to read, so the
    /// watch does not wait for a report.
    #[default]
    Unknown,
    /// The last round read commits that it could not deliver yet. No store will report them again,
    /// so the next round must not wait for a report.
    Behind,
    /// The last round left something that may change without any commit, such as a lock that
    /// expires. The watch therefore keeps polling.
    Unsettled,
    /// The last round left nothing pending, so the watch can wait until a store reports a change.
    Current,
}

struct Watcher {
    continuity: Continuity,
    /// Whether a round has covered the deletion of the keyspace.
    has_ended: bool,
    outlook: Outlook,
    held: HeldSurveys,
    client: TxnClient,
    range: FeedRange,
    interval: Duration,
    until_ts: u64,
    feed: Option<Feed>,
    buffer: Buffer,
    /// How far the watch was behind at its last horizon, as a difference of timestamps.
    backlog: u64,
    futile_passes: u32,
    /// The erasures to report, latest first. `last_ts` is the timestamp of the event.
    erasures: Vec<Erasure>,
    /// Events up to this timestamp may be reported.
    resolved_ts: u64,
    owes_resolved: bool,
    /// The earliest time at which a reported change may start the next round.
    paced_at: Duration,
    /// When the next poll, `Resolved` event and `Stalled` event are due.
    round_at: Duration,
    resolved_at: Duration,
    stalled_at: Duration,
}

impl Watcher {
    async fn next(&mut self) -> TxnResult<Option<WatchEvent>> {
        loop {
            if let Some(event) = self.take_event() {
                self.buffer.report_size()?;
                self.owes_resolved = true;
                return Ok(Some(event));
            }
            if std::mem::take(&mut self.owes_resolved) {
                self.resolved_at = self.client.backend().now() + IDLE_INTERVAL;
                return Ok(Some(WatchEvent::Resolved(Timestamp::from_version(
                    self.resolved_ts,
                ))));
            }
            if self.resolved_ts == self.until_ts {
                return Ok(None);
            }
            if self.has_ended {
                return Err(TxnError::Refused(WATCHED_DELETED.then("")));
            }
            self.await_round().await;
            // A round's future is large, and a node has thousands of watches that are idle.
            if let Some(reason) = Box::pin(self.run_round()).await? {
                return Ok(Some(WatchEvent::Stalled(reason)));
            }
        }
    }

    fn take_event(&mut self) -> Option<WatchEvent> {
        let api = self.client.api;
        let first = self
            .buffer
            .versions
            .first_entry()
            .filter(|first| first.key().0 <= self.resolved_ts);
        let next_ts = first
            .as_ref()
            .map_or(self.resolved_ts, |first| first.key().0);
        if let Some(erasure) = self.erasures.pop_if(|erasure| erasure.last_ts <= next_ts) {
            return Some(WatchEvent::Erased {
                ts: Timestamp::from_version(erasure.last_ts),
                start: api.user_key(&erasure.start_key),
                end: api.user_key(&erasure.end_key),
            });
        }
        let ((ts, key), (value, expired)) = first?.remove_entry();
        self.buffer.bytes -= version_bytes(&key, value.as_ref());
        let (ts, key) = (Timestamp::from_version(ts), api.user_key(&key));
        Some(match value {
            Some(value) => WatchEvent::Put { ts, key, value },
            None => WatchEvent::Delete { ts, key, expired },
        })
    }

    /// Runs the next round, and returns the reason of a stall that should be reported.
    async fn run_round(&mut self) -> TxnResult<Option<String>> {
        let (backend, from_ts) = (self.client.backend(), self.resolved_ts);
        if self.futile_passes == FUTILE_PASSES_MAX {
            return Err(TxnError::InvalidArgument(
                "the watch cannot catch up: enlarge its buffer, or read it faster".into(),
            ));
        }

        if from_ts == self.buffer.horizon {
            (self.feed, self.buffer.horizon) = (None, self.until_ts);
        }
        let began = backend.now();
        self.round_at = began.saturating_add(self.interval);
        let feed = self.feed.get_or_insert_with(|| {
            let position = FeedPosition {
                resolved_ts: from_ts,
                ..FeedPosition::default()
            };
            let options = FeedOptions {
                journal_time: JOURNAL_TIME,
                recopies_all_versions: false,
                page_records_max: 0,
            };
            Feed::new(
                self.client.clone(),
                vec![self.range.clone()],
                position,
                options,
            )
        });
        let was_deleted = self.continuity.is_deleted;
        // Each event waits for two calls to the scheduler: the list of erasures, and the check that
        // the reads came from this cluster's history. They run together to save a round trip. A
        // round that finds erasures reads again, and must then be checked again.
        let mut checked = None;
        let check = async { checked = Some(self.continuity.check(&self.client, true).await) };
        let round = feed.round_then(&mut self.buffer, check).await;
        let is_complete = round.as_ref().is_ok_and(|round| round.is_complete);
        let checked = match (checked, &round) {
            (Some(checked), Ok(round)) if is_complete && round.erasures.is_empty() => checked,
            _ => self.continuity.check(&self.client, is_complete).await,
        };
        let mut round = match checked {
            // Without the check, the round counts for nothing.
            Err(TxnError::Unavailable(reason)) if is_complete => {
                return Ok(self.stall(Some(Blocker::Unavailable(reason))));
            }
            Ok(_) | Err(TxnError::Unavailable(_)) => round.map_err(refusal)?,
            Err(error) => return Err(error),
        };
        self.has_ended = was_deleted && is_complete;
        if self.buffer.horizon <= from_ts {
            return Err(TxnError::InvalidArgument(format!(
                "the changes at timestamp {} exceed the watch's buffer: enlarge it",
                from_ts + 1
            )));
        }
        self.resolved_ts = round.resolved_ts.min(self.buffer.horizon);
        if self.buffer.horizon == self.until_ts {
            self.backlog = u64::MAX;
        } else if self.resolved_ts == self.buffer.horizon {
            let backlog = round
                .began_ts
                .min(self.until_ts)
                .saturating_sub(self.resolved_ts);
            self.futile_passes = if backlog < self.backlog {
                0
            } else {
                self.futile_passes + 1
            };
            self.backlog = backlog;
        }
        if round.is_complete {
            self.erasures.append(&mut round.erasures);
        }
        // An erasure may have removed earlier versions, so it precedes the next `Resolved` event even
        // if its own timestamp is later.
        // Within limits, it precedes all events, because the gateway may resolve parts of a round.
        let latest_ts = if self.buffer.limits.is_some() {
            from_ts
        } else {
            self.resolved_ts
        };
        for erasure in &mut self.erasures {
            erasure.last_ts = erasure.last_ts.min(latest_ts).max(from_ts + 1);
        }
        self.erasures
            .sort_by_key(|erasure| std::cmp::Reverse(erasure.last_ts));
        self.outlook = if !round.is_complete || self.resolved_ts == self.buffer.horizon {
            Outlook::Unknown
        } else if round.highest_ts > round.began_ts {
            Outlook::Behind
        } else if self.resolved_ts >= round.began_ts
            && self.buffer.horizon == u64::MAX
            && self.erasures.is_empty()
        {
            Outlook::Current
        } else {
            Outlook::Unsettled
        };
        let (blocker, now) = (round.blocker.take(), backend.now());
        feed.advance(round);
        self.pace(began);
        if self.resolved_ts > from_ts {
            self.owes_resolved = now >= self.resolved_at || self.resolved_ts == self.buffer.horizon;
            self.stalled_at = now + STALL_TIME;
        }
        Ok(self.stall(blocker))
    }

    /// Returns the reason of a stall, if its report is due.
    fn stall(&mut self, blocker: Option<Blocker>) -> Option<String> {
        let now = self.client.backend().now();
        if now < self.stalled_at {
            return None;
        }
        self.stalled_at = now + STALL_TIME;
        blocker.map(|blocker| blocker.to_string())
    }
}

struct Buffer {
    /// Values by commit timestamp and key.
    /// Each has its value, unless it is a deletion, and whether it has an expiry time.
    versions: BTreeMap<(u64, Bytes), (Option<Bytes>, bool)>,
    bytes: usize,
    bytes_max: usize,
    /// How many commits the current round has read.
    commits: u32,
    /// Later versions are dropped.
    horizon: u64,
    limits: Option<Box<dyn WatchLimits>>,
}

impl Buffer {
    fn report_size(&mut self) -> TxnResult<()> {
        let limits = self.limits.as_mut();
        limits.map_or(Ok(()), |limits| limits.resize(self.bytes))
    }
}

impl Sink for Buffer {
    type Error = FeedError;

    async fn page(&mut self, page: FeedPage) -> Result<(), FeedError> {
        for range in &page.cleared {
            self.versions.retain(|(_, key), (value, _)| {
                let is_erased = strata_keys::range_contains(&range.start, &range.end, &encode(key));
                if is_erased {
                    self.bytes -= version_bytes(key, value.as_ref());
                }
                !is_erased
            });
        }
        // Concurrent commits can share a timestamp, so count versions unless all have the same one.
        let commits = match page
            .changes
            .array_windows()
            .all(|[a, b]| a.commit_ts == b.commit_ts)
        {
            true => page.changes.len().min(1),
            false => page.changes.len(),
        };
        self.commits = self.commits.saturating_add(commits as u32);
        for change in page.changes {
            // Without copies, one small version would keep its whole page in memory.
            let key = Bytes::copy_from_slice(&change.key);
            let value = change.value.as_deref().map(Bytes::copy_from_slice);
            let bytes = version_bytes(&key, value.as_ref());
            self.versions
                .entry((change.commit_ts, key))
                .or_insert_with(|| {
                    self.bytes += bytes;
                    (value, change.expires_at_ms != 0)
                });
        }
        while let Some(last) = self.versions.last_entry()
            && (self.bytes > self.bytes_max || last.key().0 > self.horizon)
        {
            let ((ts, key), (value, _)) = last.remove_entry();
            self.bytes -= version_bytes(&key, value.as_ref());
            self.horizon = self.horizon.min(ts.saturating_sub(1));
        }
        Ok(self.report_size()?)
    }
}

fn version_bytes(key: &Bytes, value: Option<&Bytes>) -> usize {
    VERSION_BYTES + key.len() + value.map_or(0, Bytes::len)
}

fn refusal(error: FeedError) -> TxnError {
    match error {
        FeedError::Txn(error) => error,
        other => TxnError::Refused(other.to_string()),
    }
}
