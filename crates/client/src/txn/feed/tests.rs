//! A feed with slow scans or overlapping routes. The simulator tests everything else.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use strata_proto::metapb::Region;
use strata_proto::stratapb::{ChangesResponse, ChangesResume, FeedCursor};

use super::*;
use crate::internal::with_backend;
use crate::txn::backend::{Backend, BoxFuture, Failure, Position, Request, Response};
use crate::{Options, Route};

const JOURNAL_SECONDS: u64 = 10;
const LOOKUPS_MAX: u64 = 10_000;
/// The region from which both others were split.
const PARENT_ID: u64 = 99;

/// Two regions whose log index is the time in seconds. Each page of a scan takes a second.
#[derive(Default)]
struct SlowScans {
    seconds: AtomicU64,
    /// Whether the second region's keys are routed to the parent, until a request is sent there.
    has_stale_route: AtomicBool,
    lookups: AtomicU64,
}

fn ready<T: Send + 'static>(value: T) -> BoxFuture<'static, Result<T, Failure>> {
    Box::pin(async { Ok(value) })
}

impl Backend for SlowScans {
    fn timestamp(&self, _: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        ready(self.seconds.load(Relaxed))
    }

    fn locate(
        &self,
        position: Position,
        _: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        let lookups = self.lookups.fetch_add(1, Relaxed);
        assert!(lookups < LOOKUPS_MAX, "the round does not end");
        // A region's ID is also its number of pages.
        let (id, start, end) = if position == Position::At(Bytes::new()) {
            (2, "", "m")
        } else if self.has_stale_route.load(Relaxed) {
            (PARENT_ID, "", "")
        } else {
            (30, "m", "")
        };
        let region = Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            ..Region::default()
        };
        ready(Arc::new(Route {
            region,
            leader: Default::default(),
        }))
    }

    fn changes(
        &self,
        route: Arc<Route>,
        request: ChangesRequest,
        _: Duration,
    ) -> BoxFuture<'_, Result<ChangesResponse, Failure>> {
        if route.region.id == PARENT_ID {
            self.has_stale_route.store(false, Relaxed);
            return Box::pin(async { Err(Failure::Retry("the epoch is stale".into())) });
        }
        let is_scan = request.after_index + JOURNAL_SECONDS < self.seconds.load(Relaxed);
        let index = self.seconds.fetch_add(is_scan.into(), Relaxed);
        let items = request.resume.map_or(0, |resume| resume.items) + 1;
        // Each second has a commit, which later pages of a scan have already passed.
        let commits = (request.after_index + 1..=index).filter(|_| items == 1);
        let changes = commits
            .map(|commit_ts| FeedChange {
                key: route.region.start_key.clone(),
                commit_ts,
                ..FeedChange::default()
            })
            .collect();
        ready(ChangesResponse {
            page: Some(FeedPage {
                changes,
                cleared: Vec::new(),
            }),
            is_scan,
            resume: (is_scan && items < route.region.id).then(|| ChangesResume {
                items,
                ..ChangesResume::default()
            }),
            cursor: Some(FeedCursor {
                region: Some(route.region.clone()),
                index,
                ..FeedCursor::default()
            }),
            resolved_ts: request.to_ts,
            ..ChangesResponse::default()
        })
    }

    fn erasures(&self, _: u64, _: Duration) -> BoxFuture<'_, Result<ErasureList, Failure>> {
        ready(ErasureList {
            recorded_since: 1,
            ..ErasureList::default()
        })
    }

    fn now(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Relaxed))
    }

    fn send(
        &self,
        _: Arc<Route>,
        _: Request,
        _: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>> {
        unreachable!("a feed sends no commands")
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn spawn(&self, _: BoxFuture<'static, ()>) {}
}

impl Sink for Vec<FeedPage> {
    type Error = FeedError;

    async fn page(&mut self, page: FeedPage) -> Result<(), FeedError> {
        self.push(page);
        Ok(())
    }
}

fn feed_over(backend: Arc<SlowScans>) -> Feed {
    let client = with_backend(backend, Options::default());
    let position = FeedPosition {
        resolved_ts: 1,
        ..FeedPosition::default()
    };
    Feed::new(
        client,
        vec![FeedRange::default()],
        position,
        FeedOptions::default(),
    )
}

#[tokio::test]
async fn round_ends_although_a_stale_route_overlaps_a_newer_one() {
    let backend = Arc::new(SlowScans {
        seconds: 5.into(),
        has_stale_route: true.into(),
        ..SlowScans::default()
    });
    let mut feed = feed_over(backend.clone());
    let round = feed.round(&mut Vec::<FeedPage>::new()).await.unwrap();
    assert!(round.is_complete);
    assert_eq!(round.resolved_ts, 5);
    assert!(!backend.has_stale_route.load(Relaxed));
}

#[tokio::test]
async fn one_scan_suffices_although_it_outlasts_the_journals() {
    let mut feed = feed_over(Arc::new(SlowScans {
        seconds: 100.into(),
        ..SlowScans::default()
    }));
    let mut pages = Vec::<FeedPage>::new();
    for expected in [(2, 0), (0, 2)] {
        let round = feed.round(&mut pages).await.unwrap();
        assert_eq!((round.scanned_regions, round.journal_regions), expected);
        feed.advance(round);
    }
    assert_eq!(
        pages.iter().flat_map(|page| &page.changes).count() as u64,
        2 * feed.position().resolved_ts
    );
}
