//! Reads the pages of all regions in a request's ranges.
//!
//! A scan may outlast the journals, and the next round would then scan again. So between its pages,
//! the cursors are *refreshed* from the journals.
//!
//! Invariants
//! * Regions that are read at the same time do not overlap, so each key's states arrive in order.
//! * No request is in flight while the sink runs, so a slow sink causes no timeouts.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use strata_keys::ends_before;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, FeedCursor, FeedDelay, FeedPage, FeedRange, FeedSpace,
};

use super::cursors::{Span, intersection, is_same, span_of, union};
use super::{Blocker, Feed, FeedError, Round, Sink, Stop};
use crate::txn::attempts::Attempts;
use crate::txn::backend::Position;
use crate::txn::keys::encode;
use crate::txn::{TxnClient, TxnError, TxnResult};

/// Maximum number of regions that are read at once, and thus of pages in memory.
const REGIONS_IN_FLIGHT: usize = 8;
/// A round ends after this many consecutive reads were cut short by splits and merges.
const RESTARTS_MAX: usize = 64;
/// A round ends after this many regions have timed out. Until then, it still reads the others, so
/// that their cursors stay within the journals.
const TIMEOUTS_MAX: usize = 8;
/// Minimum time between two refreshes. They also take at most half of the time.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
/// A round with more delayed ranges than this reports none.
const DELAYED_RANGES_MAX: usize = 256;

/// The read of one region.
struct Job {
    region: Region,
    /// The key by which the region was found. Another key may have another cached route, and then no
    /// request would ever show that this one is stale.
    position: Position,
    request: ChangesRequest,
    cursor: Option<FeedCursor>,
    is_scan: bool,
}

impl Job {
    /// Returns the next page, or `None` if the region's range has changed.
    async fn next_page(&self, client: &TxnClient) -> TxnResult<Option<ChangesResponse>> {
        let (mut attempts, backend) = (Attempts::new(client), client.backend());
        loop {
            let route = attempts.locate(self.position.clone()).await?;
            if !is_same(&route.region, &self.region) {
                return Ok(None);
            }
            let request = ChangesRequest {
                context: Some(crate::attempt::context(&route, backend.cluster_id())),
                ..self.request.clone()
            };
            match backend.changes(route, request, attempts.left()).await {
                Ok(page) if page.resume.is_some() && page.resume == self.request.resume => {
                    return Err(TxnError::Malformed("a page does not advance".into()));
                }
                Ok(page) => return Ok(Some(page)),
                Err(failure) => attempts.on_failure(failure).await?,
            }
        }
    }
}

/// One pass over the ranges of a request.
pub(super) struct Reading<'a> {
    feed: &'a Feed,
    round: &'a mut Round,
    request: ChangesRequest,
    quiet: BTreeSet<Bytes>,
    /// The ranges, in the format of region boundaries.
    wanted: Vec<Span>,
    /// The parts of `wanted` that are neither read nor being read.
    pending: VecDeque<Span>,
    jobs: Vec<Job>,
    resolved_ts: u64,
    delay: FeedDelay,
    refresh_at: Duration,
    /// The region IDs and indexes of the cursors that cannot be refreshed.
    stale: BTreeSet<(u64, u64)>,
}

impl<'a> Reading<'a> {
    pub(super) fn new(
        feed: &'a Feed,
        round: &'a mut Round,
        request: ChangesRequest,
        quiet: BTreeSet<Bytes>,
    ) -> Self {
        let wanted = union(request.ranges.iter().map(boundaries));
        Reading {
            feed,
            round,
            resolved_ts: request.to_ts,
            delay: FeedDelay {
                ranges: Vec::new(),
                resolved_ts: request.to_ts,
            },
            refresh_at: feed.client.backend().now() + REFRESH_PAUSE,
            stale: BTreeSet::new(),
            request,
            quiet,
            pending: wanted.clone().into(),
            wanted,
            jobs: Vec::new(),
        }
    }

