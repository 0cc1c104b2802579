//! The thread that frees the space of expired and deleted values. It runs one round every
//! `expiry_interval`.
//!
//! A round has these steps:
//!
//! 1. Merge the new tables of a damaged engine. Find expired and deleted data.
//! 2. If a region clock is too far behind for that data to be removed, ask the region's leader to
//!    advance the clock. The advanced clock takes effect in the next round.
//! 3. Pass the region clocks to the engine, and run compactions.
//! 4. Notify the leaders whose regions have changed their size.
//!
//! The decisions are made in [`expiry`](crate::store::expiry), in [`resize`](crate::store::resize)
//! and in the engine.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError};
use slog::{Logger, warn};
use strata_storage::{Engine, Error};

use super::clock::{self, Clock};
use super::inbox::Inbox;
use super::threads::{send_event, stop_process};
use crate::local_regions::LocalRegionsCell;
use crate::message::shard::{Notice, ShardEvent};
use crate::metrics::StoreMetrics;
use crate::store::expiry::ClockPublisher;
use crate::store::resize::ResizeSearch;

/// Each round searches for garbage for at most `expiry_interval / SURVEY_PART`. The limit keeps the
/// search from overloading the disk when a store starts with many tables.
const SURVEY_PART: u32 = 10;
/// Time limit for starting compactions in one round. Without the limit, compactions could keep
/// delaying the next round, which refreshes the region clocks and garbage estimates.
const COMPACTION_TIME: Duration = Duration::from_secs(60);

pub(super) struct ReclaimThread<E> {
    pub kv: E,
    pub local_regions: Arc<LocalRegionsCell>,
    pub inboxes: Vec<Inbox>,
    pub clock: Clock,
    pub interval: Duration,
    /// A region under this size is not measured again after a compaction, because it is already
    /// small enough to be merged. Any region is measured again once it has grown by this much.
    pub small_bytes: u64,
    /// Closes when the store stops.
    pub stop: Receiver<()>,
    pub metrics: Arc<StoreMetrics>,
    pub logger: Logger,
}

impl<E: Engine> ReclaimThread<E> {
    pub fn run(self) {
        let (mut publisher, mut search) = (ClockPublisher::default(), ResizeSearch::default());
        while self.runs_after(self.interval) {
            match self.round(&mut publisher, &mut search) {
                Ok(()) => {}
                // An error is expected here, because stopping the store cancels flushes and
                // compactions.
                Err(_) if !self.runs_after(Duration::ZERO) => return,
                Err(Error::Engine(error)) if !error.is_fatal() => {
                    self.metrics.reclaim_failures_total.increment();
                    warn!(self.logger, "cannot reclaim disk space, will retry"; "reason" => %error);
                }
                Err(error) => stop_process(&self.logger, &error.to_string()),
            }
        }
    }

    fn round(
        &self,
        publisher: &mut ClockPublisher,
        search: &mut ResizeSearch,
    ) -> Result<(), Error> {
        self.kv.compact_damaged()?;
        let mut proceed = self.proceed_for(self.interval / SURVEY_PART);
        let expired = self
            .kv
            .find_garbage(self.clock.now().wall_ms, &mut proceed)?;
        for region_id in publisher.publish(&self.kv, self.local_regions.load(), &expired)? {
            send_event(
                &self.inboxes,
                region_id,
                ShardEvent::Notice(Notice::AdvanceClock { region_id }),
            );
        }
        let compactions = self
            .kv
            .compact_garbage(&mut self.proceed_for(COMPACTION_TIME))?;
        self.metrics.reclaim_compactions_total.add(compactions);
        for region_id in search.round(&self.kv, &self.local_regions.load(), self.small_bytes)? {
            send_event(
                &self.inboxes,
                region_id,
                ShardEvent::Compacted { region_id },
            );
        }
        Ok(())
    }

    /// Returns a closure that reports whether work may continue. A timer starts when the closure is
    /// first called. The closure returns false after `time` has elapsed or the store has begun to
    /// stop.
    fn proceed_for(&self, time: Duration) -> impl FnMut() -> bool {
        let mut end = None;
        move || {
            let now = clock::monotonic();
            now <= *end.get_or_insert(now + time) && self.runs_after(Duration::ZERO)
        }
    }

    /// Sleeps for `time` and returns true, or returns false as soon as the store stops.
    fn runs_after(&self, time: Duration) -> bool {
        self.stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }
}

#[cfg(test)]
mod tests {
    use strata_storage::{EngineKind, Fault, MemEngine};

    use super::*;

    #[test]
    fn failed_round_is_counted() {
        let kv = MemEngine::new(EngineKind::Kv);
        kv.fail_next(Fault::Read);
        let metrics = Arc::new(StoreMetrics::default());
        let (stop, stopped) = crossbeam::channel::bounded(0);
        let reclaim = ReclaimThread {
            kv,
            local_regions: Arc::default(),
            inboxes: Vec::new(),
            clock: Clock::new(),
            interval: Duration::from_millis(1),
            small_bytes: 0,
            stop: stopped,
            metrics: metrics.clone(),
            logger: Logger::root(slog::Discard, slog::o!()),
        };
        std::thread::scope(|scope| {
            scope.spawn(move || reclaim.run());
            // The deadline only detects a hang.
            let deadline = clock::monotonic() + Duration::from_secs(60);
            while metrics.reclaim_failures_total.get() == 0 && clock::monotonic() < deadline {
                std::thread::yield_now();
            }
            drop(stop);
        });
        assert_eq!(metrics.reclaim_failures_total.get(), 1);
    }
}
