//! Publishes rounds as log entries. A large round spans several, and only its last one moves the position.

use std::time::Duration;

use bytes::Bytes;
use strata_client::Refusal;
use strata_client::internal::feed::{FeedError, Round, Sink};
use strata_keys::ends_before;
use strata_proto::stratapb::{ArchiveHeader, FeedPage, FeedSpace, Version1Use};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Follower, OBJECT_BYTES, RETRY_PAUSE, Source, Task};
use crate::repository::format::{Base, Entry, Hint, Manifest, Object, Pages, RoundEnd};
use crate::repository::status::intervals;
use crate::repository::{Name, Uncertain, between, first_date};
use crate::{Error, Result};

const HINT_INTERVAL: Duration = Duration::from_secs(60);
/// The first pause between rounds while something waits for them. It doubles up to the interval.
const HURRIED_PAUSE: Duration = Duration::from_millis(100);
/// A lock counts as a blocker once it holds the resolved timestamp back by this much.
const LOCK_DELAY: Duration = Duration::from_secs(5);
/// Reading an entry costs as much as this many bytes, so that an idle log also gets new bases.
const ENTRY_COST_BYTES: u64 = 8 << 10;
const RECENT_ERASURES_MAX: usize = 32;
/// A warning follows this many slow rounds with scans in a row.
const SCANNING_ROUNDS_MAX: u32 = 3;

/// The unpublished end of the log.
struct Log<'a, S> {
    follower: &'a Follower<'a, S>,
    pages: Pages,
    highest_ts: u64,
    /// The last published policy.
    policy: Option<ArchiveHeader>,
    scanning_rounds: u32,
}

impl<S: Source> Sink for Log<'_, S> {
    type Error = Error;

    async fn page(&mut self, page: FeedPage) -> Result<()> {
        self.follower.note_mode(&page);
        self.highest_ts = page
            .changes
            .iter()
            .map(|change| change.commit_ts)
            .fold(self.highest_ts, u64::max);
        if self.pages.push(&page)? >= OBJECT_BYTES {
            self.publish(|_| {}).await?;
        }
        Ok(())
    }
}

impl<S: Source> Log<'_, S> {
    async fn publish(&mut self, change: impl FnOnce(&mut Manifest)) -> Result<()> {
        // Wait out an outage, because a failed round loses all of its cursors.
        loop {
            match self.follower.check_history().await {
                Err(error @ Error::Client(strata_client::Error::Exhausted { .. })) => self
                    .follower
                    .block(Task::Round, format!("the backup is delayed: {error}")),
                result => break result?,
            }
        }
        let publish = self.follower.publish(self.pages.take()?, |manifest| {
            manifest.highest_ts = manifest.highest_ts.max(self.highest_ts);
            change(manifest);
        });
        publish.await
    }

    /// Reads and publishes one round. Returns whether it was complete.
    async fn round(&mut self, feed: &mut Option<S::Feed>) -> Result<bool> {
        let (follower, source) = (self.follower, self.follower.source);
        // The cursors of another history might keep a round from ever reaching its publication.
        follower.check_history().await?;
        let feed = match feed {
            Some(feed) => feed,
            None => feed.insert(follower.open_feed().await?),
        };
        // Only a round that begins after a base has the changes and erasures that overlapped it.
        let base = follower.state.borrow().finished;
        let round = source.round(feed, self).await?;
        let is_complete = round.is_complete;
        let is_scanning = round.scanned_regions > 0
            && between(round.began_ts, round.ended_ts) > follower.options.interval;
        self.scanning_rounds = if is_scanning {
            self.scanning_rounds + 1
        } else {
            0
        };
        if self.scanning_rounds == SCANNING_ROUNDS_MAX {
            follower.options.progress.warn("every round copies regions again, because their changes outrun the journal: check the link to the repository, and the free space of the nodes");
        }
        let is_late = !is_complete || between(round.resolved_ts, round.began_ts) > LOCK_DELAY;
        match round.blocker.as_ref().filter(|_| is_late) {
            Some(blocker) => {
                follower.block(Task::Round, format!("the backup is delayed: {blocker}"))
            }
            None => follower.unblock(Task::Round),
        }
        if is_complete {
            self.complete(&round, base).await?;
        } else {
            self.publish(|manifest| manifest.position = round.position.clone())
                .await?;
        }
        {
            let mut state = follower.state.borrow_mut();
            assert_eq!(
                state.head.manifest.position, round.position,
                "the feed advances to a position that is not published"
            );
            state.hint = Some(Hint {
                repository_id: state.head.manifest.identity.id,
                number: state.head.number,
                entry_checksum: state.head.checksum,
                cursors: source.advance(feed, round).cursors,
            });
        }
        follower.report_due.notify_one();
        follower.hold().await?;
        Ok(is_complete)
    }

    /// Publishes the end of a complete round, which adds `base`.
    async fn complete(&mut self, round: &Round, base: Option<Base>) -> Result<()> {
        let follower = self.follower;
        let known = follower.state.borrow().api_v1;
        let policy = follower.source.policy(known).await?;
        let ended_ts = follower.source.now().await?;
        let furthest_ts = round
            .resolved_ts
            .max(round.delay.as_ref().map_or(0, |delay| delay.resolved_ts));
        let is_new =
            base.is_some() || round.delay.is_some() || self.policy.as_ref() != Some(&policy);
        let last_number = follower.state.borrow().head.number + 1;
        let publish = self.publish(|manifest| {
            let erasures = Vec::from_iter(round.erasures.iter().map(|erasure| Uncertain {
                is_api_v2: erasure.is_api_v2,
                start: erasure.start_key.clone(),
                end: erasure.end_key.clone(),
                after_ts: manifest.position.resolved_ts,
                to_ts: erasure.last_ts.max(furthest_ts),
            }));
            manifest.position = round.position.clone();
            if let Some(base) = base {
                let from_ts = if planted!(BaseUsedEarly) {
                    base.timestamp
                } else {
                    ended_ts
                };
                manifest.bases.push(Base { from_ts, ..base });
                (manifest.replay_bytes, manifest.partial) = (0, None);
            }
            for base in manifest.bases.iter_mut().filter(|base| !base.is_closed) {
                (base.to_ts, base.last_number) = (round.resolved_ts, last_number);
            }
            follower.expire(manifest);
            summarize(manifest, erasures.clone());
            let policy = is_new.then(|| policy.clone());
            manifest.round = Some(RoundEnd {
                ended_ts,
                erasures,
                policy,
                delay: round.delay.clone(),
            });
        });
        publish.await?;
        let mut state = follower.state.borrow_mut();
        if let Some(base) = base {
            assert_eq!(
                state.finished.map(|finished| finished.number),
                Some(base.number),
                "the finished base changed during its round"
            );
            (state.finished, state.partial, state.has_added_base) = (None, None, true);
        }
        if state.api_v1 == Version1Use::Undecided {
            state.api_v1 = policy.api_v1();
        }
        (state.ended_ts, self.policy) = (ended_ts, Some(policy));
        follower.round_completed.notify_one();
        Ok(())
    }
}

