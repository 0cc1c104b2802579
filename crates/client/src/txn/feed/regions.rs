//! Reads the pages of all regions in a request's ranges.
//!
//! Invariants
//! * Regions that are read at the same time do not overlap, so each key's states arrive in order.
//! * No request is in flight while the sink runs, so a slow sink causes no timeouts.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use futures::future::join_all;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{ChangesRequest, ChangesResponse, FeedCursor, FeedRange, FeedSpace};

use super::cursors::{Span, intersection, is_before, is_same, span_of, union};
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

/// The read of one region.
struct Job {
    region: Region,
    /// The key by which the region was found. Another key may have another cached route, and then no
    /// request would ever show that this one is stale.
    position: Position,
    request: ChangesRequest,
    cursor: Option<FeedCursor>,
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
            request,
            quiet,
            pending: wanted.clone().into(),
            wanted,
            jobs: Vec::new(),
        }
    }

    /// Passes all pages to the sink, and returns the lowest resolved timestamp of the regions.
    pub(super) async fn run<S: Sink>(mut self, sink: &mut S) -> Result<u64, Stop<S::Error>> {
        let (mut restarts, mut timeouts) = (0, Vec::<TxnError>::new());
        while restarts < RESTARTS_MAX {
            self.start_jobs().await?;
            let jobs = std::mem::take(&mut self.jobs);
            if jobs.is_empty() {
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
                for change in &page.changes {
                    self.round.highest_ts = self.round.highest_ts.max(change.commit_ts);
                }
                if !page.changes.is_empty() || !page.cleared.is_empty() {
                    sink.page(page).await.map_err(Stop::Sink)?;
                }
            }
        }
        Err(TxnError::Unavailable("the regions keep changing".into()).into())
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
            if self
                .jobs
                .iter()
                .any(|job| intersection(&span_of(&job.region), &span).is_some())
            {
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
            });
        }
        Ok(())
    }

    /// Removes a region from the first pending spans.
    fn cover(&mut self, region: &Region) {
        while let Some((start, end)) = self.pending.front_mut()
            && crate::cache::contains(region, start)
        {
            if !region.end_key.is_empty() && is_before(&region.end_key, end) {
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
            job.cursor = response.cursor;
            if response.resolved_ts < self.resolved_ts {
                self.resolved_ts = response.resolved_ts;
                self.round.blocker = response.oldest_lock.map(|lock| Blocker::Lock {
                    key: lock.key,
                    start_ts: lock.start_ts,
                });
            }
        }
        job.request.resume = response.resume;
        if job.request.resume.is_some() {
            self.jobs.push(job);
            return Ok(());
        }
        self.round.scanned_regions += u64::from(response.is_scan);
        self.round.journal_regions += u64::from(!response.is_scan);
        // The keys share the memory of their response, which a cursor would keep permanently.
        if let Some(region) = job
            .cursor
            .as_mut()
            .and_then(|cursor| cursor.region.as_mut())
        {
            region.start_key = Bytes::copy_from_slice(&region.start_key);
            region.end_key = Bytes::copy_from_slice(&region.end_key);
        }
        self.round.cursors.extend(job.cursor);
        Ok(())
    }
}

fn boundaries(range: &FeedRange) -> Span {
    let boundary = |key: &Bytes| {
        if key.is_empty() || range.space() == FeedSpace::RawV1 {
            key.clone()
        } else {
            encode(key)
        }
    };
    (boundary(&range.start), boundary(&range.end))
}