    /// Passes all pages of the request to the sink, and returns the lowest resolved timestamp of the regions.
    pub(super) async fn run<S: Sink>(mut self, sink: &mut S) -> Result<u64, Stop<S::Error>> {
        let (mut restarts, mut timeouts) = (0, Vec::<TxnError>::new());
        while restarts < RESTARTS_MAX {
            self.start_jobs().await?;
            self.refresh_if_due(sink).await?;
            self.assert_invariants();
            let jobs = std::mem::take(&mut self.jobs);
            if jobs.is_empty() {
                if (1..=DELAYED_RANGES_MAX).contains(&self.delay.ranges.len()) {
                    self.round.delay = Some(self.delay);
                }

                return timeouts
                    .pop()
                    .map_or(Ok(self.resolved_ts), |error| Err(error.into()));
            }
            let calls = Vec::from_iter(jobs.iter().map(|job| job.next_page(&self.feed.client)));
            let responses = join_all(calls).await;
            for (job, response) in jobs.into_iter().zip(responses) {
                if let Err(error @ TxnError::Unavailable(_)) = &response
                    && timeouts.len() + 1 < TIMEOUTS_MAX
                {
                    timeouts.push(error.clone());
                    continue;
                }
                let Some(mut response) = response? else {
                    restarts += 1;
                    let span = span_of(&job.region);
                    self.pending.extend(
                        self.wanted
                            .iter()
                            .filter_map(|one| intersection(one, &span)),
                    );
                    continue;
                };
                if response.resume.is_none() {
                    restarts = 0;
                }
                let page = response.page.take().unwrap_or_default();
                self.on_response(job, response)?;
                self.pass(page, sink).await?;
            }
        }
        Err(TxnError::Unavailable("the regions keep changing".into()).into())
    }

    /// Checks the state after `start_jobs`. No response can violate these conditions.
    fn assert_invariants(&self) {
        assert!(
            self.jobs.len() <= REGIONS_IN_FLIGHT,
            "{} regions are read at once, above {REGIONS_IN_FLIGHT}",
            self.jobs.len()
        );
        assert!(
            !self.jobs.is_empty() || self.pending.is_empty(),
            "the pass ends without reading {:?}",
            self.pending
        );
        assert!(
            self.resolved_ts <= self.request.to_ts,
            "a pass up to {} resolves {}",
            self.request.to_ts,
            self.resolved_ts
        );
        for (index, job) in self.jobs.iter().enumerate() {
            for other in &self.jobs[..index] {
                let overlap = intersection(&span_of(&job.region), &span_of(&other.region));
                assert_eq!(
                    overlap, None,
                    "regions {} and {} are read at once",
                    job.region.id, other.region.id
                );
            }
        }
    }

    async fn pass<S: Sink>(&mut self, page: FeedPage, sink: &mut S) -> Result<(), Stop<S::Error>> {
        for change in &page.changes {
            self.round.highest_ts = self.round.highest_ts.max(change.commit_ts);
        }
        if !page.changes.is_empty() || !page.cleared.is_empty() {
            sink.page(page).await.map_err(Stop::Sink)?;
        }
        Ok(())
    }

    async fn refresh_if_due<S: Sink>(&mut self, sink: &mut S) -> Result<(), Stop<S::Error>> {
        let backend = self.feed.client.backend();
        let began = backend.now();
        let has_scans = self.round.scanned_regions > 0 || self.jobs.iter().any(|job| job.is_scan);
        if began < self.refresh_at || !has_scans || self.jobs.is_empty() || self.request.is_recopy {
            return Ok(());
        }
        for index in 0..self.jobs.len() {
            if let Job {
                is_scan: true,
                cursor: Some(cursor),
                ..
            } = &self.jobs[index]
                && let Some(newer) = self.refresh(cursor.clone(), sink).await?
            {
                self.jobs[index].cursor = Some(newer);
            }
        }
        let mut cursors = self.feed.cursors.clone();
        cursors.extend(self.round.cursors.values().cloned());
        for cursor in cursors.into_values() {
            let span = cursor.region.as_ref().map(span_of).unwrap_or_default();
            if !self.quiet.contains(&span.0) && !self.is_being_read(&span) {
                let newer = self.refresh(cursor, sink).await?;
                self.round.cursors.extend(newer);
            }
        }
        let now = backend.now();
        self.refresh_at = self.refresh_at.max(now + REFRESH_PAUSE.max(now - began));
        Ok(())
    }

    /// Passes the changes after a cursor to the sink, and returns the new cursor. Does nothing if the
    /// journal lacks them.
    async fn refresh<S: Sink>(
        &mut self,
        cursor: FeedCursor,
        sink: &mut S,
    ) -> Result<Option<FeedCursor>, Stop<S::Error>> {
        let region = cursor.region.unwrap_or_default();
        if self.refresh_at == Duration::MAX || self.stale.contains(&(region.id, cursor.index)) {
            return Ok(None);
        }
        let mut job = Job {
            position: Position::At(region.start_key.clone()),
            region,
            request: ChangesRequest {
                after_index: cursor.index,
                ..self.request.clone()
            },
            cursor: None,
            is_scan: false,
        };
        loop {
            let response = match job.next_page(&self.feed.client).await {
                Ok(Some(response)) if !response.is_scan && response.passed_safe_point == 0 => {
                    response
                }
                // The pages so far may have repeated a range deletion, but not the later writes.
                _ if job.request.resume.is_some() => {
                    return Err(TxnError::Unavailable(
                        "the read of a journal was interrupted".into(),
                    )
                    .into());
                }
                Ok(_) => {
                    self.stale.insert((job.region.id, cursor.index));
                    return Ok(None);
                }
                // Each further region might cost another timeout.
                Err(_) => {
                    self.refresh_at = Duration::MAX;
                    return Ok(None);
                }
            };
            job.cursor = job.cursor.or(response.cursor.map(detached));
            job.request.resume = response.resume;
            self.pass(response.page.unwrap_or_default(), sink).await?;
            if job.request.resume.is_none() {
                return Ok(job.cursor);
            }
        }
    }

