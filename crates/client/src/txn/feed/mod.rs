//! Follows the changes of key ranges, for watches and continuous backups. This is not a stable API.
//!
//! A *round* has these steps:
//! 1. Take a timestamp, and survey the stores for *quiet* regions, which have not changed (`survey`).
//! 2. Read the changes of all other regions (`regions`).
//! 3. List the new erasures, and copy their ranges again, because an erasure may have failed.
//! 4. The consumer publishes the pages, and then calls [`Feed::advance`].
//!
//! Between its rounds, a watch waits until a store reports a change (`held`).
//!
//! After replaying all pages in order, up to the end of a complete round:
//! * Every commit after the initial timestamp and up to the resolved one is present, or lies in a
//!   reported erasure. Later commits may be present too.
//! * Every raw key that changed after the first complete round has a state that it had during the
//!   last round.

mod cursors;
mod held;
mod hints;
mod regions;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use strata_proto::refusal::CHANGES_LOST;
use strata_proto::stratapb::{ChangesRequest, ErasureList};
pub use strata_proto::stratapb::{
    Erasure, FeedChange, FeedDelay, FeedPage, FeedPosition, FeedRange, FeedSpace,
};

use super::attempts::Attempts;
use super::{TxnClient, TxnError, TxnResult};
use cursors::{Cursors, Span, intersection, union};
pub(super) use held::{HeldSurveys, Wake};
use regions::Reading;

/// Receives the pages of a round, in the order in which they must be replayed.
pub trait Sink {
    /// The consumer's error type.
    type Error: From<FeedError>;

    /// Takes a page that is not empty. It has about 1 MiB at most, plus one value.
    fn page(&mut self, page: FeedPage) -> impl Future<Output = Result<(), Self::Error>>;
}

/// Why a feed cannot continue. Temporary failures only make a round incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// The changes after the position are no longer known.
    #[error("{}: start at {oldest_ts} or later", CHANGES_LOST.about(.from_ts, ""))]
    TooOld {
        /// The position's resolved timestamp.
        from_ts: u64,
        /// The GC safe point, or the beginning of the record of erasures.
        oldest_ts: u64,
    },
    /// The cluster refused a call, for example for lack of a grant.
    #[error(transparent)]
    Txn(#[from] TxnError),
}

/// What holds the resolved timestamp back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// The oldest lock. Under load, most rounds have a recent one.
    #[error("key \"{}\" is locked by transaction {start_ts}", key.escape_ascii())]
    Lock {
        /// The locked key, with the prefix of API v2.
        key: Bytes,
        /// The transaction's start timestamp.
        start_ts: u64,
    },
    /// The last failure of a call that timed out.
    #[error("no response in time ({0})")]
    Unavailable(String),
}

/// The settings of a [`Feed`].
#[derive(Debug, Clone)]
pub struct FeedOptions {
    /// How long stores keep their journals after a round. They allow a day, or a minute to a caller
    /// with grants.
    pub journal_time: Duration,
    /// Whether the copy of an erased range includes the versions up to the resolved timestamp.
    pub recopies_all_versions: bool,
    /// Maximum number of records that one request visits, or 0 for the store's limit.
    pub page_records_max: u32,
}

impl Default for FeedOptions {
    fn default() -> Self {
        Self {
            journal_time: Duration::from_secs(3600),
            recopies_all_versions: true,
            page_records_max: 0,
        }
    }
}

/// The outcome of a round.
#[derive(Debug, Clone, Default)]
pub struct Round {
    /// Whether the round covered all ranges and erasures.
    pub is_complete: bool,
    /// A timestamp from before all reads. It may be 0 in an incomplete round.
    pub began_ts: u64,
    /// A timestamp from after all reads, or 0 in an incomplete round.
    pub ended_ts: u64,
    /// The new resolved timestamp. It never falls, and rises only in a complete round.
    pub resolved_ts: u64,
    /// The highest commit timestamp in the pages, or 0.
    pub highest_ts: u64,
    /// The new erasures, clipped to the ranges. They are repeated until a round is complete.
    pub erasures: Vec<Erasure>,
    /// Why `resolved_ts` is below `began_ts`, if that is known.
    pub blocker: Option<Blocker>,
    /// The keys whose old locks keep `resolved_ts` back. It is valid only in a complete round.
    pub delay: Option<FeedDelay>,
    /// Number of regions that were not read, because they were quiet.
    pub quiet_regions: u64,
    /// Number of regions that were read from a journal.
    pub journal_regions: u64,
    /// Number of regions that were scanned.
    pub scanned_regions: u64,
    /// The position after this round, without cursors.
    pub position: FeedPosition,
    cursors: Cursors,
}

