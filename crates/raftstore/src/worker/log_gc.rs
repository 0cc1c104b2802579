//! The log GC worker, which deletes compacted entries from the Raft engine (rule
//! `truncate-before-delete`).
//!
//! The worker handles all queued regions in one batch. It reads their truncated indexes from the
//! data engine, makes the data engine durable, and only then deletes the entries. In the opposite
//! order, a crash could lose a truncated index, and startup would look for entries that are already
//! deleted. If the data engine has already flushed a truncated index by itself, the entries up to
//! that index are deleted without another flush.
//!
//! An entry is deleted only if both the data engine and the region's shard consider it truncated.
//! The apply shard writes a truncated index before the Raft shard learns of it, and until then the
//! Raft shard may still read the entries.
//!
//! The deletion itself is not synced. Any entries that reappear after a crash are at or below the
//! truncated index, so they are ignored, and the next compaction deletes them again.
//!
//! If a region's truncated index is stored in a damaged file, the worker drops the job, and the
//! region keeps its log.
//!
//! The worker also confirms merges (`admin::merge::confirm`), and flushes for the apply shards.

use std::collections::VecDeque;

use strata_planted_faults::planted;
use strata_proto::stratapb::MergeAttempt;
use strata_storage::snapshot::SnapshotError;
use strata_storage::{
    Cf, Durability, Engine, Engines, Error, WriteBatch, keys, read_apply_state,
    read_durable_apply_state,
};

use crate::admin::merge::confirm::may_confirm;
use crate::message::job::{JobDone, RegionJob};
use crate::worker::region::WorkerError;

/// Maximum number of regions that share one sync or flush of the data engine.
const GATHERED_JOBS: usize = 4096;

/// Deletes compacted entries.
pub struct LogGcWorker<E: Engine> {
    engines: Engines<E>,
    /// Queued jobs: the region ID, and the truncated index according to the region's shard.
    queue: VecDeque<(u64, u64)>,
    /// The queued jobs that `step_durable` has not seen yet.
    arrived: Vec<(u64, u64)>,
    /// Merges that wait for this store's confirmation.
    merges: Vec<MergeAttempt>,
    /// The responses to `Flush` jobs, which wait for the next flush.
    flushes: Vec<JobDone>,
}

impl<E: Engine> LogGcWorker<E> {
    /// Creates an idle worker.
    pub fn new(engines: Engines<E>) -> Self {
        LogGcWorker {
            engines,
            queue: VecDeque::new(),
            arrived: Vec::new(),
            merges: Vec::new(),
            flushes: Vec::new(),
        }
    }

    /// Queues a job.
    ///
    /// # Panics
    /// If the job belongs to the region worker.
    pub fn push(&mut self, job: &RegionJob) {
        match job {
            RegionJob::GcLog {
                region_id,
                to_index,
            } => {
                self.queue.push_back((*region_id, *to_index));
                self.arrived.push((*region_id, *to_index));
            }
            RegionJob::ConfirmMerge { attempt } => self.merges.push(*attempt),
            &RegionJob::Flush { region_id, then } => {
                self.flushes.push(JobDone::Flushed { region_id, then });
            }
            _ => panic!("region {}: the log gc worker got {job:?}", job.region_id()),
        }
    }

    /// Checks all merges that wait for this store's confirmation. Then makes the data engine
    /// durable, once for all `Flush` jobs and all merges that passed the check. The driver must
    /// call this method without delay, because their regions are waiting.
    ///
    /// # Errors
    /// An engine failed, and the process must stop.
    pub fn step_flushes(&mut self) -> Result<Vec<JobDone>, WorkerError> {
        let failure = |region_id, error| WorkerError {
            job: "making its state durable",
            ..failure(region_id, error)
        };
        let (kv, mut done, mut confirmed) = (&self.engines.kv, Vec::new(), None);
        for attempt in std::mem::take(&mut self.merges) {
            let is_confirmed = match may_confirm(&kv.snapshot(), &attempt) {
                Err(error) if error.damage().is_some() => false,
                result => result.map_err(|error| failure(attempt.source_id, error))?,
            };
            confirmed = confirmed.or(is_confirmed.then_some(attempt.source_id));
            done.push(JobDone::MergeChecked {
                attempt,
                is_confirmed,
            });
        }
        let confirmed = confirmed.filter(|_| !planted!(ConfirmedBeforeFlush));
        if let Some(region_id) = confirmed.or(self.flushes.first().map(JobDone::region_id)) {
            (kv.make_durable()).map_err(|error| failure(region_id, error.into()))?;
        }
        done.append(&mut self.flushes);
        Ok(done)
    }