    fn is_being_read(&self, span: &Span) -> bool {
        self.jobs
            .iter()
            .any(|job| intersection(&span_of(&job.region), span).is_some())
    }

    async fn start_jobs(&mut self) -> TxnResult<()> {
        let feed = self.feed;
        while self.jobs.len() < REGIONS_IN_FLIGHT
            && let Some((start, _)) = self.pending.front()
        {
            if let Some((region, _)) = feed.cursors.at(start)
                && self.quiet.contains(&region.start_key)
            {
                self.round.quiet_regions += 1;
                self.cover(region);
                continue;
            }
            let position = Position::At(start.clone());
            let route = Attempts::new(&feed.client).locate(position.clone()).await?;
            let (region, span) = (route.region.clone(), span_of(&route.region));
            if self.is_being_read(&span) {
                break;
            }
            self.cover(&region);
            // A read from before this round's cursor could repeat a range deletion, and then fail
            // before it repeats the later writes.
            let newest = self.round.cursors.at(&region.start_key);
            let newest = newest.or(feed.cursors.at(&region.start_key));
            let mut request = self.request.clone();
            match newest.filter(|_| !request.is_recopy) {
                Some((known, cursor)) if is_same(known, &region) => {
                    request.after_index = cursor.index
                }
                other => request.ancestor = other.map(|(_, cursor)| cursor.clone()),
            }
            self.jobs.push(Job {
                region,
                position,
                request,
                cursor: None,
                is_scan: false,
            });
        }
        Ok(())
    }

    /// Removes a region from the first pending spans.
    fn cover(&mut self, region: &Region) {
        while let Some((start, end)) = self.pending.front_mut()
            && crate::cache::contains(region, start)
        {
            if ends_before(&region.end_key, end) {
                *start = region.end_key.clone();
            } else {
                self.pending.pop_front();
            }
        }
    }

    fn on_response(&mut self, mut job: Job, response: ChangesResponse) -> Result<(), FeedError> {
        if response.passed_safe_point != 0 {
            return Err(FeedError::TooOld {
                from_ts: self.request.from_ts,
                oldest_ts: response.passed_safe_point,
            });
        }
        if job.request.resume.is_none() && !self.request.is_recopy {
            job.cursor = response.cursor.map(detached);
            let delay = response.delay.unwrap_or(FeedDelay {
                ranges: Vec::new(),
                resolved_ts: response.resolved_ts,
            });
            self.delay.resolved_ts = self.delay.resolved_ts.min(delay.resolved_ts);
            self.delay
                .ranges
                .extend(delay.ranges.iter().map(|range| FeedRange {
                    space: range.space,
                    start: Bytes::copy_from_slice(&range.start),
                    end: Bytes::copy_from_slice(&range.end),
                }));
            if response.resolved_ts < self.resolved_ts {
                self.resolved_ts = response.resolved_ts;
                self.round.blocker = response.oldest_lock.map(|lock| Blocker::Lock {
                    key: lock.key,
                    start_ts: lock.start_ts,
                });
            }
        }
        (job.request.resume, job.is_scan) = (response.resume, response.is_scan);
        if job.request.resume.is_some() {
            self.jobs.push(job);
            return Ok(());
        }
        self.round.scanned_regions += u64::from(response.is_scan);
        self.round.journal_regions += u64::from(!response.is_scan);
        self.round.cursors.extend(job.cursor);
        Ok(())
    }
}

/// Copies a cursor's keys, which would otherwise keep their whole response in memory.
fn detached(mut cursor: FeedCursor) -> FeedCursor {
    if let Some(region) = &mut cursor.region {
        region.start_key = Bytes::copy_from_slice(&region.start_key);
        region.end_key = Bytes::copy_from_slice(&region.end_key);
    }
    cursor
}

pub(super) fn boundaries(range: &FeedRange) -> Span {
    let boundary = |key: &Bytes| {
        if key.is_empty() || range.space() == FeedSpace::RawV1 {
            key.clone()
        } else {
            encode(key)
        }
    };
    (boundary(&range.start), boundary(&range.end))
}