/// Reads rounds of changes. It keeps no state on the stores, and holds no safe point.
pub struct Feed {
    client: TxnClient,
    ranges: Vec<FeedRange>,
    options: FeedOptions,
    /// The position, without its cursors.
    position: FeedPosition,
    cursors: Cursors,
    /// The stores that failed a survey, with the time until which they are skipped.
    silent_until: BTreeMap<u64, Duration>,
    /// Whether this round was started by a store's report of a change. To deliver that change
    /// sooner, the round then omits two calls: the survey, if there is only one region, and the
    /// request for `ended_ts`.
    pub(super) is_woken: bool,
}

impl Feed {
    /// Creates a feed of at most one range in each key space. To start, pass a position that has only
    /// `resolved_ts`. To resume, pass a position of a feed with the same ranges.
    pub fn new(
        client: TxnClient,
        mut ranges: Vec<FeedRange>,
        mut position: FeedPosition,
        options: FeedOptions,
    ) -> Self {
        ranges.sort_by_key(|range| range.space);
        let mut cursors = Cursors::default();
        cursors.extend(std::mem::take(&mut position.cursors));
        Self {
            client,
            ranges,
            options,
            position,
            cursors,
            silent_until: BTreeMap::new(),
            is_woken: false,
        }
    }

    /// Runs a round from the current position, which it does not change. The future may be dropped.
    ///
    /// # Errors
    /// The sink failed, or see [`FeedError`].
    pub async fn round<S: Sink>(&mut self, sink: &mut S) -> Result<Round, S::Error> {
        self.round_then(sink, async {}).await
    }

    /// Like [`Self::round`], but runs `after_reads` once the regions have been read, while the
    /// erasures are being listed. Only a round that finds erasures reads regions after that.
    pub(super) async fn round_then<S: Sink>(
        &mut self,
        sink: &mut S,
        after_reads: impl Future<Output = ()>,
    ) -> Result<Round, S::Error> {
        let mut round = Round {
            position: self.position.clone(),
            ..Round::default()
        };
        match self.read(&mut round, sink, after_reads).await {
            Ok(()) => round.is_complete = true,
            Err(Stop::Feed(FeedError::Txn(TxnError::Unavailable(why)))) => {
                round.blocker = Some(Blocker::Unavailable(why));
            }
            Err(Stop::Feed(error)) => return Err(error.into()),
            Err(Stop::Sink(error)) => return Err(error),
        }
        round.resolved_ts = round.position.resolved_ts;
        assert!(
            round.resolved_ts >= self.position.resolved_ts,
            "the resolved timestamp falls from {} to {}",
            self.position.resolved_ts,
            round.resolved_ts
        );
        if !round.is_complete {
            assert_eq!(
                round.position, self.position,
                "an incomplete round moves the position"
            );
        }
        Ok(round)
    }

    /// Moves the position past the latest round, complete or not. Its pages must be published.
    pub fn advance(&mut self, round: Round) {
        self.position = round.position;
        self.cursors.extend(round.cursors.into_values());
    }

    /// Returns the position, with about 100 bytes for each region.
    pub fn position(&self) -> FeedPosition {
        FeedPosition {
            cursors: self.cursors.values().cloned().collect(),
            ..self.position.clone()
        }
    }