    /// Returns whether a deletion is queued.
    pub fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Deletes the compacted entries of queued regions whose truncated index is already durable.
    /// Stops at the first region whose truncated index is not known to be durable.
    ///
    /// A new job of a busy region is usually ahead of the last flush, and waits for the next. The
    /// part that the last flush covers is deleted at once, before the Raft engine flushes it.
    ///
    /// # Errors
    /// An engine failed, and the process must stop.
    pub fn step_durable(&mut self) -> Result<Vec<JobDone>, WorkerError> {
        let kv = &self.engines.kv;
        let mut batch = WriteBatch::new();
        let mut done = Vec::new();
        for (region_id, to_index) in self.arrived.drain(..) {
            // An error recurs, and is handled, when the job has its turn.
            if let Ok(Some(state)) = read_durable_apply_state(kv, region_id)
                && state.truncated_index < to_index
            {
                Self::delete(region_id, state.truncated_index, &mut batch);
            }
        }
        while let Some((region_id, to_index)) = self.queue.front().copied() {
            let index = durable_index(kv, region_id, to_index);
            if index.as_ref().is_err_and(WorkerError::is_damage) {
                self.queue.pop_front();
                continue;
            }
            let Some(index) = index? else {
                break;
            };
            self.queue.pop_front();
            Self::delete(region_id, index, &mut batch);
            done.push(JobDone::LogDeleted { region_id, index });
            if done.len() == GATHERED_JOBS {
                break;
            }
        }
        if !batch.is_empty() {
            let first = done.first().map_or(0, JobDone::region_id);
            let written = self.engines.raft.write(&batch, Durability::Unsynced);
            written.map_err(|error| failure(first, error.into()))?;
        }
        Ok(done)
    }

    /// Makes the data engine durable, and deletes the compacted entries of the queued regions.
    ///
    /// # Errors
    /// An engine failed, and the process must stop.
    pub fn step(&mut self) -> Result<Vec<JobDone>, WorkerError> {
        self.arrived.clear();
        let count = self.queue.len().min(GATHERED_JOBS);
        let regions: Vec<(u64, u64)> = self.queue.drain(..count).collect();
        let Some((first, _)) = regions.first().copied() else {
            return Ok(Vec::new());
        };
        let mut batch = WriteBatch::new();
        let mut done = Vec::new();
        for (region_id, to_index) in regions {
            let state = match read_apply_state(&self.engines.kv, region_id) {
                Err(error) if error.damage().is_some() => continue,
                state => state.map_err(|error| failure(region_id, error))?,
            };
            // A region with no apply state was destroyed, along with its log.
            let mut index = state.map_or(0, |state| state.truncated_index.min(to_index));
            // Planted fault: deletes entries that the data engine does not consider truncated.
            if planted!(CompactAboveApplied) {
                index = to_index;
            }
            Self::delete(region_id, index, &mut batch);
            done.push(JobDone::LogDeleted { region_id, index });
        }
        // Make the truncated indexes durable before deleting the entries, because the two engines
        // recover independently after a crash.
        let Engines { kv, raft } = &self.engines;
        // Planted fault: deletes entries before the truncated index is durable (rule
        // `truncate-before-delete`).
        let durable = match planted!(LogDeletedBeforeDurable) {
            true => Ok(()),
            false => kv.make_durable(),
        };
        durable
            .and_then(|()| raft.write(&batch, Durability::Unsynced))
            .map_err(|error| failure(first, error.into()))?;
        Ok(done)
    }

    fn delete(region_id: u64, index: u64, batch: &mut WriteBatch) {
        batch.delete_range(
            Cf::RaftLog,
            keys::raft_log(region_id, 0),
            keys::raft_log(region_id, index + 1),
        );
    }
}

/// Returns the index up to which a region's entries may be deleted now, or `None` if its truncated
/// index is not durable in the data engine yet.
fn durable_index<E: Engine>(
    kv: &E,
    region_id: u64,
    to_index: u64,
) -> Result<Option<u64>, WorkerError> {
    // Planted fault: deletes entries before the truncated index is durable (rule
    // `truncate-before-delete`).
    if planted!(LogDeletedBeforeDurable) {
        return Ok(Some(to_index));
    }
    let of = |state: Result<_, Error>| state.map_err(|error| failure(region_id, error));
    if let Some(state) = of(read_durable_apply_state(kv, region_id))? {
        return Ok((state.truncated_index >= to_index).then_some(to_index));
    }
    // If the region has no apply state, it was destroyed along with its log. Complete its job at
    // once, so that the job does not block later jobs.
    let is_destroyed = kv.is_durable_by_flush() && of(read_apply_state(kv, region_id))?.is_none();
    Ok(is_destroyed.then_some(0))
}

fn failure(region_id: u64, error: Error) -> WorkerError {
    WorkerError {
        region_id,
        job: "deleting compacted entries",
        error: SnapshotError::Storage(error),
    }
}
