//! The work that region 1's leader does for transactions. The leader creates a new [`Coordinator`]
//! for each term. Only the safe points and erasures are replicated; the rest is kept in memory.
//!
//! * Sync: gives a store a timestamp and the safe points.
//! * GC rounds: the stores' reports drive garbage collection (`rounds`).
//! * Deadlock detection: stores report lock waits (`wait_graph`).
//! * Erasures: stores record each range deletion before they propose it.

mod coverage;
mod rounds;
mod wait_graph;

use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use parking_lot::Mutex;
use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{CoordinateResponse, Erasure, GcReport, GcState, UpdateGc};

pub(crate) use coverage::Coverage;
pub use rounds::GcProgress;
pub(crate) use wait_graph::LOCK_WAIT_MAX;

use crate::gc::GcOptions;
use crate::timestamp::Timestamp;
use rounds::{Rounds, Step};
use wait_graph::WaitGraph;

/// Access to region 1 on the store that leads it. An error describes why a call failed.
pub trait SystemHost: Send + Sync {
    /// Reads the store's monotonic clock.
    fn now(&self) -> Duration;

    /// Allocates a new timestamp.
    fn timestamp(&self) -> BoxFuture<'_, Result<Timestamp, String>>;

    /// Reads the GC state linearizably.
    fn read_gc_state(&self) -> BoxFuture<'_, Result<GcState, String>>;

    /// Replicates the record of an erasure.
    fn record_erasure(&self, erasure: Erasure) -> BoxFuture<'_, Result<(), String>>;

    /// Replicates a change, and returns the state after it.
    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>>;
}

/// Runs GC rounds and detects deadlocks for one term of region 1.
pub struct Coordinator {
    rounds: Mutex<Rounds>,
    waits: Mutex<WaitGraph>,
    /// Each completes when an erasure has been recorded, or has failed.
    recordings: Mutex<Vec<Shared<oneshot::Receiver<()>>>>,
}

impl Coordinator {
    /// Creates the coordinator for a term that starts now.
    #[must_use]
    pub fn new(options: GcOptions, now: Duration) -> Self {
        Coordinator {
            rounds: Mutex::new(Rounds::new(options, now)),
            waits: Mutex::default(),
            recordings: Mutex::default(),
        }
    }

    /// Handles a store's request: a sync, a GC report, an erasure, or the start or end of a lock wait.
    pub fn coordinate<'a>(
        &'a self,
        system: &'a dyn SystemHost,
        request: Body,
    ) -> BoxFuture<'a, Result<CoordinateResponse, String>> {
        Box::pin(async move {
            let mut response = CoordinateResponse::default();
            let state = match request {
                Body::Sync(_) => {
                    response.timestamp = system.timestamp().await?.0;
                    system.read_gc_state().await?
                }
                Body::GcReport(report) => self.on_report(system, report).await?,
                Body::Erase(mut erasure) => {
                    let _recording = self.begin_recording();
                    erasure.first_ts = system.timestamp().await?.0;
                    erasure.last_ts = erasure.first_ts;
                    system.record_erasure(erasure).await?;
                    return Ok(response);
                }
                Body::BeginWait(entry) => {
                    response.cycle = self.waits.lock().begin(system.now(), entry);
                    return Ok(response);
                }
                Body::EndWait(entry) => {
                    self.waits.lock().end(&entry);
                    return Ok(response);
                }
            };
            Ok(CoordinateResponse {
                txn_safe_point: state.txn_safe_point,
                gc_safe_point: state.gc_safe_point,
                ..response
            })
        })
    }

    fn begin_recording(&self) -> oneshot::Sender<()> {
        let ((guard, ended), mut recordings) = (oneshot::channel(), self.recordings.lock());
        recordings.retain(|ended| ended.clone().now_or_never().is_none());
        recordings.push(ended.shared());
        guard
    }

    /// Waits until each erasure that has a timestamp also has its record. A watch that resumes from a
    /// timestamp relies on having seen all earlier erasures.
    pub async fn await_recordings(&self) {
        let recordings = self.recordings.lock().clone();
        join_all(recordings).await;
    }

    async fn on_report(
        &self,
        system: &dyn SystemHost,
        report: GcReport,
    ) -> Result<GcState, String> {
        let state = system.read_gc_state().await?;
        let step = self.rounds.lock().on_report(system.now(), report, &state);
        let (change, now_ms) = match step {
            Step::Wait => return Ok(state),
            Step::Complete => (Change::CompleteRound(state.txn_safe_point), 0),
            Step::Begin => {
                let now_ts = system.timestamp().await?;
                match self.rounds.lock().next_point(now_ts, &state) {
                    Some(point) => (Change::BeginRound(point.0), now_ts.physical_ms()),
                    None => return Ok(state),
                }
            }
        };
        system
            .update_gc(UpdateGc {
                now_ms,
                change: Some(change),
            })
            .await
    }

    /// Returns how far the safe point can advance towards the point that a client has requested. If
    /// a service or a live transaction holds the safe point back, also returns a description of
    /// that service or transaction.
    #[must_use]
    pub fn reachable_point(&self, now_ts: Timestamp, state: &GcState) -> (Timestamp, String) {
        let requested = Timestamp(state.requested);
        let (point, held_by) = self.rounds.lock().held_back(requested, now_ts, state);
        (point.max(Timestamp(state.txn_safe_point)), held_by)
    }

    /// Returns the state of garbage collection as of the last report.
    #[must_use]
    pub fn gc_progress(&self, now: Duration) -> GcProgress {
        self.rounds.lock().progress(now)
    }
}