/// Adds a round's erasures to the recent ones, as one range for each API.
fn summarize(manifest: &mut Manifest, mut erasures: Vec<Uncertain>) {
    erasures.sort_by_key(|erasure| (erasure.is_api_v2, erasure.start.clone()));
    erasures.dedup_by(|next, kept| {
        let joins = next.is_api_v2 == kept.is_api_v2;
        if joins {
            kept.to_ts = kept.to_ts.max(next.to_ts);
            if ends_before(&kept.end, &next.end) {
                kept.end = next.end.clone();
            }
        }
        joins
    });
    let (recent, oldest) = (&mut manifest.recent_erasures, manifest.bases.first());
    recent.extend(erasures);
    recent.retain(|erasure| oldest.is_some_and(|base| erasure.to_ts >= base.from_ts));
    recent.drain(..recent.len().saturating_sub(RECENT_ERASURES_MAX));
}

impl<S: Source> Follower<'_, S> {
    /// Publishes the rounds of one feed. Succeeds only with `once`.
    pub(super) async fn publish_rounds(&self) -> Result<()> {
        let mut log = Log {
            follower: self,
            pages: Pages::default(),
            highest_ts: 0,
            policy: None,
            scanning_rounds: 0,
        };
        let (mut feed, mut first_ended_ts, mut is_announced) = (None, None, false);
        let (mut pause, mut hint_due) = (HURRIED_PAUSE, Instant::now());
        let mut denied_since = None;
        loop {
            let began = Instant::now();
            let is_complete = match log.round(&mut feed).await {
                Err(
                    error @ (Error::Client(_) | Error::Txn(_) | Error::Feed(FeedError::Txn(_))),
                ) => {
                    let refusal = match &error {
                        Error::Client(cause) => cause.refusal(),
                        Error::Txn(cause) | Error::Feed(FeedError::Txn(cause)) => cause.refusal(),
                        _ => None,
                    };
                    // One denial may come from a store whose policy is outdated.
                    if matches!(refusal, Some(Refusal::Denied | Refusal::NoKeyspace))
                        && denied_since.get_or_insert(began).elapsed() >= self.options.patience
                    {
                        return Err(error);
                    }
                    self.block(Task::Round, format!("the backup is delayed: {error}"));
                    // The entry shows the cause to `strata backup status`.
                    self.publish(Vec::new(), |_| {}).await?;
                    false
                }
                result => {
                    denied_since = None;
                    result?
                }
            };
            let (ended_ts, newest) = {
                let state = self.state.borrow();
                (
                    state.ended_ts,
                    state
                        .head
                        .manifest
                        .bases
                        .last()
                        .copied()
                        .filter(|base| !base.is_closed),
                )
            };
            let mut is_awaited = !is_complete;
            if is_complete {
                // From the end of the first round, a time includes the raw writes before this run too.
                let goal_ts = *first_ended_ts.get_or_insert(ended_ts);
                is_awaited = newest.is_some_and(|base| base.to_ts < goal_ts.max(base.from_ts));
                if newest.is_some() && !is_awaited {
                    is_announced = is_announced || self.announce();
                    if self.options.once
                        && !self.is_base_due(ended_ts)
                        && self.next_oldest_base().is_none()
                    {
                        return Ok(());
                    }
                }
                if began >= hint_due {
                    self.save_hint().await;
                    hint_due = began + HINT_INTERVAL;
                }
            }
            let wait = if is_awaited {
                pause.min(self.options.interval)
            } else {
                self.options.interval
            };
            pause = if is_awaited { 2 * wait } else { HURRIED_PAUSE };
            let _ = timeout_at(began + wait, self.base_advanced.notified()).await;
        }
    }

    /// Prints the restorable interval that reaches the present. Returns false if there is none.
    fn announce(&self) -> bool {
        let state = self.state.borrow();
        let mut bases = state.head.manifest.bases.clone();
        bases.retain(|base| !state.broken.contains(&base.number));
        let resolved_ts = state.head.manifest.position.resolved_ts;
        let Some(times) = intervals(&bases)
            .pop()
            .filter(|times| times.contains(&resolved_ts))
        else {
            return false;
        };
        let from = first_date(*times.start());
        self.options
            .progress
            .note(&format!("restorable from {from} to the present"));
        true
    }

    async fn open_feed(&self) -> Result<S::Feed> {
        let mut position = self.state.borrow().head.manifest.position.clone();
        if position.resolved_ts == 0 {
            position = self.source.begin().await?;
            self.publish(Vec::new(), |manifest| manifest.position = position.clone())
                .await?;
        } else if let Some(hint) = &self.state.borrow().hint {
            position.cursors = hint.cursors.clone();
        }
        self.hold().await?;
        Ok(self.source.feed(position))
    }

    /// Derives the API v1 mode from data, because a deposed leader may report it as undecided.
    pub(super) fn note_mode(&self, page: &FeedPage) {
        if page
            .changes
            .iter()
            .any(|change| change.space() == FeedSpace::TxnV1)
        {
            self.state.borrow_mut().api_v1 = Version1Use::Transactional;
        }
    }

    pub(super) fn next_entry(
        &self,
        pages: Vec<Bytes>,
        change: impl FnOnce(&mut Manifest),
    ) -> (Entry, Bytes) {
        let state = self.state.borrow();
        let cost = ENTRY_COST_BYTES + pages.iter().map(|page| page.len() as u64).sum::<u64>();
        let mut manifest = Manifest {
            run_id: self.options.run_id,
            previous_checksum: state.head.checksum,
            replay_bytes: state.head.manifest.replay_bytes.saturating_add(cost),
            blocker: state.blocker(),
            round: None,
            clock: state.clock.clone(),
            mark: state.mark,
            partial: state.partial,
            ..state.head.manifest.clone()
        };
        change(&mut manifest);
        let (number, object) = (
            state.head.number + 1,
            Object {
                manifest,
                pages,
                hint: None,
            },
        );
        let (bytes, checksum) = object.seal(Name::Entry(number), 0);
        let object = Object {
            pages: Vec::new(),
            ..object
        };
        (Entry::new(number, checksum, bytes.len(), object), bytes)
    }

    /// Appends an entry. While it retries, the hold is not renewed, so a repository that stays
    /// unavailable cannot block garbage collection permanently.
    pub(super) async fn publish(
        &self,
        pages: Vec<Bytes>,
        change: impl FnOnce(&mut Manifest),
    ) -> Result<()> {
        let (entry, bytes) = self.next_entry(pages, change);
        loop {
            match self.create(Name::Entry(entry.number), &bytes).await {
                Err(Error::Repository(reason)) => self.block(Task::Write, reason),
                result => break result?,
            }
            sleep(RETRY_PAUSE).await;
        }
        self.unblock(Task::Write);
        let head = &mut self.state.borrow_mut().head;
        assert_eq!(
            (entry.number, entry.manifest.previous_checksum),
            (head.number + 1, head.checksum),
            "the head changed while its successor was written"
        );
        *head = entry;
        Ok(())
    }
}
