//! The thread that frees the space of expired and deleted values. It runs one round every
//! `expiry_interval`.
//!
//! A round finds expired and deleted data, and asks leaders to advance any region clock that is too
//! far behind for that data to be removed. It then passes the region clocks to the engine, and runs
//! compactions. An advanced clock takes effect in the next round. The decisions are made in
//! [`expiry`](crate::store::expiry) and in the engine.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError};
use slog::{Logger, warn};
use strata_storage::{Engine, Error, KeyRange, keys};

use super::clock::{self, Clock};
use super::inbox::Inbox;
use super::threads::stop_process;
use crate::local_regions::LocalRegionsCell;
use crate::message::shard::{ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::store::expiry::ClockPublisher;

/// The search for garbage may take up to `expiry_interval` divided by this number, so that a store
/// that starts with many tables does not overload the disk.
const SURVEY_PART: u32 = 10;
/// A round starts no more compactions after this long, so that the next round can refresh the
/// region clocks and garbage estimates.
const COMPACTION_TIME: Duration = Duration::from_secs(60);

pub(super) struct ReclaimThread<E> {
    pub kv: E,
    pub local_regions: Arc<LocalRegionsCell>,
    pub inboxes: Vec<Inbox>,
    pub clock: Clock,
    pub interval: Duration,
    /// A region under this size is not measured again after a compaction, because it is already
    /// small enough to be merged.
    pub small_bytes: u64,
    /// Closes when the store stops.
    pub stop: Receiver<()>,
    pub metrics: Arc<StoreMetrics>,
    pub logger: Logger,
}

impl<E: Engine> ReclaimThread<E> {
    pub fn run(self) {
        let mut publisher = ClockPublisher::default();
        while self.runs_after(self.interval) {
            match self.round(&mut publisher) {
                Ok(()) => {}
                // The store is stopping, which cancels flushes and compactions, so the error is
                // expected.
                Err(_) if !self.runs_after(Duration::ZERO) => return,
                Err(Error::Engine(error)) if !error.is_fatal() => {
                    warn!(self.logger, "cannot reclaim disk space, will retry"; "reason" => %error);
                }
                Err(error) => stop_process(&self.logger, &error.to_string()),
            }
        }
    }

    fn round(&self, publisher: &mut ClockPublisher) -> Result<(), Error> {
        let mut proceed = self.proceed_for(self.interval / SURVEY_PART);
        let expired = self
            .kv
            .find_garbage(self.clock.now().wall_ms, &mut proceed)?;
        for region_id in publisher.publish(&self.kv, self.local_regions.load(), &expired)? {
            let shard = shard_of(region_id, self.inboxes.len());
            self.inboxes[shard].event(ShardEvent::AdvanceClock { region_id });
        }
        let compacted = self
            .kv
            .compact_garbage(&mut self.proceed_for(COMPACTION_TIME))?;
        (self.metrics.reclaim_compactions_total).add(compacted.len() as u64);
        self.report_compacted(&compacted);
        Ok(())
    }

    /// Requests a new size measurement for each large region that this store leads and that
    /// overlaps these compacted ranges.
    fn report_compacted(&self, ranges: &[KeyRange]) {
        let (regions, mut shrunk) = (self.local_regions.load(), BTreeSet::new());
        let bound = |key| keys::parse_data_key(key).unwrap_or_default();
        for range in ranges {
            for entry in regions.between(bound(&range.start), bound(&range.end)) {
                if entry.leads() && entry.view.numbers().size_bytes >= self.small_bytes {
                    shrunk.insert(entry.region.id);
                }
            }
        }
        for region_id in shrunk {
            let shard = shard_of(region_id, self.inboxes.len());
            self.inboxes[shard].event(ShardEvent::Compacted { region_id });
        }
    }

    /// Returns a closure that tells its caller whether to continue. The closure returns false once
    /// `time` has passed since its first call, or once the store stops.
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