    async fn read<S: Sink>(
        &mut self,
        round: &mut Round,
        sink: &mut S,
        after_reads: impl Future<Output = ()>,
    ) -> Result<(), Stop<S::Error>> {
        if !self.position.is_started {
            // Refuse an old cluster or timestamp before the first scan.
            self.new_erasures().await?;
        }
        round.began_ts = Attempts::new(&self.client).timestamp().await?;
        let quiet = match self.is_woken && self.cursors.values().nth(1).is_none() {
            true => BTreeSet::new(),
            false => self.survey(round.began_ts).await,
        };
        let request = ChangesRequest {
            ranges: self.ranges.clone(),
            from_ts: self.position.resolved_ts,
            to_ts: round.began_ts,
            skips_raw: !self.position.is_started,
            journal_ms: self.options.journal_time.as_millis() as u64,
            records_max: self.options.page_records_max,
            ..ChangesRequest::default()
        };
        let resolved_ts = Reading::new(self, round, request.clone(), quiet)
            .run(sink)
            .await?;
        let list = join(self.new_erasures(), after_reads).await.0?;
        round.erasures = list.erasures;
        for space in [FeedSpace::TxnV1, FeedSpace::TxnV2] {
            let erased = union(
                round
                    .erasures
                    .iter()
                    .filter(|one| space_of(one) == space)
                    .map(erased_span),
            );
            for (start, end) in erased {
                let recopy = ChangesRequest {
                    ranges: vec![FeedRange {
                        space: space.into(),
                        start,
                        end,
                    }],
                    is_recopy: true,
                    all_versions: self.options.recopies_all_versions,
                    ..request.clone()
                };
                Reading::new(self, round, recopy, BTreeSet::new())
                    .run(sink)
                    .await?;
            }
        }
        if !self.is_woken {
            round.ended_ts = Attempts::new(&self.client).timestamp().await?;
        }
        round.position = FeedPosition {
            // A late prewrite may leave a lock below the previous round's timestamp, but it commits above.
            resolved_ts: resolved_ts.max(self.position.resolved_ts),
            erasure_number: list.last_number,
            is_started: true,
            cursors: Vec::new(),
        };
        Ok(())
    }

    /// Lists the erasures after the position, clipped to the ranges.
    async fn new_erasures(&self) -> Result<ErasureList, FeedError> {
        let (from_ts, seen) = (self.position.resolved_ts, self.position.erasure_number);
        let mut list = list_erasures(&self.client, seen).await?;
        let oldest_ts = list.recorded_since.max(list.txn_safe_point);
        if from_ts < list.recorded_since || (list.pruned_number > seen && from_ts < oldest_ts) {
            return Err(FeedError::TooOld { from_ts, oldest_ts });
        }
        list.erasures.retain_mut(|erasure| {
            let range = self
                .ranges
                .iter()
                .find(|range| range.space() == space_of(erasure));
            let span = range.map(|range| (range.start.clone(), range.end.clone()));
            let Some(part) = span.and_then(|span| intersection(&span, &erased_span(erasure)))
            else {
                return false;
            };
            (erasure.start_key, erasure.end_key) = part;
            self.position.is_started || erasure.last_ts > from_ts
        });
        Ok(list)
    }
}

/// Why a round has ended early.
enum Stop<E> {
    Feed(FeedError),
    Sink(E),
}

impl<E, F: Into<FeedError>> From<F> for Stop<E> {
    fn from(error: F) -> Self {
        Stop::Feed(error.into())
    }
}

pub(super) async fn list_erasures(client: &TxnClient, after_number: u64) -> TxnResult<ErasureList> {
    let mut attempts = Attempts::new(client);
    loop {
        match client
            .backend()
            .erasures(after_number, attempts.left())
            .await
        {
            // A new cluster of 0.8.0 begins its record a moment after it starts to serve.
            Ok(list) if list.recorded_since == 0 => {
                attempts
                    .back_off(TxnError::Unavailable(
                        "the cluster is still starting".into(),
                    ))
                    .await?;
            }
            Ok(list) => return Ok(list),
            Err(failure) => attempts.on_failure(failure).await?,
        }
    }
}

/// Waits for the pending erasures in a range. A watch does not report those that precede it, so they
/// must end before its caller reads the range.
pub(super) async fn await_erasures(client: &TxnClient, range: &FeedRange) -> TxnResult<()> {
    let (list, span) = (
        list_erasures(client, 0).await?,
        (range.start.clone(), range.end.clone()),
    );
    let own = list
        .erasures
        .iter()
        .filter(|one| space_of(one) == range.space());
    let erased = union(own.filter_map(|one| intersection(&span, &erased_span(one))));
    for (start, end) in erased {
        client
            .await_erasures(&client.api.user_key(&start), &client.api.user_key(&end))
            .await?;
    }
    Ok(())
}

fn space_of(erasure: &Erasure) -> FeedSpace {
    if erasure.is_api_v2 {
        FeedSpace::TxnV2
    } else {
        FeedSpace::TxnV1
    }
}

fn erased_span(erasure: &Erasure) -> Span {
    (erasure.start_key.clone(), erasure.end_key.clone())
}
